// The CPU and memory that Pods and nodes use, as `kubectl top` shows them.

import { request, withQuery } from './client.js';
import { isAllowed, resourcePath, useLoad } from './data.js';
import { bytes } from './format.js';
import { sumUsage } from './quantity.js';

/**
 * @import { KubeObject } from './data.js'
 * @import { Metrics } from './quantity.js'
 * @typedef {(object: KubeObject) => Metrics | undefined} Usage
 */

const EVERY_MS = 10_000;

export const RESOURCES = [
  { key: 'cpu', title: 'CPU', format: (/** @type {number} */ cores) => String(Number(cores.toFixed(3))) },
  { key: 'memory', title: 'Memory', format: bytes },
];

/** @param {KubeObject} object */
const keyOf = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;

/**
 * Returns a function that finds an object's metrics. Undefined while they load, and if the user may not read them.
 * @param {import('./kinds.js').Kind} kind Pods or nodes. @returns {Usage | undefined}
 */
export function useUsage(kind, namespace = '', labelSelector = '') {
  const resource = { ...kind, group: 'metrics.k8s.io', version: 'v1beta1' };
  const path = withQuery(resourcePath(resource, namespace), { labelSelector });
  const load = async (/** @type {AbortSignal} */ signal) => {
    if (!(await isAllowed('list', resource, namespace))) return undefined;
    /** @type {{items: (KubeObject & Metrics)[]}} */
    const { items } = await request(path, { signal });
    const byName = new Map(items.map((item) => [keyOf(item), item]));
    return (/** @type {KubeObject} */ object) => byName.get(keyOf(object));
  };

  const { value, error } = useLoad(path, load, EVERY_MS);
  return error ? undefined : value;
}

/** @template T @param {(row: T) => (Metrics | undefined)[]} metricsOf @returns {import('./table.js').Column<T>[]} */
export function usageColumns(metricsOf) {
  return RESOURCES.map(({ key, title, format }) => {
    const sort = (/** @type {T} */ row) => sumUsage(metricsOf(row), key) ?? -1;
    const cell = (/** @type {T} */ row) => (sort(row) < 0 ? '–' : format(sort(row)));
    return { title: `${title} used`, cell, sort, width: '6.5rem', numeric: true, wide: true };
  });
}

/**
 * Returns the used CPU and memory as entries for a list of facts.
 * @param {(Metrics | undefined)[]} metrics @returns {[string, import('./view.js').View][]}
 */
export const usageFacts = (metrics) => usageColumns(() => metrics).map(({ title, cell }) => [title, cell(metrics)]);
