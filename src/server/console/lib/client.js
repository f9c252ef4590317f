// Sends requests and opens WebSockets to the current replica, with the credential of the session.

import { checkConnection, connection, sleep } from './connection.js';

export { withQuery } from './router.js';
export { sleep };

/**
 * @typedef {object} Options
 * @property {string} [method]
 * @property {unknown} [body] Sent as JSON, unless it is a string.
 * @property {string} [contentType]
 * @property {string} [accept]
 * @property {string} [tenant] The tenant on whose behalf an operator sends the request.
 * @property {string} [bearer] A credential to use instead of the session's.
 * @property {{id: string, name: string}} [command] Writes with the same command are undone together.
 * @property {boolean} [once] Whether the write must not be repeated on another replica.
 * @property {boolean} [leaderless] Whether the route works without a leader. Other requests wait for a leader.
 * @property {boolean} [asText] Leaves JSON unparsed, which keeps large integers exact.
 * @property {(text: string) => void} [onWarning]
 * @property {AbortSignal} [signal]
 * @property {number} [timeoutMs]
 */

const TIMEOUT_MS = 30_000;
const RETRY_MS = 100;
const RATE_LIMIT_PAUSE_MS = 3000;
const ATTEMPTS_MAX = 5;

export const credential = { bearer: '' };

export class ApiError extends Error {
  /** @param {number} status 0 without an answer. @param {string} message @param {unknown} [body] */
  constructor(status, message, hint = '', body) {
    super(message);
    this.status = status;
    this.hint = hint;
    this.body = body;
  }
}

/** @param {unknown} thrown */
export const toError = (thrown) => (thrown instanceof Error ? thrown : new Error(String(thrown)));

/** @param {unknown} error @param {...number} statuses */
export const hasStatus = (error, ...statuses) => error instanceof ApiError && statuses.includes(error.status);

/** @param {Uint8Array} bytes */
export function base64url(bytes) {
  return btoa(String.fromCharCode(...bytes))
    .replaceAll('+', '-')
    .replaceAll('/', '_')
    .replaceAll('=', '');
}

export const randomText = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

/**
 * Sends a request once, without retries. Throws an `ApiError` unless it succeeds.
 * @param {string} path @param {Options & {signal: AbortSignal}} options
 */
export async function send(path, options, idempotencyKey = '') {
  const { method, body, contentType = 'application/json', bearer = credential.bearer } = options;
  const headers = Object.entries({
    Accept: options.accept ?? '',
    Authorization: bearer && `Bearer ${bearer}`,
    'Content-Type': body === undefined ? '' : contentType,
    'Idempotency-Key': idempotencyKey,
    'Kubectl-Command': options.command?.name ?? '',
    'Kubectl-Session': options.command?.id ?? '',
    'X-Quilt-Tenant': options.tenant ?? '',
  });

  const response = await fetch(connection.origin + path, {
    method,
    headers: headers.filter(([, value]) => value),
    body: typeof body === 'string' ? body : JSON.stringify(body),
    signal: AbortSignal.any([options.signal, connection.link.signal]),
    credentials: 'omit',
  });

  const warnings = response.headers.get('Warning')?.matchAll(/299 - "((?:[^"\\]|\\.)*)"/g) ?? [];
  for (const [, quoted] of warnings) options.onWarning?.(quoted.replace(/\\(.)/g, '$1'));
  if (response.ok) return response;

  const answer = /** @type {{message?: string, error?: string, hint?: string}} */ (await readBody(response));
  const message = answer.message ?? answer.error ?? `The replica answered with status ${response.status}.`;
  throw new ApiError(response.status, message, answer.hint ?? '', answer);
}

/** @param {Response} response @returns {Promise<unknown>} */
function readBody(response) {
  return response.headers.get('Content-Type')?.includes('json') ? response.json() : response.text();
}

/** @param {AbortSignal} signal */
export async function waitForReplica(signal, leaderless = false) {
  const usable = leaderless ? ['live', 'leaderless'] : ['live'];
  while (!signal.aborted && !usable.includes(connection.state)) await sleep(RETRY_MS, signal);
}

/**
 * Sends a request, and returns the body of the answer. If the replica is lost, the request is repeated on the next
 * replica, so a write needs a precondition, a route that knows `Idempotency-Key`, or `once`.
 * @template T @param {string} path @param {Options} options @returns {Promise<T>}
 */
export async function request(path, options = {}) {
  const deadline = AbortSignal.timeout(options.timeoutMs ?? TIMEOUT_MS);
  const signal = AbortSignal.any([deadline, options.signal ?? deadline]);
  const isWrite = (options.method ?? 'GET') !== 'GET';
  const idempotencyKey = isWrite ? randomText() : '';

  let doubt = '';
  for (let attempt = 0; attempt < (options.once ? 1 : ATTEMPTS_MAX); attempt += 1) {
    await waitForReplica(signal, options.leaderless);
    if (signal.aborted) break;

    const { link } = connection;
    try {
      const response = await send(path, { ...options, signal }, idempotencyKey);
      return /** @type {T} */ (await (options.asText ? response.text() : readBody(response)));
    } catch (error) {
      options.signal?.throwIfAborted();
      const isAnswer = error instanceof ApiError;
      const mayBeLost = !isAnswer || hasStatus(error, 502, 503);
      if (mayBeLost) await checkConnection();
      if (isAnswer && !(mayBeLost && link.signal.aborted)) throw Object.assign(error, { hint: doubt || error.hint });
      if (isWrite) doubt = 'The answer to an attempt was lost. Look whether it took effect before you try again.';
      await sleep(attempt * RETRY_MS, signal);
    }
  }

  options.signal?.throwIfAborted();
  throw new ApiError(0, connection.state === 'leaderless' ? 'There is no leader.' : 'No replica has answered.', doubt);
}

/**
 * Runs one step of a job with many requests, and repeats it after a pause while the user's rate limit is used up.
 * @template T @param {() => Promise<T>} step @param {AbortSignal} signal @returns {Promise<T>}
 */
export async function patiently(step, signal) {
  for (;;) {
    signal.throwIfAborted();
    try {
      return await step();
    } catch (error) {
      if (!hasStatus(error, 429)) throw error;
      await sleep(RATE_LIMIT_PAUSE_MS, signal);
    }
  }
}

/**
 * Opens a WebSocket to the current replica. The socket fires `close` at once if `signal` aborts or the replica is given
 * up, because a replica that hangs would never confirm the close.
 * @param {string} path @param {string[]} protocols @param {AbortSignal} signal
 */
export function openSocket(path, protocols, signal) {
  const token = `base64url.bearer.authorization.k8s.io.${base64url(new TextEncoder().encode(credential.bearer))}`;
  const socket = new WebSocket(connection.origin.replace('http', 'ws') + path, [...protocols, token]);
  socket.binaryType = 'arraybuffer';

  const closed = new AbortController();
  for (const type of ['open', 'message', 'close']) {
    socket.addEventListener(type, (event) => {
      if (closed.signal.aborted) {
        event.stopImmediatePropagation();
        socket.close();
      } else if (type === 'close') closed.abort();
    });
  }

  const close = () => {
    // Browsers log it as a failure if a socket is closed before it is open.
    if (socket.readyState === WebSocket.OPEN || !signal.aborted) socket.close();
    socket.dispatchEvent(new CloseEvent('close'));
  };
  for (const end of [signal, connection.link.signal]) end.addEventListener('abort', close, { signal: closed.signal });
  if (signal.aborted) queueMicrotask(close);

  return socket;
}
