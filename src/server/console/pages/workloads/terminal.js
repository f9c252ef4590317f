// A shell in a container. It starts only on request, never by following a link.

import { openSocket, withQuery } from '../../lib/client.js';
import { resourcePath } from '../../lib/data.js';
import { PODS } from '../../lib/kinds.js';
import { checkbox, kubectl, may } from '../../lib/kubernetes.js';
import { button, card, command, emptyState, forbiddenState, loadingState, notice } from '../../lib/parts.js';
import { route } from '../../lib/router.js';
import { drawNow, html, redraw, use } from '../../lib/view.js';
import { Terminal } from '../../vendor/xterm/xterm.mjs';

/** The channels of Kubernetes' exec protocol. The first byte of each message is its channel. */
const CHANNEL = { input: 0, status: 3, size: 4 };
const ENVIRONMENT = 'export TERM=xterm-256color; [ -n "$LANG" ] || export LANG=C.UTF-8';
const SHELL = ['sh', '-c', `${ENVIRONMENT}; command -v bash >/dev/null && exec bash; exec sh`];

// The content policy forbids xterm's style attributes and elements, so both go through the CSS object model instead.
// Its option `documentOverride` does not reach all of them.
HTMLSpanElement.prototype.setAttribute = function (name, value) {
  if (name === 'style') this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
};

/**
 * Runs `open`, and turns the style elements that it creates into adopted style sheets, until `signal` aborts.
 * @param {AbortSignal} signal @param {() => void} open
 */
function adoptStyles(signal, open) {
  const create = document.createElement.bind(document);
  document.createElement = (/** @type {string} */ tag) => {
    if (tag !== 'style') return create(tag);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);
    signal.addEventListener('abort', () => {
      document.adoptedStyleSheets = document.adoptedStyleSheets.filter((other) => other !== sheet);
    });
    return Object.defineProperty(create('template'), 'textContent', { set: sheet.replaceSync.bind(sheet) });
  };

  try {
    open();
  } finally {
    Reflect.deleteProperty(document, 'createElement');
  }
}

class Shell {
  element = document.createElement('div');
  /** @type {Terminal | undefined} */
  terminal;
  /** @type {WebSocket | undefined} */
  socket;
  /** Why the last session has ended. */
  farewell = '';

  /** @param {string} path @param {AbortSignal} signal */
  constructor(path, signal) {
    this.path = path;
    this.signal = signal;
  }

  connect() {
    const socket = openSocket(this.path, ['v5.channel.k8s.io', 'v4.channel.k8s.io'], this.signal);
    Object.assign(this, { socket, farewell: '' });
    drawNow();
    const terminal = this.terminal ?? this.openTerminal();

    let farewell = 'The node of this Pod cannot be reached, or has refused the session.';
    socket.addEventListener('open', () => {
      farewell = 'The connection has ended.';
      this.fit();
      terminal.reset();
      terminal.focus();
    });
    socket.addEventListener('message', (/** @type {MessageEvent<ArrayBuffer>} */ { data }) => {
      const [[channel], bytes] = [new Uint8Array(data), new Uint8Array(data).subarray(1)];
      if (channel !== CHANNEL.status || bytes.length === 0) return terminal.write(bytes);
      /** @type {{message?: string}} */
      const { message } = JSON.parse(new TextDecoder().decode(bytes));
      farewell = message ? `The shell has ended: ${/exit code \d+$/.exec(message) ?? message}` : 'The shell has ended.';
    });
    socket.addEventListener('close', () => {
      Object.assign(this, { socket: undefined, farewell });
      redraw();
    });
  }

  openTerminal() {
    const { fontFamily, color, backgroundColor } = getComputedStyle(this.element);
    const theme = { foreground: color, background: backgroundColor };
    const terminal = new Terminal({ fontFamily, fontSize: 13, theme, minimumContrastRatio: 4.5 });
    this.terminal = terminal;
    adoptStyles(this.signal, () => terminal.open(this.element));

    terminal.onData((text) => this.send(CHANNEL.input, text));
    terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => key !== 'Tab' || (!shiftKey && Boolean(this.socket)));

    const observer = new ResizeObserver(() => this.fit());
    observer.observe(this.element);
    this.signal.addEventListener('abort', () => {
      observer.disconnect();
      terminal.dispose();
    });
    return terminal;
  }

  fit() {
    const { terminal, element } = this;
    const screen = element.querySelector('.xterm-screen');
    if (!terminal || !screen?.clientWidth) return;

    const columns = Math.floor((terminal.cols * element.clientWidth) / screen.clientWidth);
    terminal.resize(columns, Math.floor((terminal.rows * element.clientHeight) / screen.clientHeight));
    this.send(CHANNEL.size, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
  }

  /** @param {number} channel @param {string} text */
  send(channel, text) {
    if (this.socket?.readyState !== WebSocket.OPEN) return;
    this.socket.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  }
}

/** @param {import('./pod.js').Target} target @returns {import('./pod.js').Panel} */
export function drawTerminal({ pod: { metadata }, container, status }) {
  const rights = ['get', 'create'].map((verb) => may(verb, PODS, metadata, 'exec'));
  if (rights.includes(false)) return { body: forbiddenState('You may not run commands in this Pod.') };
  if (rights.includes(undefined)) return { body: loadingState() };

  const words = new URLSearchParams(SHELL.map((word) => ['command', word]));
  const exec = `${resourcePath(PODS, metadata.namespace, metadata.name)}/exec?${words}`;
  const path = withQuery(exec, { container, stdin: true, stdout: true, tty: true });
  const shell = use(`shell ${path}`, (signal) => new Shell(path, signal));
  if (shell.terminal) shell.terminal.options.screenReaderMode = Boolean(route.params.reader);

  const disabled = !status?.state?.running;
  const action = shell.socket
    ? button('Disconnect', () => shell.socket?.close())
    : button('Connect', () => shell.connect(), { kind: 'primary', icon: 'terminal', disabled });
  const same = command(kubectl('exec -it', PODS, metadata, '--container', container, '--', 'sh'));

  if (!shell.socket && !shell.terminal) {
    const hint = disabled ? 'The container is not running.' : 'The session ends when you leave this tab.';
    return { body: [card('', emptyState(`A shell in ${container}`, html`<p>${hint}</p>${action}`, 'terminal')), same] };
  }

  const body = html`${shell.farewell && html`<div role="alert">${notice('idle', shell.farewell)}</div>`}
    <div class="screen shell">${shell.element}</div>
    <p class="muted small">Shift+Tab leaves the terminal.</p>${same}`;
  return { controls: [checkbox('Screen reader', 'reader'), action], body };
}
