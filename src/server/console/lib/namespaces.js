// The picker of the namespace. A user who has rights in only some namespaces starts in one of them.

import { hasStatus, request, withQuery } from './client.js';
import { clusterPath, isAllowed, resourcePath, useList, useLoad } from './data.js';
import { NAMESPACES, PODS } from './kinds.js';
import { card, emptyState, loadingState, picker } from './parts.js';
import { go, href, route, setParams } from './router.js';
import { session } from './session.js';
import { html, use } from './view.js';

/** @import { KubeObject, Loaded } from './data.js' */

/** The most namespaces that are tested for the user's rights. Each costs one access review. */
const CANDIDATES_MAX = 30;
const CHANGES_MAX = 100;

const storageKey = () => `quilt-namespace ${route.cluster} ${session.user}`;

/** @param {AbortSignal} signal */
async function listCandidates(signal) {
  // The history has only changes of objects that the user may list, so its namespaces are good candidates.
  const path = withQuery(clusterPath('/quilt/history'), { limit: CHANGES_MAX, system: true, status: true });
  /** @type {{changes: {namespace: string}[]}} */
  const { changes } = await request(path, { signal });

  const firstPage = withQuery(resourcePath(NAMESPACES), { limit: CANDIDATES_MAX });
  /** @type {{items: KubeObject[]}} */
  const { items } = (await isAllowed('list', NAMESPACES)) ? await request(firstPage, { signal }) : { items: [] };

  return [
    localStorage.getItem(storageKey()) ?? '',
    /^system:serviceaccount:([^:]+):/.exec(session.user)?.[1] ?? '',
    ...changes.map(({ namespace }) => namespace),
    'default',
    ...items.map(({ metadata }) => metadata.name),
  ];
}

/**
 * Returns the namespaces in which the user may list Pods, or null if that is all of them. No API lists these
 * namespaces, so they are guessed and some can be missing.
 */
function useOwnNamespaces() {
  return useLoad(storageKey(), async (signal) => {
    if (await isAllowed('list', PODS)) return null;
    const names = [...new Set(await listCandidates(signal))].filter(Boolean).slice(0, CANDIDATES_MAX);
    const answers = await Promise.all(names.map((name) => isAllowed('list', PODS, name)));
    return names.filter((_, index) => answers[index]);
  });
}

export function namespacePicker() {
  /** @type {Loaded<KubeObject[]>} */
  const { value = [], error } = useList(NAMESPACES);
  const own = useOwnNamespaces().value;
  const state = use(`picker ${storageKey()}`, () => ({ hasChosen: false }));
  if (own?.[0] && !route.namespace && !state.hasChosen) setParams({ namespace: own[0] });

  /** @param {string} namespace */
  const choose = (namespace) => {
    state.hasChosen = true;
    if (own !== null && namespace) localStorage.setItem(storageKey(), namespace);
    const { resource, show, q } = route.params;
    go(href(route.page, { namespace, resource, show, q }));
  };

  const names = value.map(({ metadata }) => metadata.name).sort();
  if (!error) return picker('Namespace', route.namespace, [['', 'All'], ...names.map((name) => [name, name])], choose);
  // A user who may not list namespaces types the name.
  return html`<div>
    <input aria-label="Namespace" placeholder="Namespace" list="namespaces" .value=${route.namespace}
      @change=${(/** @type {{target: HTMLInputElement}} */ event) => choose(event.target.value.trim())}>
    <datalist id="namespaces">${own?.map((name) => html`<option value=${name}></option>`)}</datalist>
  </div>`;
}

/**
 * Draws a request to choose a namespace, if `error` is the refusal of a list across all namespaces.
 * @param {Error | undefined} error
 */
export function askForNamespace(error) {
  if (route.namespace || !hasStatus(error, 403)) return undefined;
  const own = useOwnNamespaces();
  if (own.value === undefined && !own.error) return loadingState();
  const hint = 'You may not see all namespaces. Enter yours at the top of the page, and this browser will remember it.';
  return card('', emptyState('Choose your namespace', hint, 'search'));
}
