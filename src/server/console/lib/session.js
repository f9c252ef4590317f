// The session of the user who has logged in. Only a console token is stored, and only for this tab; a key stays in
// memory.

import { credential, hasStatus, request } from './client.js';
import { connection } from './connection.js';
import { useLoad } from './data.js';
import { drawNow, redraw } from './view.js';

/**
 * @typedef {{token?: string, key?: string, user: string, key_name?: string, kind: 'user' | 'tenant' | 'operator',
 *   role?: string, tenant_id?: string}} Answer
 */

const PATH = '/api/console/session';
const STORED_TOKEN = 'quilt-token';
const CHECK_EVERY_MS = 1000;
const ROLES = ['view', 'edit', 'admin', 'owner'];
const ENDED = 'Your session has ended: it has expired, or its key was revoked.';
const NOBODY = { user: '', keyName: '', isOperator: false, role: '', tenant: '' };

/** The current session. Without one, `user` is empty and `farewell` says why the last session has ended. */
export const session = { ...NOBODY, farewell: '' };

/** Whether the login got no token for lack of a leader. */
let awaitsToken = false;

/** Whether the user may change the control plane itself. */
export const isAdmin = () => session.isOperator && session.role === 'admin';

/** Whether the user may use the routes of tenants that need this role. @param {'view'|'edit'|'admin'|'owner'} role */
export const hasRole = (role) => isAdmin() || ROLES.indexOf(session.role) >= ROLES.indexOf(role);

/** @param {Answer} answer @param {string} bearer */
function begin({ user, key_name, kind, role, tenant_id }, bearer) {
  credential.bearer = bearer;
  const isOperator = kind === 'operator';
  Object.assign(session, { user, keyName: key_name ?? '', isOperator, role: role ?? '', tenant: tenant_id ?? '' });
  redraw();
}

/** @param {string} farewell */
function end(farewell) {
  credential.bearer = '';
  sessionStorage.removeItem(STORED_TOKEN);
  Object.assign(session, NOBODY, { farewell });
  drawNow();
}

/**
 * Logs in with a key, or with a code in `body` that comes from `quiltd ui` or from an OpenID Connect issuer.
 * @param {object} body
 */
export async function logIn(body, key = '') {
  /** @type {Answer} */
  const answer = await request(PATH, { method: 'POST', body, bearer: key, leaderless: true });

  awaitsToken = !answer.token && connection.state !== 'live';
  if (answer.token) sessionStorage.setItem(STORED_TOKEN, answer.token);
  else sessionStorage.removeItem(STORED_TOKEN);

  begin(answer, answer.token ?? answer.key ?? key);
}

/** Resumes the session from before a reload, if there was one. */
export async function resumeSession() {
  const bearer = sessionStorage.getItem(STORED_TOKEN);
  if (bearer) await checkSession(bearer);
}

/** @param {string} bearer @param {AbortSignal} [signal] */
async function checkSession(bearer, signal) {
  try {
    begin(await request(PATH, { bearer, signal, leaderless: true }), bearer);
  } catch (error) {
    if (!hasStatus(error, 401)) throw error;
    end(ENDED);
  }
}

/** Notices the end of the session, and exchanges a key for a token once there is a leader. */
export function useSessionCheck() {
  useLoad(
    'session',
    async (signal) => {
      await checkSession(credential.bearer, signal);
      if (awaitsToken && session.user && connection.state === 'live') await logIn({}, credential.bearer);
    },
    CHECK_EVERY_MS,
  );
}

export async function logOut() {
  const bearer = sessionStorage.getItem(STORED_TOKEN);
  end('');

  if (!bearer) return;
  await request(PATH, { method: 'DELETE', bearer }).catch((/** @type {unknown} */ error) => {
    if (!hasStatus(error, 401)) session.farewell = 'This tab has forgotten its token, but no replica could revoke it.';
  });
}
