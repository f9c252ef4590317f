// The hooks by which a page gets data while it draws: answers to requests, live lists, and the user's permissions. A
// hook starts to load on its first call, and redraws the page when the data arrives.

import { credential, hasStatus, request, sleep, toError, withQuery } from './client.js';
import { route } from './router.js';
import { redraw, use } from './view.js';
import { LiveList } from './watch.js';

/**
 * @typedef {{apiVersion: string, kind: string, name: string, uid: string, controller?: boolean}} OwnerReference
 * @typedef {{name: string, namespace?: string, uid: string, resourceVersion: string, generation?: number,
 *   creationTimestamp: string, deletionTimestamp?: string, labels?: Record<string, string>,
 *   annotations?: Record<string, string>, ownerReferences?: OwnerReference[], finalizers?: string[]}} Metadata
 * @typedef {{apiVersion?: string, kind?: string, metadata: Metadata}} KubeObject
 * @typedef {{group: string, version: string, resource: string, namespaced: boolean, verbs?: string[]}} Resource
 * @typedef {{group: string, resource: string, namespaced?: boolean}} Subject `resource` can be `pods/exec`.
 */
/** @template T @typedef {{value: T | undefined, error: Error | undefined}} Loaded */

const RETRY_MS = 3000;
const REVIEW_VALID_MS = 30_000;

/** @type {Set<{reload(): void}>} */
const loads = new Set();
/** @type {Map<string, Promise<boolean>>} */
const reviews = new Map();

/** @param {string} path */
export const clusterPath = (path, cluster = route.cluster) => `/clusters/${encodeURIComponent(cluster)}${path}`;

/** @param {Resource} resource */
export function resourcePath({ group, version, resource, namespaced }, namespace = '', name = '') {
  const scope = namespaced && namespace ? ['namespaces', namespace] : [];
  const parts = [group ? 'apis' : 'api', group, version, ...scope, resource, name];
  return clusterPath(`/${parts.filter(Boolean).map(encodeURIComponent).join('/')}`);
}

export function reloadAll() {
  for (const load of loads) load.reload();
}

/**
 * Returns the latest result of `load`. After a temporary failure the result is kept, and `load` is tried again.
 * @template T @param {string} key @param {(signal: AbortSignal) => Promise<T>} load
 */
export function useLoad(key, load, everyMs = 0) {
  return use(`load ${key}`, (signal) => {
    let wake = new AbortController();
    /** @type {Loaded<T> & {reload(): void}} */
    const state = { value: undefined, error: undefined, reload: () => wake.abort() };
    const repeat = async () => {
      while (!signal.aborted) {
        wake = new AbortController();
        let pauseMs = everyMs;
        try {
          Object.assign(state, { value: await load(signal), error: undefined });
        } catch (error) {
          state.error = toError(error);
          if (hasStatus(error, 0, 429, 500, 502, 503, 504)) pauseMs ||= RETRY_MS;
          else state.value = undefined;
        }

        redraw();
        // Without a period, only `reload` ends the pause: this is the longest delay that a timer accepts.
        await sleep(pauseMs || 2 ** 31 - 1, wake.signal);
      }
      loads.delete(state);
    };

    loads.add(state);
    signal.addEventListener('abort', state.reload);
    void repeat();
    return state;
  });
}

/**
 * @template T @param {string} path @param {import('./client.js').Options & {everyMs?: number}} options
 * @returns {Loaded<T> & {reload(): void}}
 */
export function useGet(path, options = {}) {
  return useLoad(JSON.stringify([path, options]), (signal) => request(path, { ...options, signal }), options.everyMs);
}

/**
 * Returns the objects of a resource, unsorted. With `table` they are `{metadata, cells}`, as kubectl prints them.
 * @template T @param {Resource} resource
 * @param {{namespace?: string, labelSelector?: string, fieldSelector?: string, table?: boolean}} options
 * @returns {LiveList<T>}
 */
export function useList(resource, { namespace = '', table = false, ...selectors } = {}) {
  const path = withQuery(resourcePath(resource, namespace), selectors);
  return use(`list ${table} ${path}`, (signal) => {
    /** @type {LiveList<T>} */
    const list = new LiveList(path, table, signal);
    const place = namespace ? ` in the namespace ${namespace}` : ' in all namespaces';
    /** @param {string} verb */
    const isPossible = async (verb) => resource.verbs?.includes(verb) !== false && isAllowed(verb, resource, namespace);
    void list.follow(isPossible, `You may not list ${resource.resource}${resource.namespaced ? place : ''}.`);
    return list;
  });
}

/**
 * Asks the current cluster whether the user may do something. The answer is cached for a while.
 * @param {string} verb @param {Subject} subject
 */
export function isAllowed(verb, { group, resource: whole, namespaced = true }, namespace = '', name = '') {
  const [resource, subresource] = whole.split('/');
  const scope = namespaced ? { namespace, name } : { name };
  const spec = { resourceAttributes: { verb, group, resource, subresource, ...scope } };
  const key = JSON.stringify([credential.bearer, route.cluster, spec]);
  const known = reviews.get(key);
  if (known) return known;

  const body = { apiVersion: 'authorization.k8s.io/v1', kind: 'SelfSubjectAccessReview', spec };
  /** @type {Promise<{status: {allowed: boolean}}>} */
  const review = request(clusterPath(`/apis/${body.apiVersion}/selfsubjectaccessreviews`), { method: 'POST', body });
  const answer = review.then(({ status }) => status.allowed);

  const forget = () => reviews.delete(key);
  reviews.set(key, answer);
  answer.then(() => setTimeout(forget, REVIEW_VALID_MS), forget);
  return answer;
}

/**
 * The form of `isAllowed` for use while drawing. Returns undefined until the answer has arrived.
 * @param {Parameters<typeof isAllowed>} question
 */
export function can(...question) {
  return useLoad(JSON.stringify([route.cluster, question]), () => isAllowed(...question)).value;
}
