// Formats objects as YAML. They arrive as JSON, and become YAML only to be shown. No value is rounded or changes its
// type.

import {
  defineScalarTag,
  dump,
  JSON_SCHEMA,
  NOT_RESOLVED,
  DEFAULT_SCALAR_STYLE_RULES as RULES,
  SCALAR_STYLE,
  strTag,
} from '../vendor/js-yaml/js-yaml.esm.min.mjs';

/**
 * @import { DumpOptions, ScalarLayout } from '../vendor/js-yaml/js-yaml.esm.min.mjs'
 * @typedef {Record<string, unknown>} Fields
 * @typedef {Fields & {metadata: Fields & {name?: string, namespace?: string, resourceVersion?: string,
 *   annotations?: Fields}}} Manifest An object whose numbers are `ExactNumber`s.
 */

/** Matches text that a YAML 1.1 or 1.2 parser may take for a number or a date, once its underscores are removed. */
const NUMERIC = /^[+-]?(0[box]|\.inf|\.nan|\d{4}-|(?=[\d.])([\d:,]*(\.[\d:,]*)?|\d*(\.\d*)?e[+-]?\d+)$)/i;

/** The other strings that the server quotes in its own YAML, and js-yaml would not. */
const QUOTED = [
  // Booleans and null of YAML 1.1.
  /^(y|n|yes|no|on|off|true|false|null)$/i,
  // A single line that begins like syntax, such as the merge key.
  /^([?:~=<]|---|\.\.\.|\/[/*]).*$/,
  // YAML parsers disagree about white space at the ends of a block, and editors remove it.
  /^\s|[^\S\n]$|\s\n$/,
  // Some of these spaces are line breaks in YAML 1.1, and a text area changes carriage returns.
  /[^\S\n\t ]|\x85/,
];

/**
 * A number as the server has written it. A JavaScript number would round 64-bit integers, and drop the `.0` of `1.0`.
 */
class ExactNumber {
  /** @param {string} source */
  constructor(source) {
    this.source = source;
  }
}

const numberTag = defineScalarTag('tag:yaml.org,2002:int', {
  implicit: true,
  resolve: (source) => (NUMERIC.test(source.replaceAll('_', '')) ? new ExactNumber(source) : NOT_RESOLVED),
  identify: (value) => value instanceof ExactNumber,
  // In YAML 1.1 a number with an exponent needs a point and a sign.
  represent: (/** @type {ExactNumber} */ { source }) => source.replace(/^(-?\d+)e/, '$1.0e').replace(/e(?=\d)/, 'e+'),
});

/** @param {ScalarLayout} layout */
function quoteAsServer(layout) {
  const { tag, value } = layout.node;
  if (tag === strTag.tagName && QUOTED.some((rule) => rule.test(value))) layout.style = SCALAR_STYLE.DOUBLE_QUOTED;
}

/** The options that make the YAML look like kubectl's. @type {DumpOptions} */
const LAYOUT = {
  schema: JSON_SCHEMA.withTags(numberTag),
  // The rule for blocks comes early, so that lines with tabs are a block too.
  scalarStyleRules: [quoteAsServer, RULES.tryLongOrMultilineAsBlock, ...Object.values(RULES)],
  quoteStyle: 'double',
  lineWidth: -1,
  seqNoIndent: true,
  sortKeys: true,
  noRefs: true,
};

/** Works like `JSON.parse`, but numbers keep their digits. @template T @param {string} json @returns {T} */
export function parseExactly(json) {
  /** @param {string} _key @param {unknown} value @param {{source: string}} [context] */
  const keepDigits = (_key, value, context) => {
    if (typeof value !== 'number') return value;
    if (!context) throw new Error('This browser would round the numbers of the object. Use a newer one.');
    return new ExactNumber(context.source);
  };
  return JSON.parse(json, keepDigits);
}

/**
 * Formats an object with `apiVersion` and `kind` first, and all other keys sorted. Null gives an empty text.
 * @param {Fields | null} object
 */
export function toYaml(object) {
  if (!object) return '';
  const { apiVersion, kind, ...rest } = object;
  return (kind ? dump({ apiVersion, kind }, LAYOUT) : '') + dump(rest, LAYOUT);
}
