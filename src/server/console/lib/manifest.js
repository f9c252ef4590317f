// Splits a manifest into its objects. Each keeps its text as it was typed, so the server alone decides what its values
// mean.

import { COLLECTION_STYLE, EVENT_ID } from '../vendor/js-yaml/js-yaml.esm.min.mjs';
import { findField, parseTree, readScalar, UnreadableYaml } from './typed-yaml.js';

/**
 * @import { Node } from './typed-yaml.js'
 * @typedef {object} Document
 * @property {number} line Where `text` begins in the manifest.
 * @property {string} text
 * @property {string} apiVersion
 * @property {string} kind
 * @property {string} name Empty with `generateName`.
 * @property {string} namespace
 * @property {string} [defines] `GROUP/KIND`, for a CustomResourceDefinition.
 * @property {string} [fault] Why the document cannot be sent.
 */

/** A line with `---` or `...`, which ends a YAML document wherever it is, even within a string. */
const SEPARATOR = /(?<=^|\n)(?:---|\.\.\.)(?=[ \t\r\n]|$)/;
const UNKNOWN = { apiVersion: '', kind: '', name: '', namespace: '' };

/** @param {string} text */
const countBreaks = (text) => text.split('\n').length - 1;

/**
 * Changes the line number in a syntax error from that in a document, which begins at line `first`, to that in the
 * manifest.
 * @param {string} message @param {number} first
 */
export const renumber = (message, first) =>
  message.replace(/(?<=YAML: line )\d+/, (line) => `${Number(line) + first - 1}`);

/** @param {string} manifest @returns {Document[]} */
export function splitManifest(manifest) {
  let next = 1;
  return manifest.split(SEPARATOR).flatMap((part) => {
    const text = part.replace(/^(?:[ \t]*(?:#.*)?\r?\n|%YAML.*\r?\n)+/, '');
    next += countBreaks(part);
    return readDocument(text, next - countBreaks(text));
  });
}

/**
 * Reads one YAML document. Returns nothing if it is empty, and its items if it is a list.
 * @param {string} text @param {number} line @returns {Document[]}
 */
function readDocument(text, line) {
  try {
    const { source, root } = parseTree(text);
    if (!root) {
      const isEmpty = /^(null|~)?$/.test(text.replace(/#.*/g, '').trim());
      return isEmpty ? [] : [{ ...UNKNOWN, line, text, fault: 'This document is not an object.' }];
    }

    const read = (/** @type {string} */ path) => readScalar(source, root, path.split('.'));
    const [apiVersion, kind, name, namespace] = ['apiVersion', 'kind', 'metadata.name', 'metadata.namespace'].map(read);

    const items = findField(source, root, 'items')?.value;
    if (kind.endsWith('List') && !name && items?.event.type === EVENT_ID.SEQUENCE)
      return readItems(source, items, line);

    const required = { apiVersion, kind, 'metadata.name': name || read('metadata.generateName') };
    const missing = Object.entries(required).flatMap(([field, value]) => (value ? [] : [field]));
    const fault = missing.length > 0 ? `This document has no ${missing.join(' and no ')}.` : undefined;
    const defines =
      kind === 'CustomResourceDefinition' ? `${read('spec.group')}/${read('spec.names.kind')}` : undefined;
    return [{ line, text, apiVersion, kind, name, namespace, defines, fault }];
  } catch (error) {
    if (!(error instanceof UnreadableYaml)) throw error;
    return [{ ...UNKNOWN, line, text, fault: renumber(error.message, line) }];
  }
}

/** @param {string} source @param {Node} items @param {number} firstLine @returns {Document[]} */
function readItems(source, items, firstLine) {
  let [line, counted] = [firstLine, 0];
  return items.children.flatMap((item) => {
    if (item.event.type !== EVENT_ID.MAPPING)
      return [{ ...UNKNOWN, line, text: '', fault: 'An item of this list is not an object.' }];

    const { start, style } = item.event;
    line += countBreaks(source.slice(counted, start));
    counted = start;
    return readDocument(
      style === COLLECTION_STYLE.FLOW ? cutBraces(source, start, item) : cutBlock(source, start),
      line,
    );
  });
}

/**
 * Returns the text of the block mapping at `start`, up to the first line that is indented less.
 * @param {string} source @param {number} start
 */
function cutBlock(source, start) {
  const [column, rest] = [start - source.lastIndexOf('\n', start) - 1, source.slice(start)];
  const end = new RegExp(`(?<=\\n) {0,${column - 1}}[^\\s#]`).exec(rest)?.index;
  return ' '.repeat(column) + rest.slice(0, end);
}

/** Returns where each scalar below a node begins and ends. @param {Node} node @returns {[number, number][]} */
const listScalars = ({ event, children }) =>
  event.type === EVENT_ID.SCALAR ? [[event.valueStart, event.valueEnd]] : children.flatMap(listScalars);

/**
 * Returns the text of the flow mapping at `start`, up to its closing brace.
 * @param {string} source @param {number} start @param {Node} mapping
 */
function cutBraces(source, start, mapping) {
  const scalars = new Map(listScalars(mapping));
  let at = start + 1;
  for (let depth = 1; depth > 0 && at < source.length; at += 1) {
    at = scalars.get(at) ?? at;
    if (source[at] === '#') at = Math.max(at, source.indexOf('\n', at));
    depth += Number(source[at] === '{') - Number(source[at] === '}');
  }
  return source.slice(start, at);
}
