// The page Nodes: each node's capacity with the requests of its Pods drawn into it, and actions to cordon and drain it.

import { request } from '../lib/client.js';
import { can, resourcePath, useList } from '../lib/data.js';
import { openDialog } from '../lib/dialog.js';
import { count, plural, shell } from '../lib/format.js';
import { findCondition, hasEnded, judgeNode, judgePod } from '../lib/health.js';
import { NODES, PODS } from '../lib/kinds.js';
import * as objects from '../lib/kubernetes.js';
import { badge, button, card, emptyState, facts, loaded, meter, notice, pageHeader, stat } from '../lib/parts.js';
import { parseQuantity, sumRequests } from '../lib/quantity.js';
import { go, href, route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { RESOURCES, usageColumns, usageFacts, useUsage } from '../lib/usage.js';
import { html, memo, nothing, style, use } from '../lib/view.js';
import { eventCard } from './workloads/events.js';
import { healthBadge, nodeLink, podMarks } from './workloads/parts.js';

/**
 * @import { KubeObject, Loaded } from '../lib/data.js'
 * @import { Condition, Pod, Quantities } from '../lib/kubernetes.js'
 * @import { Column } from '../lib/table.js'
 * @typedef {KubeObject & {spec?: {unschedulable?: boolean, podCIDR?: string, taints?: {key: string, effect: string}[]},
 *   status?: {allocatable?: Quantities, conditions?: Condition[], addresses?: {address: string}[],
 *   nodeInfo?: {kubeletVersion?: string}}}} Node
 * @typedef {{requested: number, capacity: number}} Load A capacity of 0 means that the node reports none, and so has no
 * limit.
 * @typedef {{name: string, node: Node, pods: Pod[], loads: Load[], metrics?: import('../lib/quantity.js').Metrics}} Row
 *   `loads` are in the order of `RESOURCES`.
 */

const DRAINING = { key: 'quilt.sh/draining', effect: 'NoSchedule' };
const PICTURES_MAX = 24;
const SEGMENTS_MAX = 110;
/** The number of namespaces with a colour of their own. All further namespaces share one more colour. */
const COLOURS = 4;

/** @param {number[]} numbers */
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {Node} node */
const isDraining = ({ spec }) => spec?.unschedulable && spec.taints?.some(({ key }) => key === DRAINING.key);

/** Whether a drain evicts a Pod. Pods of DaemonSets and static Pods stay on a drained node. @param {Pod} pod */
const mustLeave = ({ metadata }) => !metadata.ownerReferences?.some(({ kind }) => ['DaemonSet', 'Node'].includes(kind));

/** Whether the user may list all Pods. Without this right, a node would seem to be empty. */
const seesPods = () => can('list', PODS) !== false;

export function render() {
  const { name } = route.params;
  /** @type {[Loaded<Node[]>, Loaded<Pod[]>]} */
  const [nodes, pods] = [useList(NODES), useList(PODS)];
  const known = seesPods() ? pods.value : [];
  const usage = useUsage(NODES);
  const rows = memo(
    'nodes',
    [nodes.value, known, usage],
    () => nodes.value && known && joinPods(nodes.value, known, usage),
  );
  const state = { value: rows, error: nodes.error ?? pods.error };

  if (!name) {
    return html`${pageHeader('Nodes', 'What each node offers, and what its Pods take', filterBox('Filter nodes'))}
      ${loaded(state, (rows) => drawAll(rows, known ?? []))}`;
  }

  const row = rows?.find((row) => row.name === name);
  const links = [objects.pageButton('objects', NODES, { name }), objects.pageButton('history', NODES, { name })];
  return html`${objects.breadcrumbs('Nodes', href('nodes'), name)}
    ${pageHeader(name, row && drawState(row), row && [drawActions(row), links])}
    ${loaded(state, () => (row ? drawNode(row) : emptyState('No such node', 'It may have been deleted.')))}`;
}

/** @param {Node[]} nodes @param {Pod[]} all @param {import('../lib/usage.js').Usage} [usage] @returns {Row[]} */
function joinPods(nodes, all, usage) {
  const byNode = Map.groupBy(all, (pod) => !hasEnded(pod) && pod.spec.nodeName);
  const rows = nodes.map((node) => {
    const pods = byNode.get(node.metadata.name) ?? [];
    const loads = RESOURCES.map(({ key }) => ({
      requested: sum(pods.map((pod) => sumRequests(pod, key))),
      capacity: parseQuantity(node.status?.allocatable?.[key]),
    }));
    return { name: node.metadata.name, node, pods, loads, metrics: usage?.(node) };
  });
  const { compare } = new Intl.Collator('en', { numeric: true });
  return rows.sort((a, b) => compare(a.name, b.name));
}

/** @param {Load} load @param {number} index */
function describeLoad({ requested, capacity }, index) {
  const { format } = RESOURCES[index];
  if (!seesPods()) return capacity ? format(capacity) : 'no limit';
  return capacity ? `${format(requested)} of ${format(capacity)}` : `${format(requested)}, no limit`;
}

/** @param {Row} row */
function drawState({ node, pods }) {
  const isEmpty = seesPods() && !pods.some(mustLeave);
  const drain = isDraining(node) && badge(isEmpty ? 'idle' : 'warn', isEmpty ? 'Drained' : 'Draining');
  const closed = node.spec?.unschedulable ? drain || badge('warn', 'Cordoned') : undefined;
  const { tone, text } = judgeNode(node);
  return tone === 'ok' ? (closed ?? badge(tone, text)) : html`${badge(tone, text)} ${closed}`;
}

/** @param {Row[]} all @param {Pod[]} pods */
function drawAll(all, pods) {
  if (all.length === 0) {
    const hint = html`A host joins with a token from <a href=${href('clusters')}>Clusters</a>. Until then Pods wait.`;
    return card('', emptyState('No nodes yet', hint, 'nodes'));
  }

  const rows = filtered(
    all,
    ({ name, node }) => `${name} ${Object.values(node.metadata.labels ?? {}).join(' ')}`,
    ({ node }) => node.metadata.labels,
  );

  /** @type {Column<Row>[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => nodeLink(name), sort: ({ name }) => name },
    { title: 'State', cell: drawState, sort: ({ node }) => ['bad', 'warn', 'ok'].indexOf(judgeNode(node).tone) },
    { title: 'Pods', cell: ({ pods }) => (seesPods() ? count(pods.length) : '–'), sort: ({ pods }) => pods.length },
    ...RESOURCES.map(({ title }, index) => ({
      title,
      cell: (/** @type {Row} */ { loads }) => describeLoad(loads[index], index),
      sort: (/** @type {Row} */ { loads }) => loads[index].requested,
      wide: true,
    })),
    ...usageColumns((/** @type {Row} */ { metrics }) => [metrics]),
    { title: '', cell: drawActions, width: '11rem', wide: true },
  ];
  const list = table({ label: 'Nodes', rows, key: ({ name }) => name, columns, sortBy: 'Name' });

  if (!seesPods()) return [notice('info', 'You may not list the Pods of all namespaces, so none are shown.'), list];
  const shown = rows.slice(0, PICTURES_MAX);
  const namespaces = listNamespaces(shown);
  const rest = rows.length - shown.length;
  return html`${drawTotals(all, pods)}${shown.map(drawDrain)}${drawLegend(namespaces)}
    <div class="grid">
      ${shown.map((row) => card(nodeLink(row.name), drawCapacity(row, namespaces), drawState(row)))}
    </div>
    ${rest > 0 ? html`<p class="muted">The table has ${plural(rest, 'more node')}. Filter to draw them.</p>` : nothing}
    ${list}`;
}

/** @param {Row[]} rows @param {Pod[]} pods */
function drawTotals(rows, pods) {
  const ready = rows.filter(({ node }) => findCondition(node, 'Ready'));
  const open = ready.filter(({ node }) => !node.spec?.unschedulable).length;
  const faulty = ready.filter(({ node }) => judgeNode(node).tone !== 'ok').length;
  const note = faulty > 0 ? `${count(faulty)} of them with problems` : `${count(open)} open for new Pods`;
  const waiting = pods.filter((pod) => !pod.spec.nodeName && !hasEnded(pod)).length;
  const pending = html`<a href=${href('workloads', { namespace: '', q: 'pending' })}>${count(waiting)} pending</a>`;

  const totals = RESOURCES.map(({ title, format }, index) => {
    const loads = rows.map(({ loads }) => loads[index]);
    const requested = sum(loads.map((load) => load.requested));
    const capacity = sum(loads.map((load) => load.capacity || Infinity));
    return stat(`${title} requested`, format(requested), capacity < Infinity ? `of ${format(capacity)}` : 'no limit');
  });

  return html`<div class="stats">
    ${stat('Nodes ready', `${count(ready.length)} of ${count(rows.length)}`, note)}
    ${stat('Pods on nodes', count(sum(rows.map(({ pods }) => pods.length))), waiting > 0 ? pending : 'none pending')}
    ${totals}
  </div>`;
}

/** @param {Row[]} rows */
const listNamespaces = (rows) => [...new Set(rows.flatMap(({ pods }) => pods.map(namespaceOf)))].sort();

/** @param {Pod} pod */
const namespaceOf = (pod) => pod.metadata.namespace ?? '';

/** @param {number} index */
const colour = (index) => `var(--series-${Math.min(index, COLOURS) + 1})`;

/** @param {string[]} namespaces */
function drawLegend(namespaces) {
  const names = namespaces.length > COLOURS + 1 ? [...namespaces.slice(0, COLOURS), 'other namespaces'] : namespaces;
  const keys = names.map((name, index) => html`<span><i ${style({ background: colour(index) })}></i>${name}</span>`);
  return keys.length > 0 ? html`<p class="capacity-legend row muted small">Pods by namespace ${keys}</p>` : nothing;
}

/** @param {Row} row @param {string[]} namespaces */
function drawCapacity({ pods, loads }, namespaces) {
  const bars = RESOURCES.map(({ key, title, format }, index) => {
    const { requested, capacity } = loads[index];
    const width = (/** @type {number} */ amount) => `${(100 * amount) / Math.max(capacity, requested)}%`;
    const drawn = pods.filter((pod) => sumRequests(pod, key) > 0).slice(0, SEGMENTS_MAX);
    drawn.sort((a, b) => namespaceOf(a).localeCompare(namespaceOf(b)));
    const rest = requested - sum(drawn.map((pod) => sumRequests(pod, key)));

    /** @param {Pod} pod */
    const drawSegment = (pod) => html`<i title="${pod.metadata.name}: ${format(sumRequests(pod, key))}"
      ${style({ width: width(sumRequests(pod, key)), background: colour(namespaces.indexOf(namespaceOf(pod))) })}
      @click=${() => go(objects.objectHref('workloads', PODS, pod.metadata))}></i>`;
    const others = html`<i title="Other Pods" ${style({ width: width(rest), background: colour(COLOURS) })}></i>`;
    return html`<div>
      <p class="spread small"><span class="muted">${title}</span>${describeLoad(loads[index], index)}</p>
      <div class="capacity" aria-hidden="true">
        ${drawn.map(drawSegment)}${drawn.length < SEGMENTS_MAX ? nothing : others}
      </div>
    </div>`;
  });

  return html`${bars}
    <p class="spread small"><span class="muted">${plural(pods.length, 'Pod')}</span>${podMarks(pods)}</p>`;
}

/** Draws the progress of a drain, whoever has started it. @param {Row} row */
function drawDrain({ name, node, pods }) {
  if (!isDraining(node)) return nothing;

  const left = pods.filter(mustLeave);
  const seen = use(`drain ${node.metadata.uid}`, () => ({ most: 0 }));
  seen.most = Math.max(seen.most, left.length);
  const waiting = left.filter(({ metadata }) => !metadata.deletionTimestamp).length;

  const progress = html`<p><strong>Draining ${name}:</strong> ${plural(left.length, 'Pod')} left.
      ${waiting > 0 ? `${count(waiting)} must wait for a disruption budget or a replacement.` : nothing}</p>
    ${meter(1 - left.length / seen.most, `Drain of ${name}`)}`;
  const done = `${name} is empty${pods.length > 0 ? ', but for Pods that stay' : ''}. Uncordon it to use it again.`;
  return html`<div class="progress" aria-live="polite">
    ${left.length > 0 ? notice('info', progress) : notice('ok', done)}
  </div>`;
}

/** @param {Row} row */
function drawNode(row) {
  const { spec, status } = row.node;
  const problems = status?.conditions?.filter(({ type, status }) => (type === 'Ready') !== (status === 'True'));
  const details = facts([
    ...usageFacts([row.metrics]),
    ['Addresses', status?.addresses?.map(({ address }) => address).join(', ') || '–'],
    ['Pod network', spec?.podCIDR ?? '–'],
    ['Version', status?.nodeInfo?.kubeletVersion || '–'],
    ['Taints', spec?.taints?.map(({ key, effect }) => `${key}:${effect}`).join(', ') || '–'],
    ['Labels', objects.labelList(row.node)],
  ]);

  /** @type {Column<Pod>[]} */
  const columns = [
    {
      title: 'Name',
      cell: (pod) => objects.objectLink('workloads', PODS, pod.metadata),
      sort: (pod) => pod.metadata.name,
    },
    { title: 'Namespace', cell: namespaceOf, sort: namespaceOf, wide: true },
    { title: 'Health', cell: (pod) => healthBadge(judgePod(pod)), sort: (pod) => judgePod(pod).text },
    ...RESOURCES.map(({ key, title, format }) => {
      const sort = (/** @type {Pod} */ pod) => sumRequests(pod, key);
      return { title, sort, cell: (/** @type {Pod} */ pod) => format(sort(pod)), numeric: true };
    }),
  ];

  const [namespaces, empty] = [listNamespaces([row]), emptyState('No Pods on this node')];
  const pods = table({ label: 'Pods', rows: row.pods, key: (pod) => pod.metadata.uid, columns, empty, sortBy: 'Name' });
  const capacity = card('Capacity', [drawCapacity(row, namespaces), drawLegend(namespaces)]);
  const withPods = html`${drawDrain(row)}
    <div class="split">${capacity}${card('Details', details)}</div>${card('Pods', pods)}`;
  return html`${problems?.map(({ type, status, message }) => notice('warn', `${type} is ${status}. ${message ?? ''}`))}
    ${seesPods() ? withPods : card('Details', details)}
    ${eventCard(NODES, row.node)}`;
}

/** @param {Row} row */
function drawActions(row) {
  if (!can('patch', NODES)) return nothing;
  const { name, node } = row;
  const verb = node.spec?.unschedulable ? 'Uncordon' : 'Cordon';
  return html`${button(verb, () => askToCordon(name, verb), { label: `${verb} ${name}` })}
    ${button('Drain', () => askToDrain(row), { label: `Drain ${name}`, disabled: isDraining(node) })}`;
}

/** @param {string} name @param {'Cordon' | 'Uncordon'} verb */
function askToCordon(name, verb) {
  const unschedulable = verb === 'Cordon';
  openDialog({
    title: `${verb} ${name}`,
    intro: unschedulable
      ? 'It gets no new Pods, and keeps those that it has.'
      : 'It gets new Pods again. A drain ends.',
    command: () => shell('kubectl', verb.toLowerCase(), name),
    confirm: verb,
    run: () => objects.patch(NODES, { name }, { spec: { unschedulable } }).then(() => `${verb}ed ${name}`),
  });
}

/** @param {Row} row */
function askToDrain({ name, pods }) {
  const leaving = pods.filter(mustLeave);
  const unowned = leaving.filter(({ metadata }) => !metadata.ownerReferences?.length).map((pod) => pod.metadata.name);
  const warning = notice('warn', `Nothing replaces Pods without an owner: ${unowned.join(', ')}.`);
  const evicted = leaving.length > 0 ? plural(leaving.length, 'Pod') : 'any Pods';

  openDialog({
    title: `Drain ${name}`,
    intro: html`<p>This cordons the node and evicts ${evicted}, as fast as disruption budgets allow.
        Pods of DaemonSets stay. The drain goes on if you close this page.</p>
      ${unowned.length > 0 ? warning : nothing}`,
    command: () => shell('quiltd', 'node', 'drain', name, '--cluster', route.cluster, '--wait'),
    confirm: 'Drain',
    danger: true,
    run: async () => {
      /** @type {Node} */
      const { metadata, spec } = await request(resourcePath(NODES, '', name));
      const taints = [...(spec?.taints ?? []).filter(({ key }) => key !== DRAINING.key), DRAINING];
      const { resourceVersion } = metadata;
      await objects.patch(NODES, { name }, { metadata: { resourceVersion }, spec: { unschedulable: true, taints } });
      return `Started to drain ${name}`;
    },
  });
}
