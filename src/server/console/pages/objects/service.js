// The details of a Service: its endpoints, the Pods that it selects, and the Ingresses that lead to it.

import { can, useList } from '../../lib/data.js';
import { selectLabels } from '../../lib/filter.js';
import { judgePod } from '../../lib/health.js';
import { ENDPOINT_SLICES, INGRESSES, PODS } from '../../lib/kinds.js';
import { objectLink } from '../../lib/kubernetes.js';
import { badge, card, facts, loaded, notice } from '../../lib/parts.js';
import { table } from '../../lib/table.js';
import { judgeService, listAddresses, listServiceNames } from '../../lib/traffic.js';
import { html, memo } from '../../lib/view.js';
import { healthBadge } from '../workloads/parts.js';
import { healthNotice, linkList } from './parts.js';

/**
 * @import { KubeObject, Loaded } from '../../lib/data.js'
 * @import { Pod } from '../../lib/kubernetes.js'
 * @import { Column } from '../../lib/table.js'
 * @import { Ingress, Port, Service, Slice } from '../../lib/traffic.js'
 * @typedef {{key: string, address: string, ports: string, isReady: boolean, target?: string}} Endpoint
 */

/** @type {Column<Endpoint>[]} */
const ENDPOINT_COLUMNS = [
  { title: 'Address', cell: ({ address }) => address, sort: ({ address }) => address },
  { title: 'Ports', cell: ({ ports }) => ports || '–' },
  { title: 'Target', cell: ({ target }) => target ?? '–', wide: true },
  { title: 'State', cell: ({ isReady }) => (isReady ? badge('ok', 'Ready') : badge('warn', 'Not ready')) },
];
/** @type {Column<Pod>[]} */
const POD_COLUMNS = [
  { title: 'Name', cell: (pod) => objectLink('workloads', PODS, pod.metadata), sort: (pod) => pod.metadata.name },
  { title: 'Node', cell: ({ spec }) => spec.nodeName ?? '–', wide: true },
  { title: 'Health', cell: (pod) => healthBadge(judgePod(pod)), sort: (pod) => judgePod(pod).text },
];

/** @param {Port} port */
const describePort = ({ port, protocol, targetPort, nodePort }) =>
  `${port}/${protocol} → ${targetPort}${nodePort ? ` (node port ${nodePort})` : ''}`;

/** @param {Slice} slice @returns {Endpoint[]} */
function listEndpoints({ metadata, ports, endpoints }) {
  return (endpoints ?? []).map(({ addresses, conditions, targetRef }, index) => ({
    key: `${metadata.name} ${index}`,
    address: addresses[0],
    ports: (ports ?? []).map(({ port }) => port).join(', '),
    isReady: conditions?.ready !== false,
    target: targetRef?.name,
  }));
}

/** @param {import('../../lib/kubernetes.js').Named} service @returns {Parameters<typeof facts>[0]} */
function ingressFacts({ name, namespace }) {
  /** @type {Ingress[] | undefined} */
  const all = can('list', INGRESSES, namespace) ? useList(INGRESSES, { namespace }).value : undefined;
  const names = all?.filter((ingress) => listServiceNames(ingress).includes(name)).map(({ metadata }) => metadata.name);
  return names ? [['Ingresses', linkList('objects', INGRESSES, namespace, names)]] : [];
}

/** @param {Service} service */
export function drawService(service) {
  const { metadata, spec = {} } = service;
  const { name, namespace } = metadata;
  const labelSelector = selectLabels(spec.selector);
  const details = facts([
    ['Type', spec.type],
    ['Addresses', [spec.externalName ?? spec.clusterIP, ...listAddresses(service)].join(', ')],
    ['Ports', spec.ports?.map(describePort).join(', ') || '–'],
    ['Selector', labelSelector || '–'],
    ...ingressFacts(metadata),
  ]);
  if (spec.type === 'ExternalName') return card('Details', details);

  /** @type {Loaded<Slice[]>} */
  const slices = useList(ENDPOINT_SLICES, { namespace, labelSelector: `kubernetes.io/service-name=${name}` });
  /** @type {Loaded<Pod[]> | undefined} */
  const pods = labelSelector ? useList(PODS, { namespace, labelSelector }) : undefined;
  const endpoints = memo('endpoints', [slices.value], () => slices.value?.flatMap(listEndpoints));

  /** The reasons why connections can fail. The first reason that holds is shown. @type {[unknown, string][]} */
  const faults = [
    [pods?.value?.length === 0, `The selector ${labelSelector} matches no Pod in the namespace ${namespace}.`],
    [endpoints?.every(({ isReady }) => !isReady), 'No endpoint is ready.'],
    [spec.ports?.length && endpoints?.every(({ ports }) => !ports), 'No endpoint has the target port.'],
  ];
  const fault = faults.find(([holds]) => holds)?.[1];

  const empty = html`<p class="muted">There are none.</p>`;
  const drawEndpoints = () =>
    table({ label: 'Endpoints', rows: endpoints ?? [], key: ({ key }) => key, columns: ENDPOINT_COLUMNS, empty });
  const drawPods = (/** @type {Pod[]} */ rows) =>
    table({ label: 'Pods', rows, key: (pod) => pod.metadata.uid, columns: POD_COLUMNS, empty, sortBy: 'Name' });
  // Without endpoints to judge, only a pending load balancer has a message.
  return html`${healthNotice(judgeService(service, {}))}
    ${fault && notice('warn', `${fault} Connections to this Service fail.`)}${card('Details', details)}
    <div class="split">
      ${card('Endpoints', loaded(slices, drawEndpoints))}${pods && card('Pods', loaded(pods, drawPods))}
    </div>`;
}
