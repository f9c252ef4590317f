// Reads the versions of an object, and draws them and their differences.

import { request, withQuery } from './client.js';
import { resourcePath } from './data.js';
import { findHunks, splitLines } from './diff.js';
import { plural } from './format.js';
import { qualify, typeLines } from './kinds.js';
import { selectName } from './kubernetes.js';
import { button } from './parts.js';
import { route } from './router.js';
import { html, nothing, redraw, use } from './view.js';
import { maskSecret, removeFields, unwrapItem } from './yaml.js';

/**
 * @import { Kind } from './kinds.js'
 * @import { Named } from './kubernetes.js'
 * @typedef {{path: string, from: unknown, to: unknown}} FieldChange
 */

export const YAML = 'application/yaml';
const OPEN_FIELDS = 5;
const VALUE_LENGTH_MAX = 240;
const COLOURED_LINES_MAX = 5000;

/** Puts the type first, where items of lists have none. @param {Kind} kind @param {string} text */
export function tidyYaml(kind, text) {
  return text && typeLines(kind) + removeFields(text, [['apiVersion'], ['kind'], ['metadata', 'managedFields']]);
}

/**
 * An object now or at a revision, which only a list can read. Empty if it does not exist.
 * @param {Kind} kind @param {Named} object @param {AbortSignal} signal
 */
export async function readYaml(kind, { name, namespace }, signal, revision = '') {
  const at = { resourceVersion: revision, resourceVersionMatch: revision && 'Exact' };
  const path = withQuery(resourcePath(kind, namespace), { fieldSelector: selectName(name), ...at });
  return tidyYaml(kind, unwrapItem(await request(path, { accept: YAML, signal })));
}

/** Hides a Secret's values until they are asked for. No URL shows them. @param {Kind} kind @param {Named} object */
export function useMask(kind, { name, namespace }) {
  const state = use(`mask ${route.page} ${resourcePath(kind, namespace, name)}`, () => ({ on: true }));
  const isSecret = qualify(kind) === 'secrets';
  const toggle = () => {
    state.on = !state.on;
    redraw();
  };
  return {
    isLifted: !state.on,
    apply: isSecret && state.on ? maskSecret : String,
    button: isSecret ? button(state.on ? 'Show values' : 'Hide values', toggle, { icon: 'lock' }) : nothing,
  };
}

/** @param {string} text */
export function yamlView(text) {
  const lines = splitLines(text);
  const colour = (/** @type {string} */ line) => {
    const [start = '', indent, key] = /^((?:[ -] )*)([\w./-]+:)(?= |$)/.exec(line) ?? [];
    return html`<span>${indent}<b>${key}</b>${`${line.slice(start.length)}\n`}</span>`;
  };
  const content = lines.length > COLOURED_LINES_MAX ? text : lines.map(colour);
  return html`<pre class="code yaml" role="region" aria-label="YAML" tabindex="0">${content}</pre>`;
}

/** @param {string} before @param {string} after @param {(text: string) => string} mask Keeps the number of lines. */
export function diffView(before, after, mask = String, label = 'Difference') {
  const hunks = findHunks(splitLines(before), splitLines(after));
  if (hunks.length === 0) return html`<p class="muted">There is no difference.</p>`;
  const [old, fresh] = [before, after].map((text) => splitLines(mask(text)));
  /** @param {import('./diff.js').Row} row */
  const drawRow = ({ sign, before, after }) => {
    if (sign === '-') return html`<del data-line=${before + 1}>- ${old[before]}</del>`;
    if (sign === '+') return html`<ins data-line=${after + 1}>+ ${fresh[after]}</ins>`;
    return html`<span data-line=${after + 1}>  ${fresh[after]}</span>`;
  };
  const drawn = hunks.map((rows) => html`<pre>${rows.map(drawRow)}</pre>`);
  return html`<div class="diff" role="region" aria-label=${label} tabindex="0">${drawn}</div>`;
}

/** @param {unknown} value */
function formatValue(value) {
  const text = JSON.stringify(value);
  return text.length > VALUE_LENGTH_MAX ? `${text.slice(0, VALUE_LENGTH_MAX)}…` : text;
}

/** @param {FieldChange[]} fields */
export function fieldList(fields) {
  const lines = fields.map(
    ({ path, from, to }) => html`<p>${path}
      ${from === null ? '(none)' : html`<del>${formatValue(from)}</del>`} →
      ${to === null ? '(none)' : html`<ins>${formatValue(to)}</ins>`}</p>`,
  );
  const rest = lines.splice(OPEN_FIELDS);
  const more = html`<details><summary>${plural(rest.length, 'more field')}</summary>${rest}</details>`;
  return lines.length > 0
    ? html`<div class="changed-fields">${lines}${rest.length > 0 ? more : nothing}</div>`
    : nothing;
}
