// The metadata in YAML that a user has typed. The parser only finds its place: the text is not written anew, so the
// server alone decides what its values mean.

import {
  COLLECTION_STYLE,
  EVENT_ID,
  getScalarValue,
  parseEvents,
  SCALAR_STYLE,
  YAMLException,
} from '../vendor/js-yaml/js-yaml.esm.min.mjs';
import { joinLines, splitLines } from './diff.js';

/**
 * @import { Event, ScalarEvent } from '../vendor/js-yaml/js-yaml.esm.min.mjs'
 * @typedef {{event: Event, children: Node[]}} Node The children of a mapping are its keys and values in turn.
 */

const DEPTH_MAX = 1000;
const REPAIRS_MAX = 100;
const PADDING = ' '.repeat(64);

/** The parser has refused the text. */
export class UnreadableYaml extends Error {}

/**
 * Parses YAML as leniently as Kubernetes, which allows too little indentation within brackets and quotes, and a comment
 * without a space before it. Spaces are inserted into `source` at such places, which changes neither a value nor the
 * number of a line.
 * @param {string} source @returns {{source: string, events: Event[]}}
 */
function parse(source, repairs = 0) {
  try {
    return { source, events: parseEvents(source, { maxDepth: DEPTH_MAX }) };
  } catch (error) {
    if (!(error instanceof YAMLException && error.mark)) throw error;
    const { position, line } = error.mark;
    const lacksSpace = error.reason === 'deficient indentation' || source[position] === '#';
    if (!lacksSpace || repairs === REPAIRS_MAX) throw new UnreadableYaml(`YAML: line ${line + 1}: ${error.reason}`);

    return parse(source.slice(0, position) + PADDING + source.slice(position), repairs + 1);
  }
}

/** Builds a tree for each document from the parser's events. @param {Event[]} events */
function toTrees(events) {
  /** @type {Node[][]} */
  const open = [[]];
  for (const event of events) {
    if (event.type === EVENT_ID.POP) {
      open.pop();
      continue;
    }

    /** @type {Node} */
    const node = { event, children: [] };
    open[open.length - 1].push(node);
    if (event.type !== EVENT_ID.SCALAR && event.type !== EVENT_ID.ALIAS) open.push(node.children);
  }

  return open[0];
}

/** @param {string} source @param {Node | undefined} mapping @param {string} name */
export function findField(source, mapping, name) {
  const children = mapping?.event.type === EVENT_ID.MAPPING ? mapping.children : [];
  for (let at = children.length - 2; at >= 0; at -= 2) {
    const [{ event: key }, value] = [children[at], children[at + 1]];
    if (key.type === EVENT_ID.SCALAR && getScalarValue(source, key) === name) return { key, value };
  }
}

/**
 * Returns the scalar at a path, or an empty string if there is none.
 * @param {string} source @param {Node | undefined} root @param {string[]} path
 */
export function readScalar(source, root, path) {
  const value = path.reduce((node, name) => findField(source, node, name)?.value, root)?.event;
  return value?.type === EVENT_ID.SCALAR ? getScalarValue(source, value) : '';
}

/**
 * Parses a text. `root` is the first document that is a mapping, and its positions refer to the returned `source`.
 * @param {string} text
 */
export function parseTree(text) {
  const { source, events } = parse(text);
  const root = toTrees(events).find(({ children }) => children[0]?.event.type === EVENT_ID.MAPPING)?.children[0];
  return { source, root };
}

/** @param {string} text */
function findMetadata(text) {
  const { source, root } = parseTree(text);
  return { source, metadata: findField(source, root, 'metadata')?.value };
}

/**
 * Returns a field of `metadata`, or an empty string if the field is absent or the text is unreadable.
 * @param {string} text @param {string} name
 */
export function readMetadata(text, name) {
  try {
    const { source, metadata } = findMetadata(text);
    return readScalar(source, metadata, [name]);
  } catch (error) {
    if (error instanceof UnreadableYaml) return '';
    throw error;
  }
}

/** Returns the position after a scalar and its closing quote. @param {ScalarEvent} scalar */
const endOf = ({ valueEnd, style }) =>
  valueEnd + Number(style === SCALAR_STYLE.SINGLE_QUOTED || style === SCALAR_STYLE.DOUBLE_QUOTED);

/**
 * Sets `metadata.resourceVersion` in a text of any layout, which makes its write conditional.
 * @param {string} text @param {string} version
 */
export function setResourceVersion(text, version) {
  const { source, metadata } = findMetadata(joinLines(splitLines(text)));
  // If the metadata has a YAML anchor, its aliases would get the version too.
  if (metadata?.event.type !== EVENT_ID.MAPPING || metadata.event.anchorStart >= 0) {
    throw new Error('The text needs a line that begins with "metadata:", followed by the name of the object.');
  }

  /** @param {number} start @param {number} end @param {string} part */
  const replace = (start, end, part) => source.slice(0, start) + part + source.slice(end);
  const { start, style } = metadata.event;
  const { key, value } = findField(source, metadata, 'resourceVersion') ?? {};
  const quoted = JSON.stringify(version);

  let body = source;
  if (key && value?.event.type === EVENT_ID.SCALAR) {
    const isEmpty = value.event.valueEnd < 0;
    body = replace(endOf(key), isEmpty ? source.indexOf(':', endOf(key)) + 1 : endOf(value.event), `: ${quoted}`);
  } else if (style === COLLECTION_STYLE.FLOW) {
    body = replace(start + 1, start + 1, `"resourceVersion": ${quoted}, `);
  } else {
    const column = start - source.lastIndexOf('\n', start) - 1;
    body = replace(start, start, `"resourceVersion": ${quoted}\n${' '.repeat(column)}`);
  }

  if (readMetadata(body, 'resourceVersion') !== version) {
    throw new Error('Remove metadata.resourceVersion from the text. The console sets it.');
  }
  return body;
}
