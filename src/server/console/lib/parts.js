// The small components that all pages are made of: cards, buttons, notices, pickers and toasts.

import { ApiError } from './client.js';
import { connection } from './connection.js';
import { age, dateAndClock, duration, toDate } from './format.js';
import { icon } from './icons.js';
import { html, live, nothing, redraw, repeat, style } from './view.js';

/** @import { IconName } from './icons.js' */
/** @import { View } from './view.js' */
/** @typedef {'ok' | 'warn' | 'bad' | 'info' | 'idle'} Tone Each has a colour and a shape. */

const TOAST_MS = 6000;
/** A time that is less than this far in the future is treated as clock skew. */
const CLOCK_SKEW_SECONDS = 5;
/** @type {Set<{text: string, tone: Tone}>} */
const toasts = new Set();

/** @param {View} title @param {View} [subtitle] @param {View} [actions] */
export function pageHeader(title, subtitle, actions) {
  return html`<div class="page-header spread">
    <div><h1>${title}</h1><div class="muted">${subtitle}</div></div>
    <div class="row">${actions}</div>
  </div>`;
}

/** @param {View} title @param {View} body @param {View} [actions] */
export function card(title, body, actions) {
  return html`<section class="card">
    ${title ? html`<div class="spread"><h2>${title}</h2><div class="row">${actions}</div></div>` : nothing} ${body}
  </section>`;
}

/** @param {Tone} tone @param {View} text */
export const badge = (tone, text) => html`<span class="badge tone-${tone}">${icon(tone)}${text}</span>`;

/** @param {Tone} tone @param {View} body */
export const notice = (tone, body) => html`<div class="notice tone-${tone}">${icon(tone)}<div>${body}</div></div>`;

/** @param {string} title @param {View} [body] @param {IconName} picture */
export function emptyState(title, body, picture = 'empty') {
  return html`<div class="empty">${icon(picture)}<h2>${title}</h2><div class="muted">${body}</div></div>`;
}

/** @param {View} reason */
export const forbiddenState = (reason) => emptyState('Not allowed', reason, 'lock');

export function loadingState() {
  return html`<div class="loading" aria-busy="true"><span class="sr-only">Loading</span><i></i><i></i><i></i></div>`;
}

/** @param {Error} error */
export function errorNotice(error) {
  const hint = error instanceof ApiError && error.hint ? html`<p class="muted">${error.hint}</p>` : nothing;
  return html`<div role="alert">${notice('bad', html`<p>${error.message}</p>${hint}`)}</div>`;
}

/** @param {Error} error */
export function errorState(error) {
  return error instanceof ApiError && error.status === 403 ? forbiddenState(error.message) : errorNotice(error);
}

/**
 * Draws a value, or why there is none.
 * @template T @param {{value: T | undefined, error: Error | undefined}} state @param {(value: T) => View} draw
 */
export function loaded({ value, error }, draw) {
  if (value === undefined) return error ? errorState(error) : loadingState();
  // The frame around the page reports a lost connection, so only other errors are reported here.
  const isOutdated = error && connection.state === 'live';
  return html`${isOutdated ? notice('warn', `This may be out of date: ${error.message}`) : nothing}${draw(value)}`;
}

/**
 * @param {View} text @param {(event: MouseEvent) => unknown} onClick
 * @param {{kind?: 'primary' | 'danger' | 'quiet', icon?: IconName, label?: string, disabled?: boolean}} options
 */
export function button(text, onClick, options = {}) {
  const label = options.label ?? nothing;
  return html`<button type="button" class="button ${options.kind} ${text ? '' : 'square'}" aria-label=${label}
    title=${label} ?disabled=${options.disabled} @click=${onClick}
  >${options.icon && icon(options.icon)}${text}</button>`;
}

/** @param {IconName} picture @param {string} label @param {() => unknown} onClick */
export function iconButton(picture, label, onClick, disabled = false) {
  return button('', onClick, { kind: 'quiet', icon: picture, label, disabled });
}

/** Draws a command or another text, with a button to copy it. @param {string} text */
export function command(text, label = 'Copy command') {
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      toast('Copied');
    } catch {
      toast('The browser does not allow copying: select the text instead', 'warn');
    }
  };
  return html`<div class="command"><code>${text}</code>${iconButton('copy', label, copy)}</div>`;
}

/** Draws a new key or token, with a warning that it is shown only once. @param {string} kind @param {string} text */
export function secret(kind, text) {
  return html`${notice('warn', `Copy this ${kind} now. It is shown only once.`)}${command(text, `Copy ${kind}`)}`;
}

/** @param {[string, View][]} entries */
export function facts(entries) {
  return html`<dl class="facts">${entries.map(([term, value]) => html`<dt>${term}</dt><dd>${value}</dd>`)}</dl>`;
}

/** @param {View} text @param {string} url @param {boolean} isCurrent */
export function navLink(text, url, isCurrent) {
  return html`<a href=${url} aria-current=${isCurrent ? 'page' : nothing}>${text}</a>`;
}

/** @param {string} label @param {[text: View, url: string, isCurrent: boolean][]} links */
export function tabs(label, links) {
  return html`<nav class="tabs" aria-label=${label}>${links.map((link) => navLink(...link))}</nav>`;
}

/** @param {string} label @param {string} value @param {string[][]} choices @param {(value: string) => void} choose */
export function picker(label, value, choices, choose) {
  const all = choices.some(([key]) => key === value) ? choices : [...choices, [value, value]];
  return html`<div class="picker">
    <span aria-hidden="true">${label}</span>
    <select aria-label=${label}
      @change=${(/** @type {{target: HTMLSelectElement}} */ event) => choose(event.target.value)}>
      ${all.map(([key, text]) => html`<option value=${key} .selected=${live(key === value)}>${text}</option>`)}
    </select>
  </div>`;
}

/** @param {number} fraction @param {string} label */
export function meter(fraction, label) {
  const percent = Math.round(100 * Math.min(1, Math.max(0, fraction || 0)));
  return html`<span class="meter" role="meter" aria-label=${label} aria-valuenow=${percent}>
    <i ${style({ width: `${percent}%` })}></i>
  </span>`;
}

/** @param {string} label @param {View} value @param {View} [note] */
export function stat(label, value, note) {
  return html`<dl class="card stat"><dt>${label}</dt><dd>${value}</dd><dd>${note}</dd></dl>`;
}

/**
 * Draws a time relative to now, such as `5m ago` or `in 2h`.
 * @param {import('./format.js').Time | null | undefined} at
 */
export function time(at) {
  if (!at) return '–';
  const ahead = (toDate(at).getTime() - Date.now()) / 1000;
  const text = ahead > CLOCK_SKEW_SECONDS ? `in ${duration(ahead)}` : `${age(at)} ago`;
  return html`<time datetime=${toDate(at).toJSON()} title=${dateAndClock(at)}>${text}</time>`;
}

/** @param {string} text @param {Tone} tone */
export function toast(text, tone = 'ok') {
  const entry = { text, tone };
  toasts.add(entry);
  setTimeout(() => toasts.delete(entry), TOAST_MS);
  redraw();
}

export const clearToasts = () => toasts.clear();

export function toastList(isShown = true) {
  const shown = repeat(
    [...toasts].slice(-2),
    (toast) => toast,
    ({ tone, text }) => notice(tone, text),
  );
  return html`<div class="toasts" aria-live="polite">${isShown ? shown : nothing}</div>`;
}
