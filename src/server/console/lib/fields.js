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
