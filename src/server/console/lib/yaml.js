// Finds fields in YAML as the server writes it: one key a line, indented by two spaces. Only the server parses values,
// so nothing is rounded or changes its type on the way.

import { joinLines, splitLines } from './diff.js';

const MASK = '••••••••';
const LAST_APPLIED = ['metadata', 'annotations', 'kubectl.kubernetes.io/last-applied-configuration'];
const BOOKKEEPING = ['managedFields', 'resourceVersion', 'generation'].map((field) => ['metadata', field]);

/** The range of a field's lines, which is empty if it is absent. @param {string[]} lines @param {string[]} path */
function findField(lines, path) {
  let [start, end] = [0, lines.length];
  for (const [depth, key] of path.entries()) {
    const indent = '  '.repeat(depth);
    while (start < end && !`${lines[start]} `.startsWith(`${indent}${key}: `)) start++;
    if (start === end) break;
    const inside = new RegExp(`^($|${indent}[ -] )`);
    end = start + 1;
    while (end < lines.length && inside.test(lines[end])) end++;
  }
  return [start, end];
}

/** @param {string} text @param {string[][]} paths */
export function removeFields(text, paths) {
  const lines = splitLines(text);
  for (const path of paths) {
    const [start, end] = findField(lines, path);
    lines.splice(start, end - start);
  }
  return joinLines(lines);
}

/** Removes what changes with every write. @param {string} text @param {boolean} keepsStatus */
export function removeBookkeeping(text, keepsStatus) {
  return removeFields(text, keepsStatus ? BOOKKEEPING : [...BOOKKEEPING, ['status']]);
}

/** The item of a list that has one, or an empty text. @param {string} list */
export function unwrapItem(list) {
  const lines = splitLines(list);
  const [start, end] = findField(lines, ['items']);
  return joinLines(lines.slice(start + 1, end).map((line) => line.slice(2)));
}

/** A field whose value needs no escapes, such as a name. @param {string} text @param {string} field */
export function readMetadata(text, field) {
  const lines = splitLines(text);
  const [line = ''] = lines.slice(...findField(lines, ['metadata', field]));
  return line.replace(/^.*?: "?|"$/g, '');
}

/** Makes a write of `text`, in any layout, conditional. @param {string} text @param {string} version */
export function setResourceVersion(text, version) {
  const rest = removeFields(text, [['metadata', 'resourceVersion']]);
  const field = `"resourceVersion": "${version}"`;
  const block = /^(["']?metadata["']? *:(?:[ \t]*(?:#.*)?\n)+)( +)(?=[\w"'])/m;
  const flow = /^["']?metadata["']? *:\s*\{/m;
  if (block.test(rest)) return rest.replace(block, `$1$2${field}\n$2`);
  if (flow.test(rest)) return rest.replace(flow, `$&${field}, `);
  throw new Error('The text needs a line that begins with "metadata:", followed by the name of the object.');
}

/** Hides the values of a Secret. Each line keeps its number. @param {string} text */
export function maskSecret(text) {
  const lines = splitLines(text);
  const [data, applied] = [findField(lines, ['data']), findField(lines, LAST_APPLIED)];
  const masked = lines.map((line, at) => {
    if (at > applied[0] && at < applied[1]) return `      ${MASK}`;
    const hasValue = (at > data[0] && at < data[1]) || (at === applied[0] && at < applied[1]);
    return hasValue ? line.replace(/: (?!\|-?$).*/, `: ${MASK}`) : line;
  });
  return joinLines(masked);
}
