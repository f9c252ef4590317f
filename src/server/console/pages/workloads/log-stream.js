// The log of a container, followed as it grows.

import { openSocket, request, sleep, toError, waitForReplica, withQuery } from '../../lib/client.js';
import { appendChunk } from '../../lib/log-lines.js';
import { redraw, use } from '../../lib/view.js';

/** @import { Line } from '../../lib/log-lines.js' */
/** @typedef {{name: string, path: string, run: string, grows: boolean}} Source `run` changes with each restart. */

export const LINES_MAX = 2000;
const RECONNECT_MS = 2000;

class Log {
  /** The last line is incomplete or empty. @type {Line[] | undefined} */
  value;
  /** @type {Error | undefined} */
  error;

  /** @param {string} name */
  constructor(name) {
    this.name = name;
  }

  /** @param {string} chunk */
  append(chunk) {
    this.value = appendChunk(this.value ?? [], chunk, this.name).slice(-LINES_MAX - 1);
    redraw();
  }

  /**
   * Follows the log over a WebSocket until it closes, and returns whether it had opened. Each connection replaces the
   * lines with the log's tail, so no line is repeated.
   * @param {string} path @param {AbortSignal} signal
   */
  async follow(path, signal) {
    const socket = openSocket(withQuery(path, { follow: true }), ['binary.k8s.io'], signal);
    const decoder = new TextDecoder();
    let wasOpen = false;

    socket.addEventListener('open', () => {
      wasOpen = true;
      this.value = this.error = undefined;
      this.append('');
    });
    socket.addEventListener('message', ({ data }) => this.append(decoder.decode(data, { stream: true })));

    await new Promise((resolve) => socket.addEventListener('close', resolve));
    return wasOpen;
  }

  /** @param {string} path @param {boolean} grows @param {AbortSignal} signal */
  async read(path, grows, signal) {
    do {
      await waitForReplica(signal);
      try {
        // A browser does not report why a socket was refused, so a plain request follows to get the error.
        if (!grows || signal.aborted || !(await this.follow(path, signal))) {
          const text = String(await request(path, { signal }));
          this.value = this.error = undefined;
          this.append(text);
        }
      } catch (error) {
        this.error = toError(error);
        redraw();
      }

      await sleep(RECONNECT_MS, signal);
    } while ((grows || this.error) && !signal.aborted);
  }
}

/** @param {Source} source */
export function useLog({ name, path, run, grows }) {
  return use(`log ${path} ${run} ${grows}`, (signal) => {
    const log = new Log(name);
    void log.read(withQuery(path, { timestamps: true, tailLines: LINES_MAX }), grows, signal);
    return log;
  });
}
