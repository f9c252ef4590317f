// Chooses the replica of the control plane that the page talks to, and fails over to another replica if the current one
// stops, hangs or loses its leader.

import { redraw } from './view.js';

/**
 * @typedef {{issuer: string, authorization_endpoint: string, client_id: string, scope: string}} Provider
 * @typedef {{version: string, build: string, replica: number, ready: boolean, removed: boolean,
 *   replicas: {id: number, origin: string}[], oidc: Provider[]}} Info
 */

const CHECK_EVERY_MS = 1000;
/** If the current replica takes longer than this to answer a probe, the other replicas are probed too. */
const HEAD_START_MS = 2000;
const PROBE_TIMEOUT_MS = 8000;

export const connection = {
  origin: location.origin,
  /** @type {'searching' | 'leaderless' | 'live'} */
  state: 'searching',
  /** @type {Info | undefined} */
  info: undefined,
  /**
   * The information at the time the page was loaded. The page's Content Security Policy allows only these replicas.
   * @type {Info | undefined}
   */
  firstInfo: undefined,
  /** When the state was last `live`. */
  liveAt: Date.now(),
  /** Aborts when the current replica is given up, which cancels all requests and sockets to it. */
  link: new AbortController(),
};

/** @type {Promise<void> | undefined} */
let checking;

/**
 * Waits for `ms`. Ends early, without an error, if `signal` aborts.
 * @param {number} ms @param {AbortSignal} [signal]
 */
export function sleep(ms, signal) {
  return /** @type {Promise<void>} */ (
    new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        signal?.removeEventListener('abort', wake);
        resolve();
      };
      const timer = setTimeout(wake, signal?.aborted ? 0 : ms);
      signal?.addEventListener('abort', wake);
    })
  );
}

/** Starts to check the connection periodically. Resolves after the first check. */
export function connect() {
  setInterval(checkConnection, CHECK_EVERY_MS);
  return checkConnection();
}

export function checkConnection() {
  checking ??= findReplica().finally(() => (checking = undefined));
  return checking;
}

/**
 * Returns the URLs of the current page on the other replicas. Replicas refuse requests from a page whose own replica
 * was removed.
 */
export function listOtherPages() {
  const others = connection.info?.replicas.filter(({ id }) => id !== connection.firstInfo?.replica) ?? [];
  return others.map(({ id, origin }) => ({ id, url: `${origin}/ui/${location.hash}` }));
}

/** @param {string} origin */
async function probe(origin) {
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  const response = await fetch(`${origin}/api/console/info`, { signal, cache: 'no-store', credentials: 'omit' });
  if (!response.ok) throw new Error(response.statusText);
  return { origin, info: /** @type {Info} */ (await response.json()) };
}

async function findReplica() {
  const own = probe(connection.origin);
  const early = await Promise.race([own.catch(() => undefined), sleep(HEAD_START_MS)]);
  if (early) adoptReplica(early);
  else connection.state = 'searching';
  redraw();
  if (early?.info.ready) return;

  // The page's own origin is always probed: it may be a proxy that has failed over to another replica.
  const origins = new Set([location.origin, ...(connection.firstInfo?.replicas ?? []).map(({ origin }) => origin)]);
  const probes = [own, ...Array.from(origins, probe)];
  const ready = probes.map(async (answer) => ((await answer).info.ready ? answer : Promise.reject(new Error())));
  const found = await Promise.any(ready)
    .catch(() => Promise.any(probes))
    .catch(() => undefined);

  if (found) adoptReplica(found);
  else cutLink();
  redraw();
}

/** @param {{origin: string, info: Info}} answer */
function adoptReplica({ origin, info }) {
  const hasProxyMoved = info.replicas.length === 0 && info.replica !== connection.info?.replica;
  const hasMoved = origin !== connection.origin || hasProxyMoved;

  Object.assign(connection, { origin, info, state: info.ready ? 'live' : 'leaderless' });
  connection.firstInfo ??= info;
  if (info.ready) connection.liveAt = Date.now();
  if (hasMoved) cutLink();
}

function cutLink() {
  const { link } = connection;
  connection.link = new AbortController();
  link.abort();
}
