// The page History: who changed what in a cluster, a namespace or an object, with buttons to undo or restore.

import { fieldList } from '../lib/changes.js';
import { request, withQuery } from '../lib/client.js';
import { can, clusterPath, useLoad } from '../lib/data.js';
import { clock, flags, shell } from '../lib/format.js';
import { icon } from '../lib/icons.js';
import { findKind, listChoices, useKinds } from '../lib/kinds.js';
import { breadcrumbs, checkbox, objectLink, pageButton } from '../lib/kubernetes.js';
import * as parts from '../lib/parts.js';
import { openRestore } from '../lib/restore.js';
import { go, href, hrefWith, route } from '../lib/router.js';
import { filterBox, filtered } from '../lib/table.js';
import { html, nothing, repeat, use } from '../lib/view.js';
import { drawComparison } from './history/compare.js';

/**
 * @typedef {{revision: number, undo_revision: number, time?: string, user?: string, action: keyof typeof ACTIONS,
 *   kind: string, resource: string, namespace: string, name: string, restorable: boolean,
 *   fields: import('../lib/changes.js').FieldChange[]}} Change
 * @typedef {{changes: Change[], revision: number, oldest_revision: number, next?: number}} History
 * @typedef {{resource?: string, namespace?: string, name?: string, status: boolean, system: boolean}} Query
 */

const ACTIONS = /** @type {const} */ ({
  create: { word: 'created', tone: 'ok', picture: 'plus', undoneBy: 'delete' },
  update: { word: 'changed', tone: 'info', picture: 'edit', undoneBy: 'update' },
  delete: { word: 'deleted', tone: 'bad', picture: 'trash', undoneBy: 'create' },
  finalize: { word: 'finished deleting', tone: 'idle', picture: 'trash', undoneBy: '' },
});
const PAGE_LENGTH = 50;
/** The history is polled, since it spans all kinds and no watch does. */
const POLL_MS = 1000;

/** @param {string} qualified Such as `deployments.apps`. */
function toSubject(qualified) {
  const [resource, ...group] = qualified.split('.');
  return { resource, group: group.join('.') };
}

export function render() {
  const { resource, status, system } = route.params;
  const kinds = useKinds();
  const kind = findKind(kinds.value, resource);
  const name = resource && route.params.name;
  const namespace = kind?.namespaced === false ? '' : (route.params.ns ?? route.namespace);
  const query = { resource, namespace, name, status: Boolean(status), system: Boolean(system) };

  const isAllowed = !resource || (kinds.value && can('list', toSubject(resource), namespace, name));
  const refusal = isAllowed === false && parts.forbiddenState(`This history needs the right to list ${resource}.`);
  const body = isAllowed ? drawHistory(query, kind) : refusal || parts.loaded(kinds, parts.loadingState);

  if (name) {
    const subtitle = `History of this ${kind?.kind ?? 'object'}${namespace && ` in ${namespace}`}`;
    const actions = [checkbox('Changes of status', 'status'), kind && pageButton('objects', kind, { name, namespace })];
    return [breadcrumbs('History', href('history'), kind?.kind, name), parts.pageHeader(name, subtitle, actions), body];
  }

  const place = route.namespace ? `the namespace ${route.namespace}` : 'this cluster';
  const selection = { namespace: route.namespace };
  const restore = () => openRestore({ title: `Restore ${place}`, cluster: route.cluster, at: '', selection });
  // There is no permission for restoring as such. The right to update ConfigMaps distinguishes editors from viewers.
  const mayEdit = can('update', toSubject('configmaps'), route.namespace);
  const action = mayEdit ? parts.button('Restore to a time', restore, { icon: 'history' }) : nothing;

  const choices = [['', 'All'], ...listChoices(kinds.value?.filter(({ verbs }) => verbs?.includes('watch')) ?? [])];
  return html`${parts.pageHeader('History', `Who changed what in ${place}`, action)}
    <div class="row">
      ${parts.picker('Kind', resource ?? '', choices, (resource) => go(hrefWith({ resource })))}
      ${filterBox('Filter changes')}
      ${checkbox('Controllers and nodes', 'system')}${checkbox('Changes of status', 'status')}
    </div>
    ${body}`;
}

/**
 * Reads the changes that are newer than `known`, and then older ones until there are `length` changes.
 * @param {string} path @param {History | undefined} known @param {number} length @param {AbortSignal} signal
 */
async function readHistory(path, known, length, signal) {
  /** @param {{since?: number, before?: number}} range @returns {Promise<History>} */
  const readPage = (range) => request(withQuery(path, { ...range, limit: PAGE_LENGTH }), { signal });

  const newest = await readPage({ since: known?.revision });
  let { changes, next } = newest;
  if (known && !next) [changes, next] = [changes.concat(known.changes), known.next];

  while (next && changes.length < length) {
    const older = await readPage({ before: next });
    [changes, next] = [changes.concat(older.changes), older.next];
  }

  changes = changes.filter(({ revision }) => revision > newest.oldest_revision);
  if (changes.length > length) next = changes[length - 1].revision;
  return { ...newest, changes: changes.slice(0, length), next };
}

/** @param {Query} query @param {import('../lib/kinds.js').Kind} [kind] */
function drawHistory(query, kind) {
  const { resource, name, namespace, status, system } = query;
  const path = withQuery(clusterPath('/quilt/history'), query);

  /** @type {{length: number, known?: History}} */
  const state = use(path, () => ({ length: PAGE_LENGTH }));
  const load = async (/** @type {AbortSignal} */ signal) => {
    state.known = await readHistory(path, state.known, state.length, signal);
    return state.known;
  };
  const history = useLoad(path, load, POLL_MS);

  const showOlder = () => {
    state.length += 2 * PAGE_LENGTH;
    history.reload();
  };

  const options = flags({ namespace, cluster: route.cluster, status, system });
  return parts.loaded(history, (value) => {
    const changes = filtered(value.changes, (change) => `${change.user} ${describe(change)} ${change.namespace}`);
    const draw = (/** @type {Change} */ change) => drawChange(change, value.oldest_revision);
    const list = html`<ol class="timeline" aria-label="Changes">
      ${repeat(changes, ({ revision }) => revision, draw)}
    </ol>`;
    const end = html`<p class="muted small">The history has nothing older.</p>`;
    const hint = route.params.q ? 'None of the loaded changes matches the filter.' : 'New ones appear here.';
    return html`${kind && name && changes.length > 0 ? drawComparison(kind, { name, namespace }, value) : nothing}
      ${parts.card('', changes.length > 0 ? list : parts.emptyState('No recent changes', hint, 'history'))}
      <div class="spread">
        ${value.next ? parts.button('Show older', showOlder) : end}
        ${parts.command(shell('quiltd', 'history', name ? `${resource}/${name}` : resource, ...options))}
      </div>`;
  });
}

/** @param {Change} change */
const describe = ({ action, kind, name }) => `${ACTIONS[action].word} ${kind} ${name}`;

/** @param {Change} change @param {number} oldestRevision */
function drawChange(change, oldestRevision) {
  const { revision, time, user, kind, resource, namespace, fields } = change;
  const { word, tone, picture, undoneBy } = ACTIONS[change.action];

  const isOfStatus = fields.length > 0 && fields.every(({ path }) => /^status\b/.test(path));
  // Undoing a controller's write is pointless, since the controller would repeat it.
  const isDerived = change.action !== 'delete' && user?.startsWith('system:controller:');
  const isRestored = undoneBy && !isOfStatus && !isDerived && change.restorable;
  const mayUndo = isRestored && change.undo_revision >= oldestRevision && can(undoneBy, toSubject(resource), namespace);

  const label = `Undo: ${describe(change)}`;
  return html`<li>
    <span class="timeline-mark wide tone-${tone}">${icon(picture)}</span>
    <div>
      <p><strong>${user ?? 'Somebody'}</strong> ${word} ${kind} ${objectLink('history', resource, change)}
        <span class="muted">${namespace && `in ${namespace}`}</span></p>
      <p class="muted small">${time && html`${parts.time(time)} · ${clock(time)} · `}revision ${revision}</p>
    </div>
    ${mayUndo ? parts.button('Undo', () => askToUndo(change), { icon: 'undo', label }) : nothing}
    ${fieldList(fields)}
  </li>`;
}

/** @param {Change} change */
function askToUndo(change) {
  openRestore({
    title: `Undo: ${describe(change)}`,
    intro: 'This takes back the whole command that made the change. What others have changed since stays.',
    cluster: route.cluster,
    undo: change.revision,
  });
}
