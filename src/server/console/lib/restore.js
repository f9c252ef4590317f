// The dialog that previews and runs a restore: an undo, a cluster or namespace from a backup, or a clone of a cluster.

import { fieldList } from './changes.js';
import { request, sleep, toError, withQuery } from './client.js';
import { findCluster } from './clusters.js';
import { clusterPath } from './data.js';
import { openDialog } from './dialog.js';
import { capitalize, count, DURATION_PATTERN, flags, parseDuration, plural, shell } from './format.js';
import { badge, notice } from './parts.js';
import { html, nothing } from './view.js';

/**
 * @import { Field, Values } from './dialog.js'
 * @import { View } from './view.js'
 * @typedef {keyof typeof TONES} Action
 * @typedef {{action: Action, kind: string, namespace: string, name: string, notes: string[],
 *   fields: import('./changes.js').FieldChange[]}} Change
 * @typedef {{id: string, state: string, counts: Record<string, number>, changes: Change[], notes: string[],
 *   errors: string[], conflicts?: string[], missed?: number, incomplete?: string[], waiting?: string[],
 *   source_revision?: number, command?: {user?: string, program: string}}} Restore
 * @typedef {{cluster: Record<string, unknown> & {tenant_id: string}, notes: string[], items: {kind: string}[]}} Export
 * @typedef {{body: {force?: boolean, at?: string}, restore: Restore} | {source: Export}} Plan A restore in an existing
 * cluster, or the source of a new cluster.
 */
/**
 * @typedef {object} Options The options have one of `undo`, `at`, `from` or `clone`.
 * @property {string} title
 * @property {View} [intro]
 * @property {string} cluster The ID of the source.
 * @property {number} [undo] The revision of a change, whose whole command is undone.
 * @property {string} [at] Empty, to ask the user for a point in the cluster's history.
 * @property {string} [from] The name of a backup.
 * @property {boolean} [clone]
 * @property {{namespace?: string}} [selection]
 */

const TONES = /** @type {const} */ ({
  create: 'ok',
  update: 'info',
  replace: 'warn',
  delete: 'bad',
  keep: 'idle',
  skip: 'warn',
});
const SHOWN_CHANGES_MAX = 300;
const POLL_MS = 500;
const TIMEOUT_MS = 300_000;
const COPIED_SETTINGS = [
  'pod_cidr',
  'node_cidr_prefix',
  'node_timeout_secs',
  'placement_grace_secs',
  'pod_toleration_secs',
  'wireguard',
];

/** @param {Restore} restore */
const countWrites = ({ counts }) => counts.create + counts.update + counts.replace + counts.delete;

/** @param {{body: {force?: boolean}, restore: Restore}} plan */
const listRefusals = ({ body, restore }) => restore.errors.concat((!body.force && restore.conflicts) || []);

/** @param {Options} options */
export function openRestore(options) {
  const { title, intro, cluster, undo, from, selection: { namespace } = {} } = options;
  /** @type {import('./dialog.js').Action<Plan>} */
  const action = {
    title,
    intro,
    wide: !options.clone,
    fields: listFields(options),
    plan: (values, signal) => makePlan(options, values, signal),
    show: (plan) => ('source' in plan ? drawSource(plan.source) : drawPlan(plan.restore)),
    ready: (plan) => 'source' in plan || (listRefusals(plan).length === 0 && countWrites(plan.restore) > 0),
    warn: (plan) => {
      if ('source' in plan || plan.restore.counts.delete === 0) return undefined;
      return plan.restore.counts.delete === countWrites(plan.restore) ? 'Delete' : 'Delete and restore';
    },
    command: ({ prune, force, ...values }) => {
      if (undo) return shell('quiltd', 'undo', String(undo), ...flags({ cluster, force: Boolean(force) }));
      const given = { namespace, cluster, at: options.at, from, ...values, prune: Boolean(prune) && !values.into };
      return shell('quiltd', 'restore', ...flags(given));
    },
    confirm: options.clone ? 'Clone' : 'Restore',
    run: async (values, plan, progress, signal) => {
      progress(notice('info', 'Writing the objects…'));
      if ('source' in plan) return createCopy(plan.source, values);

      const done = await execute(cluster, { ...plan.body, plan: plan.restore.id });
      if (done.waiting?.length) {
        progress(notice('info', `Waiting for the webhooks of ${plural(done.waiting.length, 'object')}…`));
        const rest = await writeWaiting(cluster, plan, signal);
        done.incomplete = [...new Set([...(done.incomplete ?? []), ...(rest.incomplete ?? [])])];
      }

      return describeResult(done);
    },
  };
  openDialog(action);
}

/** @param {Restore} done */
function describeResult(done) {
  const deleted = done.counts.delete;
  const restored = countWrites(done) - deleted + (done.waiting?.length ?? 0);
  const parts = Object.entries({ deleted, restored }).filter(([, number]) => number > 0);
  const result = capitalize(parts.map(([verb, number]) => `${verb} ${plural(number, 'object')}`).join(' and '));

  if (done.incomplete?.length) {
    return html`${notice('warn', `${result}, but not everything came back.`)}${drawIncomplete(done)}`;
  }
  return done.missed ? notice('warn', `${result}. The rest of the command cannot be undone.`) : result;
}

/** @param {Restore} restore */
function drawIncomplete({ incomplete = [] }) {
  return incomplete.map((loss) => notice('warn', loss));
}

/** @param {Options} options @returns {Field[]} */
function listFields({ cluster, undo, from, clone }) {
  if (undo) return [{ name: 'force', type: 'checkbox', label: 'Go on in spite of conflicts with later changes' }];
  const into = { name: 'into', label: 'Name of the new cluster', required: true };
  const ttl = { name: 'ttl', label: 'Delete after', pattern: DURATION_PATTERN, hint: 'Such as 2h. Empty to keep it.' };
  const namespace = { name: 'namespace', label: 'Namespace', hint: 'Empty for the whole cluster.' };
  const point = { name: 'at', label: 'Point in time', required: true, placeholder: '10m' };
  /** @type {Field} */
  const pruning = { name: 'prune', type: 'checkbox', label: 'Delete objects created since' };

  if (clone) return [into, ttl];
  if (from && !findCluster(cluster)) return [namespace, { ...into, hint: 'The original no longer exists.' }];
  if (from) return [namespace, { ...into, required: false, hint: 'Empty to restore in the original.' }, pruning];
  return [{ ...point, hint: 'A duration ago, a time in RFC 3339, or a revision.' }, pruning];
}

/**
 * Parses an exported cluster, and keeps the digits of integers that a JavaScript number cannot hold.
 * @param {string} text @returns {Export}
 */
function parseExport(text) {
  const { rawJSON } = /** @type {{rawJSON?: (text: string) => object}} */ (JSON);
  /** @param {string} key @param {unknown} value @param {{source: string}} [context] */
  const keepDigits = (key, value, context) => {
    if (!Number.isInteger(value) || Number.isSafeInteger(value)) return value;
    if (rawJSON && context) return rawJSON(context.source);
    throw new Error(`This browser would round the number in a field "${key}". Use the command instead.`);
  };
  return JSON.parse(text, keepDigits);
}

/** @param {Options} options @param {Values} values @param {AbortSignal} signal @returns {Promise<Plan>} */
async function makePlan({ cluster, undo, from, clone, selection }, values, signal) {
  const namespace = values.namespace || selection?.namespace || undefined;
  const backup = from && withQuery('/api/admin/backups/export', { name: from, cluster, namespace });
  const path = clone ? clusterPath('/quilt/export', cluster) : backup;
  const source = path ? parseExport(await request(path, { signal, timeoutMs: TIMEOUT_MS, asText: true })) : undefined;
  if (source && (clone || values.into)) return { source };

  const { at, force, prune } = values;
  const body = undo
    ? { undo, force: Boolean(force) }
    : { namespace, at, objects: source?.items, prune: Boolean(prune) };
  const restore = await execute(cluster, { ...body, dry_run: true }, signal);

  if (!restore.waiting?.length) return { body, restore };
  const deferring = { ...body, defer: true };
  return { body: deferring, restore: await execute(cluster, { ...deferring, dry_run: true }, signal) };
}

/**
 * Writes the objects that a restore has skipped, once their webhooks answer.
 * @param {string} cluster @param {Exclude<Plan, {source: Export}>} first @param {AbortSignal} signal
 */
async function writeWaiting(cluster, first, signal) {
  const { waiting: only = [], source_revision: revision } = first.restore;
  const body = { ...first.body, at: first.body.at && String(revision), only, defer: false, force: false };

  const deadline = Date.now() + TIMEOUT_MS;
  let restore;
  do {
    await sleep(POLL_MS, signal);
    restore = await execute(cluster, { ...body, dry_run: true }, signal);
  } while (restore.waiting?.length && Date.now() < deadline);

  const refusals = listRefusals({ body, restore });
  if (refusals.length > 0) throw new Error(`All is restored but ${only.join(', ')}. ${refusals[0]}`);
  return execute(cluster, { ...body, plan: restore.id });
}

/** Sends a restore and waits for its end. @param {string} cluster @param {object} body @param {AbortSignal} [signal] */
async function execute(cluster, body, signal = new AbortController().signal) {
  const path = clusterPath('/quilt/restore', cluster);
  /** @type {Restore} */
  const first = await request(path, { method: 'POST', body, signal, timeoutMs: TIMEOUT_MS });

  let latest = first;
  while (latest.state === 'running') {
    await sleep(POLL_MS, signal);
    latest = await request(withQuery(path, { plan: first.id }));
  }

  return { ...first, counts: latest.counts, incomplete: latest.incomplete };
}

/** @param {Export} source @param {Values} values */
async function createCopy({ cluster, items }, { into, ttl, namespace }) {
  const tenant = cluster.tenant_id;
  const settings = Object.fromEntries(COPIED_SETTINGS.map((setting) => [setting, cluster[setting]]));
  const body = { ...settings, name: into, ttl_secs: parseDuration(ttl) };
  /** @type {{id: string}} */
  const { id } = await request('/api/clusters', { method: 'POST', body, tenant });

  try {
    const { changes } = await execute(id, { objects: items, namespace: namespace || undefined });
    const noted = changes.filter(({ notes }) => notes.length > 0);
    const result = `Created cluster ${into}`;
    return noted.length > 0 ? html`${notice('ok', result)}${drawChanges(noted)}` : result;
  } catch (error) {
    const rest = await request(`/api/clusters/${id}?now=true`, { method: 'DELETE', tenant }).then(
      () => 'was not created',
      () => 'may be left incomplete: delete it',
    );
    throw new Error(`Cluster ${into} ${rest}. ${capitalize(toError(error).message)}`);
  }
}

/** @param {Export} source */
function drawSource({ items, notes }) {
  const kinds = [...Map.groupBy(items, ({ kind }) => kind)];
  return html`<p>The new cluster gets ${plural(items.length, 'object')}, and the settings of the original. Nodes, keys
      and the contents of volumes are not copied.</p>
    <ul class="labels" aria-label="Plan">
      ${kinds.map(([kind, { length }]) => html`<li>${count(length)} ${kind}</li>`)}
    </ul>
    ${notes.map((note) => notice('warn', capitalize(note)))}`;
}

/** @param {Restore} restore */
function drawPlan(restore) {
  const { counts, changes, notes, errors, conflicts = [], command } = restore;
  const parts = Object.keys(TONES).flatMap((action) => (counts[action] ? `${count(counts[action])} to ${action}` : []));
  return html`${command ? html`<p>${command.program || 'A command'} by <strong>${command.user}</strong></p>` : nothing}
    ${[...conflicts, ...errors].slice(0, SHOWN_CHANGES_MAX).map((error) => notice('bad', error))}
    ${drawIncomplete(restore)}
    <p><strong>${countWrites(restore) > 0 ? `Plan: ${parts.join(', ')}.` : 'Nothing to restore.'}</strong>
      <span class="muted">${counts.unchanged > 0 ? `${count(counts.unchanged)} unchanged.` : nothing}</span></p>
    ${changes.length > 0 ? drawChanges(changes) : nothing}
    ${notes.map((note) => notice('info', capitalize(note)))}`;
}

/** @param {Change[]} changes */
function drawChanges(changes) {
  // Deletions come first, so that they are shown even if a long plan is cut off.
  const sorted = changes.toSorted((a, b) => Number(b.action === 'delete') - Number(a.action === 'delete'));
  const rest = sorted.splice(SHOWN_CHANGES_MAX).length;
  /** @param {Change} change */
  const draw = ({ action, kind, namespace, name, fields, notes }) => html`<li>
    ${badge(TONES[action], action)}
    <div>${kind} <strong>${name}</strong> <span class="muted">${namespace && `in ${namespace}`}</span>
      ${fieldList(fields)}${notes.map((note) => html`<p class=${action === 'delete' ? '' : 'muted small'}>${note}</p>`)}</div>
  </li>`;
  return html`<ul class="restore-plan" aria-label="Plan" tabindex="0">${sorted.map(draw)}</ul>
    ${rest > 0 ? html`<p class="muted">And ${plural(rest, 'more object')}.</p>` : nothing}`;
}
