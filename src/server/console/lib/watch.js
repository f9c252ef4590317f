// A list of Kubernetes objects that a watch keeps current, on whichever replica serves the page.

import { ApiError, hasStatus, openSocket, request, send, toError, waitForReplica, withQuery } from './client.js';
import { checkConnection, connection, sleep } from './connection.js';
import { redraw } from './view.js';

/**
 * @import { KubeObject } from './data.js'
 * @typedef {{name: string, type: string, format: string, description: string, priority: number}} ColumnDefinition
 * @typedef {KubeObject & {metadata: {continue?: string}, items?: KubeObject[], columnDefinitions?: ColumnDefinition[],
 *   rows?: {cells: unknown[], object: KubeObject}[]}} Answer An object, a list or a table.
 * @typedef {{type: string, object: Answer & {code: number, message: string}}} WatchEvent
 */

const PAGE_LENGTH = 2000;
const RETRY_MS = 250;
const RETRY_MS_MAX = 5000;
const TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io';

/** @param {KubeObject} object */
const keyOf = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;

/** @template T */
export class LiveList {
  /** @type {Error | undefined} */
  error;
  /** @type {ColumnDefinition[]} */
  columns = [];
  /** @type {Map<string, KubeObject> | undefined} */
  #objects;
  /** @type {KubeObject[] | undefined} */
  #array;
  /** The resource version from which the watch resumes. Empty if a list is needed first. */
  #version = '';

  /** @param {string} path @param {boolean} isTable @param {AbortSignal} signal */
  constructor(path, isTable, signal) {
    this.path = path;
    this.options = { accept: isTable ? TABLE : undefined, signal };
  }

  /** The objects. The array is a new one after each change, so callers can compare it by identity. */
  get value() {
    this.#array ??= this.#objects && [...this.#objects.values()];
    return /** @type {T[] | undefined} */ (this.#array);
  }

  /** @param {(verb: string) => Promise<boolean>} isAllowed @param {string} refusal */
  async follow(isAllowed, refusal) {
    const { signal } = this.options;
    for (let failures = 0; !signal.aborted; failures += 1) {
      await waitForReplica(signal);
      const [startedAt, { link }] = [Date.now(), connection];

      try {
        const [mayList, mayWatch] = await Promise.all(['list', 'watch'].map(isAllowed));
        if (!mayList) throw new ApiError(403, refusal);
        if (!this.#version || !mayWatch) await this.#list();
        if (mayWatch) await this.#watch();
      } catch (error) {
        if (error instanceof ApiError) this.#version = '';
        if (hasStatus(error, 403, 404)) this.#objects = this.#array = undefined;
        if (!this.#objects || error instanceof ApiError) this.error = toError(error);
        redraw();
      }

      if (!signal.aborted) await checkConnection();
      if (link.signal.aborted || Date.now() - startedAt > RETRY_MS_MAX) failures = 0;
      await sleep(Math.min(RETRY_MS * (2 ** failures - 1), RETRY_MS_MAX), signal);
    }
  }

  /** @param {Answer} answer @returns {KubeObject[] | undefined} */
  #readTable({ rows, columnDefinitions }) {
    if (!this.options.accept) return undefined;
    if (columnDefinitions?.length) this.columns = columnDefinitions;
    return rows?.map(({ cells, object }) => ({ metadata: object.metadata, cells }));
  }

  async #list() {
    /** @type {Map<string, KubeObject>} */
    const objects = new Map();
    /** @type {Answer | undefined} */
    let page;
    do {
      const path = withQuery(this.path, { limit: PAGE_LENGTH, continue: page?.metadata.continue });
      page = /** @type {Answer} */ (await request(path, this.options));
      for (const object of this.#readTable(page) ?? page.items ?? []) objects.set(keyOf(object), object);
    } while (page.metadata.continue);

    this.#objects = objects;
    this.#version = page.metadata.resourceVersion;
    this.#array = this.error = undefined;
    redraw();
  }

  #watch() {
    const path = withQuery(this.path, { watch: true, allowWatchBookmarks: true, resourceVersion: this.#version });
    // A table needs the header Accept, which a browser's WebSocket cannot send.
    return this.options.accept ? this.#readResponse(path) : this.#readSocket(path);
  }

  /** @param {string} path */
  async #readSocket(path) {
    const socket = openSocket(path, ['binary.k8s.io'], this.options.signal);
    let wasOpen = false;
    socket.addEventListener('open', () => (wasOpen = true));
    socket.addEventListener('message', (event) => this.#apply(String(event.data)));

    await new Promise((resolve) => socket.addEventListener('close', resolve));
    // A browser does not report why a socket was refused, so list again to get the error.
    if (!wasOpen) this.#version = '';
  }

  /** @param {string} path */
  async #readResponse(path) {
    const reader = (await send(path, this.options)).body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = '';
    for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
      const lines = (rest + chunk.value).split('\n');
      rest = lines.pop() ?? '';
      for (const line of lines) this.#apply(line);
    }
  }

  /** @param {string} line */
  #apply(line) {
    const { type, object } = /** @type {WatchEvent} */ (JSON.parse(line));

    // The replica ends the watch after an error.
    if (type === 'ERROR' && object.code === 410) this.#version = '';
    if (type === 'ERROR') return;

    this.#version = object.metadata.resourceVersion;
    if (type === 'BOOKMARK') return;

    for (const changed of this.#readTable(object) ?? [object]) {
      if (type === 'DELETED') this.#objects?.delete(keyOf(changed));
      else this.#objects?.set(keyOf(changed), changed);
    }

    this.#array = undefined;
    redraw();
  }
}
