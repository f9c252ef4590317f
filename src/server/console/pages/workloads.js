// Workloads: all that runs Pods, with its health.

import { hasStatus } from '../lib/client.js';
import { useList } from '../lib/data.js';
import { count } from '../lib/format.js';
import { judgeBranch } from '../lib/health.js';
import { findKind, WORKLOAD_KINDS } from '../lib/kinds.js';
import { createdColumn } from '../lib/kubernetes.js';
import { linkOwners } from '../lib/owners.js';
import { card, command, emptyState, loaded, pageHeader, tabs } from '../lib/parts.js';
import { hrefWith, route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { html, memo, nothing } from '../lib/view.js';
import { drawWorkload } from './workloads/detail.js';
import { branchLink, describeReady, healthBadge, podMarks } from './workloads/parts.js';

/**
 * @import { Branch } from '../lib/owners.js'
 * @typedef {Branch & {health: import('../lib/health.js').Health}} Row
 */

/** @type {[title: string, parameter: string, selects: (row: Row) => boolean][]} */
const VIEWS = [
  ['All', '', ({ owner }) => !owner],
  ['Need attention', 'problems', ({ owner, health }) => !owner && ['bad', 'warn'].includes(health.tone)],
  ['Pods', 'pods', ({ kind }) => kind === 'Pod'],
];
/** @type {import('../lib/table.js').Column<Row>[]} */
const COLUMNS = [
  { title: 'Name', cell: branchLink, sort: ({ object }) => object.metadata.name },
  { title: 'Namespace', cell: namespaceOf, sort: namespaceOf, width: '14%', wide: true },
  { title: 'Kind', cell: ({ kind }) => kind, sort: ({ kind }) => kind, width: '8rem', wide: true },
  { title: 'Health', cell: ({ health }) => healthBadge(health), sort: ({ health }) => health.text, width: '10.5rem' },
  { title: 'Ready', cell: describeReady, width: '5rem', wide: true },
  { title: 'Pods', cell: ({ pods }) => podMarks(pods, 6), sort: ({ pods }) => pods.length, width: '10rem', wide: true },
  createdColumn(({ object }) => object),
];

/** @param {Row} row */
function namespaceOf({ object }) {
  return object.metadata.namespace ?? '';
}

export function render() {
  const { resource, name, ns: namespace = route.namespace || 'default' } = route.params;
  const kind = findKind(WORKLOAD_KINDS, resource);
  if (kind && name) return drawWorkload(kind, { name, namespace }, useBranches(namespace, kind));
  const branches = useBranches(route.namespace);
  const refused = html`<p class="muted small">Kinds that you may not list: ${branches.refused.join(', ')}.</p>`;
  return html`${pageHeader('Workloads', 'What runs in this cluster, and how well', filterBox('Filter workloads'))}
    ${loaded(branches, (all) => [drawList(all), branches.refused.length > 0 ? refused : nothing])}`;
}

/** The objects of the kinds that the user may list. @param {string} namespace @param {object} [neededKind] */
function useBranches(namespace, neededKind) {
  /** @type {import('../lib/data.js').Loaded<Branch['object'][]>[]} */
  const lists = WORKLOAD_KINDS.map((kind) => useList(kind, { namespace }));
  const refused = WORKLOAD_KINDS.filter((kind, index) => kind !== neededKind && hasStatus(lists[index].error, 403));
  const needed = lists.filter(
    (_, index) => refused.length === lists.length || !refused.includes(WORKLOAD_KINDS[index]),
  );
  const values = lists.map(({ value }) => value);
  const link = () => linkOwners(WORKLOAD_KINDS.map(({ kind }, index) => [kind, values[index] ?? []]));
  return {
    value: needed.every(({ value }) => value) ? memo('branches', values, link) : undefined,
    error: needed.findLast(({ error }) => error)?.error,
    refused: refused.map(({ kind }) => kind),
  };
}

/** @param {Branch[]} branches */
function drawList(branches) {
  if (branches.length === 0) {
    const hint = html`They appear here as soon as they are created.${command('kubectl apply -f FILE')}`;
    return card('', emptyState('No workloads yet', hint, 'workloads'));
  }
  const views = memo('views', [branches], () => {
    const rows = branches.map((branch) => ({ ...branch, health: judgeBranch(branch) }));
    return VIEWS.map(([title, show, selects]) => ({ title, show, rows: rows.filter(selects) }));
  });
  const current = views.find(({ show }) => show === route.params.show) ?? views[0];
  /** @type {Parameters<typeof tabs>[1]} */
  const links = views.map(({ title, show, rows }) => [
    html`${title} <span class="tally">${count(rows.length)}</span>`,
    hrefWith({ show }),
    show === current.show,
  ]);
  const list = table({
    label: 'Workloads',
    rows: filtered(
      current.rows,
      (row) => `${row.object.metadata.name} ${namespaceOf(row)} ${row.kind} ${row.health.text}`,
    ),
    key: ({ object }) => object.metadata.uid,
    columns: COLUMNS,
    empty: current.show === 'pods' ? emptyState('No Pods') : emptyState('Nothing needs attention', nothing, 'check'),
    sortBy: 'Name',
  });
  return [tabs('Selection', links), list];
}
