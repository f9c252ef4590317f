// Quantities of Kubernetes, and what a Pod takes of a node.

/** @import { Container, Pod } from './kubernetes.js' */

const QUANTITY = /^([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)(?:([KMGTPE])i|([numkMGTPE]))?$/;

/** The number of `250m`, `1.5Gi` or `1e3`. What is absent or not a quantity counts as 0. */
export function parseQuantity(text = '') {
  const [, digits = '0', binary, decimal = ' '] = QUANTITY.exec(text) ?? [];
  if (binary) return Number(digits) * 1024 ** ' KMGTPE'.indexOf(binary);
  const power = 'num kMGTPE'.indexOf(decimal) - 3;
  return power < 0 ? Number(digits) / 1000 ** -power : Number(digits) * 1000 ** power;
}

/** What the scheduler reserves for a Pod. @param {Pod} pod @param {string} resource */
export function sumRequests({ spec }, resource) {
  const requestOf = (/** @type {Container} */ container) => parseQuantity(container.resources?.requests?.[resource]);
  let [running, peak] = [0, 0];
  for (const container of spec.initContainers ?? []) {
    peak = Math.max(peak, running + requestOf(container));
    if (container.restartPolicy === 'Always') running += requestOf(container);
  }
  for (const container of spec.containers) running += requestOf(container);
  const whole = spec.resources?.requests?.[resource];
  return (whole ? parseQuantity(whole) : Math.max(peak, running)) + parseQuantity(spec.overhead?.[resource]);
}
