// The page Workloads: all objects that run Pods, with their health.

import { count } from '../lib/format.js';
import { judgeBranch, needsAttention } from '../lib/health.js';
import { findKind, PODS, WORKLOAD_KINDS } from '../lib/kinds.js';
import { createdColumn } from '../lib/kubernetes.js';
import { askForNamespace } from '../lib/namespaces.js';
import { listImages, templateOf } from '../lib/owners.js';
import { card, command, emptyState, loaded, pageHeader, tabs } from '../lib/parts.js';
import { hrefWith, route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { usageColumns, useUsage } from '../lib/usage.js';
import { html, memo, nothing } from '../lib/view.js';
import { useBranches } from './workloads/branches.js';
import { drawWorkload } from './workloads/detail.js';
import { branchLink, describeReady, healthBadge } from './workloads/parts.js';

/**
 * @import { Branch } from '../lib/owners.js'
 * @typedef {Branch & {health: import('../lib/health.js').Health}} Row
 */

/** @type {[title: string, parameter: string, selects: (row: Row) => boolean][]} */
const VIEWS = [
  ['All', '', ({ owner }) => !owner],
  ['Need attention', 'problems', ({ owner, health }) => !owner && needsAttention(health)],
  ['Pods', 'pods', ({ kind }) => kind === 'Pod'],
];
/** @type {import('../lib/table.js').Column<Row>[]} */
const COLUMNS = [
  { title: 'Name', cell: branchLink, sort: ({ object }) => object.metadata.name, width: 'min(13.5rem, 44vw)' },
  { title: 'Namespace', cell: namespaceOf, sort: namespaceOf, width: '7rem', wide: true },
  { title: 'Kind', cell: ({ kind }) => kind, sort: ({ kind }) => kind, width: '7rem', wide: true },
  { title: 'Health', cell: ({ health }) => healthBadge(health), sort: ({ health }) => health.text, width: '10.5rem' },
  { title: 'Ready', cell: describeReady, width: '4.75rem', wide: true },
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
  const filter = filterBox('Filter workloads', 'Name, image, label=value');
  const note = branches.refusal ? html`<p class="muted small">${branches.refusal}</p>` : nothing;
  return html`${pageHeader('Workloads', 'What runs in this cluster, and how well', filter)}
    ${askForNamespace(branches.error) ?? loaded(branches, (all) => [drawList(all), note])}`;
}

/** @param {Branch[]} branches */
function drawList(branches) {
  if (branches.length === 0) {
    const hint = html`They appear here as soon as they are created.${command('kubectl apply -f FILE')}`;
    return card('', emptyState('No workloads yet', hint, 'workloads'));
  }

  const usage = useUsage(PODS, route.namespace);
  // New usage figures also create new rows, because a table sorts again only when its rows are new.
  const views = memo('views', [branches, usage], () => {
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
      (row) => `${row.object.metadata.name} ${namespaceOf(row)} ${row.kind} ${row.health.text} ${listImages(row)}`,
      (row) => ({ ...templateOf(row).metadata?.labels, ...row.object.metadata.labels }),
    ),
    key: ({ object }) => object.metadata.uid,
    columns: usage
      ? COLUMNS.toSpliced(-1, 0, ...usageColumns((/** @type {Row} */ { pods }) => pods.map(usage)))
      : COLUMNS,
    empty: current.show === 'pods' ? emptyState('No Pods') : emptyState('Nothing needs attention', nothing, 'check'),
    sortBy: 'Name',
  });

  return [tabs('Selection', links), list];
}
