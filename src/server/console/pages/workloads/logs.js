// The log of a container, followed as it grows.

import { openSocket, request, sleep, toError, waitForReplica, withQuery } from '../../lib/client.js';
import { resourcePath } from '../../lib/data.js';
import { count, flags } from '../../lib/format.js';
import { PODS } from '../../lib/kinds.js';
import { checkbox, kubectl, may } from '../../lib/kubernetes.js';
import { card, command, emptyState, errorNotice, forbiddenState, loaded, loadingState } from '../../lib/parts.js';
import { route, setParams } from '../../lib/router.js';
import { html, live, memo, redraw, repeat, use } from '../../lib/view.js';

/** @typedef {{number: number, text: string}} Line */

const LINES_MAX = 2000;
const LINE_LENGTH_MAX = 16_384;
const RECONNECT_MS = 2000;
/** The sequences with which programs colour their output. */
const ESCAPES = /\p{Cc}(?<![\t\r])\[[\d;?]*[A-Za-z]/gu;

class Log {
  /** The last line is incomplete or empty. @type {Line[] | undefined} */
  value;
  /** @type {Error | undefined} */
  error;

  /** @param {string} chunk */
  append(chunk) {
    const { number, text } = this.value?.pop() ?? { number: 0, text: '' };
    const added = (text + chunk).split('\n').map((line, index) => ({
      number: number + index,
      text: line.length > LINE_LENGTH_MAX ? `${line.slice(0, LINE_LENGTH_MAX)}…` : line,
    }));
    this.value = (this.value ?? []).concat(added).slice(-LINES_MAX - 1);
    redraw();
  }

  /** Each connection reads the tail anew, so no line is repeated. @param {string} path @param {AbortSignal} signal */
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
        // A browser does not tell why a socket was refused. A plain request does.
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

/** @param {import('./pod.js').Target} target @returns {import('./pod.js').Panel} */
export function drawLog({ pod: { metadata }, container, status }) {
  const isAllowed = may('get', PODS, metadata, 'log');
  if (!isAllowed) return { body: isAllowed === false ? forbiddenState('You may not read this log.') : loadingState() };
  const { running, terminated, waiting } = status?.state ?? {};
  const hasRunBefore = Boolean(status?.lastState?.terminated);
  if (!running && !terminated && !hasRunBefore) {
    return { body: card('', emptyState('No log yet', waiting?.message ?? 'The container has not started.')) };
  }
  const previous = hasRunBefore && Boolean(route.params.previous);
  const [options, follow] = [
    { container, previous, timestamps: Boolean(route.params.timestamps) },
    Boolean(running) && !previous,
  ];
  const path = withQuery(`${resourcePath(PODS, metadata.namespace, metadata.name)}/log`, options);
  const log = use(`log ${path} ${metadata.uid} ${status?.restartCount} ${follow}`, (signal) => {
    const log = new Log();
    void log.read(withQuery(path, { tailLines: LINES_MAX }), follow, signal);
    return log;
  });
  const { find = '' } = route.params;
  const controls = html`${checkbox('Timestamps', 'timestamps')}
    ${hasRunBefore ? checkbox('Previous run', 'previous') : ''}
    <input type="search" aria-label="Filter lines" placeholder="Filter lines" .value=${live(find)}
      @input=${(/** @type {{target: HTMLInputElement}} */ event) => setParams({ find: event.target.value })}>`;
  const body = html`${log.value && log.error && errorNotice(log.error)}
    ${loaded(log, (lines) => memo('log', [lines, find], () => drawLines(lines, find.toLowerCase())))}
    <p class="muted small">${follow ? 'Following' : 'This run has ended'}.
      At most the last ${count(LINES_MAX)} lines are shown.</p>
    ${command(kubectl('logs', PODS, metadata, ...flags({ ...options, follow })))}`;
  return { controls, body };
}

/** @param {Line[]} lines @param {string} find */
function drawLines(lines, find) {
  const shown = lines.filter(
    ({ text }, index) => (text || index < lines.length - 1) && text.toLowerCase().includes(find),
  );
  const drawLine = (/** @type {Line} */ { text }) => html`<span>${`${text.replace(ESCAPES, '')}\n`}</span>`;
  const none = html`<i>${find ? 'No line matches.' : 'The container has written nothing.'}</i>`;
  return html`<div class="screen log" role="log" aria-label="Log" aria-live="off" tabindex="0">
    <pre>${shown.length > 0 ? repeat(shown, ({ number }) => number, drawLine) : none}</pre>
  </div>`;
}
