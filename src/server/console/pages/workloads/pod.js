// The details of a Pod: its containers, and why the scheduler has found no node for it.

import { can, clusterPath, useGet } from '../../lib/data.js';
import { capitalize } from '../../lib/format.js';
import { describeExit, judgeContainer, listStatuses } from '../../lib/health.js';
import { NODES, PODS } from '../../lib/kinds.js';
import { may } from '../../lib/kubernetes.js';
import { card, emptyState, loaded, picker } from '../../lib/parts.js';
import { route, setParams, withQuery } from '../../lib/router.js';
import { table } from '../../lib/table.js';
import { usageColumns } from '../../lib/usage.js';
import { html, nothing, use } from '../../lib/view.js';
import { healthBadge, nodeLink } from './parts.js';

/**
 * @import { Container, ContainerStatus, Pod } from '../../lib/kubernetes.js'
 * @import { Column } from '../../lib/table.js'
 * @import { View } from '../../lib/view.js'
 * @typedef {{pod: Pod, container: string, status?: ContainerStatus}} Target
 * @typedef {{controls?: View, body: View}} Panel
 */

export const DEFAULT_CONTAINER = 'kubectl.kubernetes.io/default-container';
const REJECTIONS_EVERY_MS = 3000;

/** @param {Pod} pod */
function listContainers(pod) {
  const all = [...pod.spec.containers, ...(pod.spec.initContainers ?? [])];
  return all.map((spec) => ({ ...spec, status: listStatuses(pod).find(({ name }) => name === spec.name) }));
}

/** @param {Pod} pod @param {import('../../lib/quantity.js').Metrics} [metrics] */
export function drawContainers(pod, metrics) {
  const metricsOf = (/** @type {Container} */ { name }) => [metrics?.containers?.find((one) => one.name === name)];
  /** @type {Column<Container & {status?: ContainerStatus}>[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => name },
    { title: 'State', cell: ({ status }) => healthBadge(judgeContainer(status)) },
    { title: 'Image', cell: ({ image }) => image, wide: true },
    { title: 'CPU request', cell: ({ resources }) => resources?.requests?.cpu ?? '–', wide: true },
    { title: 'Memory request', cell: ({ resources }) => resources?.requests?.memory ?? '–', wide: true },
    ...(metrics ? usageColumns(metricsOf) : []),
    {
      title: 'Last exit',
      cell: ({ status }) => (status?.lastState?.terminated ? describeExit(status.lastState.terminated) : '–'),
      wide: true,
    },
    { title: 'Restarts', cell: ({ status }) => status?.restartCount ?? 0, numeric: true },
  ];

  return card(
    'Containers',
    table({ label: 'Containers', rows: listContainers(pod), key: ({ name }) => name, columns }),
  );
}

/** Draws the scheduler's reason for rejecting each node. @param {Pod} pod */
export function drawRejections({ metadata }) {
  if (!can('list', NODES) || !may('get', PODS, metadata)) return nothing;

  const path = withQuery(clusterPath('/quilt/scheduling'), { namespace: metadata.namespace, pod: metadata.name });
  /** @type {Column<string[]>[]} */
  const columns = [
    { title: 'Node', cell: ([node]) => nodeLink(node), sort: ([node]) => node, width: '30%' },
    {
      title: 'Reason',
      cell: ([, reason]) => capitalize(reason.replace(/^node\(s\) (were )?/, '')),
      sort: (row) => row[1],
    },
  ];

  const empty = emptyState('No node to ask', 'The Pod starts when a node that fits has joined.', 'nodes');
  /** @param {{nodes: Record<string, string>}} answer */
  const draw = ({ nodes }) =>
    table({ label: 'Reasons of nodes', rows: Object.entries(nodes), key: String, columns, empty });
  return card(`Why no node takes ${metadata.name}`, loaded(useGet(path, { everyMs: REJECTIONS_EVERY_MS }), draw));
}

/**
 * Lets the user choose a container of the branch, and draws a panel for it.
 * @param {import('../../lib/owners.js').Branch} branch @param {(target: Target) => Panel} draw
 */
export function withContainer({ kind, object, pods }, draw) {
  // Remember the chosen Pod, so that the choice stays while other Pods come and go.
  const last = use(`chosen Pod ${object.metadata.uid}`, () => ({ name: '' }));
  const find = (name = '') => pods.find(({ metadata }) => metadata.name === name);
  const running = pods.find(({ metadata, status }) => status?.phase === 'Running' && !metadata.deletionTimestamp);
  const pod = find(route.params.pod) ?? find(last.name) ?? running ?? pods.at(-1);
  if (!pod) return card('', emptyState('No Pods', `This ${kind} has none at the moment.`));
  last.name = pod.metadata.name;

  const containers = listContainers(pod);
  const wanted = route.params.container ?? pod.metadata.annotations?.[DEFAULT_CONTAINER];
  const { name: container, status } = containers.find(({ name }) => name === wanted) ?? containers[0];

  /** @param {string} parameter @param {string} value @param {{name: string}[]} all */
  const choose = (parameter, value, all) => {
    const choices = all.map(({ name }) => [name, name]);
    return picker(capitalize(parameter), value, choices, (name) => setParams({ [parameter]: name }));
  };

  const { controls, body } = draw({ pod, container, status });
  const named = pods.map(({ metadata }) => metadata);
  return html`<div class="spread">
      <div class="row">
        ${kind === 'Pod' ? nothing : choose('pod', last.name, named)}${choose('container', container, containers)}
      </div>
      <div class="row">${controls}</div>
    </div>
    ${body}`;
}
