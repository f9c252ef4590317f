// Reads the versions of a Kubernetes object, and draws them as YAML or as differences.

import { hasStatus, request, withQuery } from './client.js';
import { isAllowed, resourcePath } from './data.js';
import { findHunks, splitLines } from './diff.js';
import { maskSecret, removeManagedFields } from './fields.js';
import { plural } from './format.js';
import { qualify, typeFields } from './kinds.js';
import { selectName } from './kubernetes.js';
import { button } from './parts.js';
import { route } from './router.js';
import { html, nothing, redraw, use } from './view.js';
import { parseExactly } from './yaml.js';

/**
 * @import { Kind } from './kinds.js'
 * @import { Named } from './kubernetes.js'
 * @import { Manifest } from './yaml.js'
 * @typedef {{path: string, from: unknown, to: unknown}} FieldChange
 */

const OPEN_FIELDS = 5;
const COLOURED_LINES_MAX = 5000;

/**
 * Reads an object as it is now, or at a revision, which only a list request can do. Returns null if it does not exist.
 * @param {Kind} kind @param {Named} object @param {AbortSignal} signal @returns {Promise<Manifest | null>}
 */
export async function readManifest(kind, { name, namespace }, signal, revision = '') {
  // A list is preferred, because browsers log the answer 404 as an error.
  if (!revision && !(await isAllowed('list', kind, namespace))) {
    try {
      return removeManagedFields(
        parseExactly(await request(resourcePath(kind, namespace, name), { asText: true, signal })),
      );
    } catch (error) {
      if (hasStatus(error, 404)) return null;
      throw error;
    }
  }

  const at = { resourceVersion: revision, resourceVersionMatch: revision && 'Exact' };
  const path = withQuery(resourcePath(kind, namespace), { fieldSelector: selectName(name), ...at });
  /** @type {{items: Manifest[]}} */
  const { items } = parseExactly(await request(path, { asText: true, signal }));
  // Items of lists have no type.
  return items.length > 0 ? { ...removeManagedFields(items[0]), ...typeFields(kind) } : null;
}

/** @param {Manifest} object */
const unmasked = (object) => object;

/**
 * Hides a Secret's values until the user asks for them. That choice is not part of the URL.
 * @param {Kind} kind @param {Named} object
 */
export function useMask(kind, { name, namespace }) {
  const state = use(`mask ${route.page} ${resourcePath(kind, namespace, name)}`, () => ({ on: true }));
  const isSecret = qualify(kind) === 'secrets';
  const toggle = () => {
    state.on = !state.on;
    redraw();
  };

  return {
    isLifted: !state.on,
    apply: isSecret && state.on ? maskSecret : unmasked,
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

/**
 * @param {string[]} texts Before and after.
 * @param {string[]} shown The texts to draw instead, such as masked ones, with the same numbers of lines.
 */
export function diffView(texts, shown = texts, label = 'Difference') {
  const hunks = findHunks(splitLines(texts[0]), splitLines(texts[1]));
  if (hunks.length === 0) return html`<p class="muted">There is no difference.</p>`;

  const [old, fresh] = shown.map(splitLines);
  /** @param {import('./diff.js').Row} row */
  const drawRow = ({ sign, before, after }) => {
    if (sign === '-') return html`<del data-line=${before + 1}>- ${old[before]}</del>`;
    if (sign === '+') return html`<ins data-line=${after + 1}>+ ${fresh[after]}</ins>`;
    return html`<span data-line=${after + 1}>  ${fresh[after]}</span>`;
  };

  const drawn = hunks.map((rows) => html`<pre>${rows.map(drawRow)}</pre>`);
  return html`<div class="diff" role="region" aria-label=${label} tabindex="0">${drawn}</div>`;
}

/** @param {FieldChange[]} fields */
export function fieldList(fields) {
  const lines = fields.map(
    ({ path, from, to }) => html`<p>${path}
      ${from === null ? '(none)' : html`<del>${JSON.stringify(from)}</del>`} →
      ${to === null ? '(none)' : html`<ins>${JSON.stringify(to)}</ins>`}</p>`,
  );

  const rest = lines.splice(OPEN_FIELDS);
  const more = html`<details><summary>${plural(rest.length, 'more field')}</summary>${rest}</details>`;
  return lines.length > 0
    ? html`<div class="changed-fields">${lines}${rest.length > 0 ? more : nothing}</div>`
    : nothing;
}
