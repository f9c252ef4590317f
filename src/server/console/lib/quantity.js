// Parses Kubernetes' resource quantities, and adds up what a Pod requests and uses.

/** @import { Container, Pod, PodSpec, Quantities } from './kubernetes.js' */
/** @typedef {{usage?: Quantities, containers?: {name: string, usage?: Quantities}[]}} Metrics */

const QUANTITY = /^([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)(?:([KMGTPE])i|([numkMGTPE]))?$/;

/** Parses a quantity such as `250m`, `1.5Gi` or `1e3`. An absent or invalid quantity counts as 0. */
export function parseQuantity(text = '') {
  const [, digits = '0', binary, decimal = ' '] = QUANTITY.exec(text) ?? [];
  if (binary) return Number(digits) * 1024 ** ' KMGTPE'.indexOf(binary);
  const power = 'num kMGTPE'.indexOf(decimal) - 3;
  return power < 0 ? Number(digits) / 1000 ** -power : Number(digits) * 1000 ** power;
}

/**
 * Returns the most that a Pod's containers request at the same time, or undefined if none has a request.
 * @param {PodSpec} spec @param {string} resource
 */
function sumContainers({ containers, initContainers = [] }, resource) {
  const requestOf = (/** @type {Container} */ container) => container.resources?.requests?.[resource];
  if (![...initContainers, ...containers].some(requestOf)) return undefined;

  let [running, peak] = [0, 0];
  for (const container of initContainers) {
    const amount = parseQuantity(requestOf(container));
    peak = Math.max(peak, running + amount);
    if (container.restartPolicy === 'Always') running += amount;
  }

  for (const container of containers) running += parseQuantity(requestOf(container));
  return Math.max(peak, running);
}

/**
 * Returns the amount of a resource that the scheduler reserves for a Pod. The server has the same rule in
 * `List::with_overhead`, and `cluster-tests/browser/unit/requests.json` has its test cases.
 * @param {Pod} pod @param {string} resource
 */
export function sumRequests({ spec }, resource) {
  const isPodLevel = resource === 'cpu' || resource === 'memory' || resource.startsWith('hugepages-');
  const { requests, limits } = (isPodLevel && spec.resources) || {};
  const whole = requests?.[resource];
  const amount = whole ? parseQuantity(whole) : (sumContainers(spec, resource) ?? parseQuantity(limits?.[resource]));
  return amount + parseQuantity(spec.overhead?.[resource]);
}

/**
 * Adds up the usage of nodes, Pods or containers. Returns undefined if none was measured.
 * @param {(Metrics | undefined)[]} metrics
 * @param {string} resource
 */
export function sumUsage(metrics, resource) {
  const amounts = metrics.flatMap((one) => (one?.containers ?? [one]).flatMap((part) => part?.usage?.[resource] ?? []));
  return amounts.length > 0 ? amounts.reduce((total, amount) => total + parseQuantity(amount), 0) : undefined;
}
