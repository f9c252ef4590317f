// Removes and hides fields of an object before it is shown. Each function returns a copy.

import { splitLines } from './diff.js';
import { toYaml } from './yaml.js';

/** @import { Fields, Manifest } from './yaml.js' */

const MASK = '••••••••';
const LAST_APPLIED = 'kubectl.kubernetes.io/last-applied-configuration';

/** @param {Fields} fields @param {string[]} keys */
const omit = (fields, keys) => Object.fromEntries(Object.entries(fields).filter(([key]) => !keys.includes(key)));

/** @param {Manifest} object @returns {Manifest} */
export const removeManagedFields = (object) => ({ ...object, metadata: omit(object.metadata, ['managedFields']) });

/**
 * Removes the fields that change with every write.
 * @param {Manifest} object @param {boolean} keepsStatus @returns {Manifest}
 */
export function removeBookkeeping(object, keepsStatus) {
  const metadata = omit(object.metadata, ['managedFields', 'resourceVersion', 'generation']);
  return { ...omit(object, keepsStatus ? [] : ['status']), metadata };
}

/** Returns a mask that takes as many lines of YAML as the value. @param {unknown} value */
function hide(value) {
  const lines = splitLines(toYaml({ value })).length;
  return lines === 1 ? MASK : `${MASK}\n`.repeat(lines - 1);
}

/** Hides the values of a Secret. Each line of its YAML keeps its number. @param {Manifest} secret @returns {Manifest} */
export function maskSecret(secret) {
  /** @type {Manifest} */
  const masked = { ...secret, metadata: { ...secret.metadata } };
  for (const field of ['data', 'stringData'].filter((field) => secret[field])) {
    masked[field] = Object.fromEntries(Object.entries(secret[field] ?? {}).map(([key, value]) => [key, hide(value)]));
  }

  const { annotations } = secret.metadata;
  if (annotations && LAST_APPLIED in annotations) {
    masked.metadata.annotations = { ...annotations, [LAST_APPLIED]: hide(annotations[LAST_APPLIED]) };
  }

  return masked;
}

/** Returns the text that a value of a Secret holds, or undefined if the value is binary. @param {string} base64 */
export function decodeText(base64) {
  try {
    const bytes = Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
    return /(?![\t\n\r])\p{Cc}/u.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/**
 * Moves the values of a Secret that are text to `stringData`, which the server encodes again.
 * @param {Manifest} secret @returns {Manifest}
 */
export function decodeSecret(secret) {
  const values = Object.entries(secret.data ?? {}).map(([key, base64]) => [key, base64, decodeText(base64 ?? '')]);
  const data = values.filter(([, , text]) => text === undefined);
  const stringData = values.filter(([, , text]) => text !== undefined).map(([key, , text]) => [key, text]);

  return {
    ...omit(secret, ['data']),
    metadata: secret.metadata,
    ...(data.length > 0 && { data: Object.fromEntries(data) }),
    ...(stringData.length > 0 && { stringData: Object.fromEntries(stringData) }),
  };
}
