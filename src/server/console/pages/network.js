// The page Network: the Ingresses and Services, and whether traffic can pass through them.

import { useList } from '../lib/data.js';
import { count } from '../lib/format.js';
import { listHosts } from '../lib/hosts.js';
import { INGRESSES, qualify, SERVICES } from '../lib/kinds.js';
import { askForNamespace } from '../lib/namespaces.js';
import { card, emptyState, loaded, pageHeader, tabs } from '../lib/parts.js';
import { Reader } from '../lib/reader.js';
import { hrefWith, route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { classOf, listAddresses, listServiceNames } from '../lib/traffic.js';
import { html, nothing } from '../lib/view.js';
import { useTraffic } from './network/data.js';
import { healthColumns, linkList, relatedKinds } from './objects/parts.js';

/**
 * @import { Ingress, Service } from '../lib/traffic.js'
 * @typedef {{object: Ingress & Service, health: import('../lib/health.js').Health}} Row
 * @typedef {import('../lib/table.js').Column<Row>} Column
 */

const RELATED = [
  'ingressclasses.networking.k8s.io',
  'networkpolicies.networking.k8s.io',
  'gateways.gateway.networking.k8s.io',
  'httproutes.gateway.networking.k8s.io',
  'ingressroutes.traefik.io',
];

/** @param {string} title @param {(object: Row['object']) => string | undefined} textOf @returns {Column} */
function textColumn(title, textOf) {
  return { title, cell: ({ object }) => textOf(object) || '–', sort: ({ object }) => textOf(object) ?? '', wide: true };
}

/** @type {Column[]} */
const INGRESS_COLUMNS = [
  textColumn('Hosts', (ingress) => listHosts(qualify(INGRESSES), ingress).join(', ') || '*'),
  {
    title: 'Services',
    cell: ({ object }) => linkList('objects', SERVICES, object.metadata.namespace, listServiceNames(object)),
    wide: true,
  },
  textColumn('Class', classOf),
  textColumn('Addresses', (ingress) => listAddresses(ingress).join(', ')),
];
/** @type {Column[]} */
const SERVICE_COLUMNS = [
  textColumn('Type', ({ spec }) => spec?.type),
  textColumn('Cluster IP', ({ spec }) => spec?.clusterIP),
  textColumn('External', (service) => listHosts(qualify(SERVICES), service).join(', ')),
  textColumn('Ports', ({ spec }) => spec?.ports?.map(({ port, protocol }) => `${port}/${protocol}`).join(', ')),
];

export function render() {
  const reader = new Reader();
  const { ingresses, services } = useTraffic(reader, route.namespace);
  const views = [
    { title: 'Ingresses', kind: INGRESSES, rows: ingresses, columns: INGRESS_COLUMNS },
    { title: 'Services', kind: SERVICES, rows: services, columns: SERVICE_COLUMNS },
  ];
  const { title, kind, rows, columns } = views.find(({ kind }) => kind.resource === route.params.show) ?? views[0];

  /** @type {Parameters<typeof tabs>[1]} */
  const links = views.map((view) => [
    html`${view.title} ${view.rows ? html`<span class="tally">${count(view.rows.length)}</span>` : nothing}`,
    hrefWith({ show: view.kind.resource }),
    view.kind === kind,
  ]);

  /** @param {Row} row */
  const textOf = ({ object, health }) =>
    [object.metadata.name, object.metadata.namespace, object.spec?.type, health.text]
      .concat(listHosts(qualify(kind), object))
      .join(' ');
  const drawList = () => [
    table({
      label: title,
      rows: filtered(/** @type {Row[]} */ (rows ?? []), textOf, ({ object }) => object.metadata.labels),
      key: ({ object }) => object.metadata.uid,
      columns: [...healthColumns(kind), ...columns],
      empty: card('', emptyState(`No ${title} yet`, 'New ones appear here at once.', 'network')),
      sortBy: 'Health',
    }),
    reader.drawGaps(),
  ];

  const list = useList(kind, { namespace: route.namespace });
  return [
    pageHeader('Network', 'How traffic reaches the Pods', filterBox('Filter the network', 'Name, host, label=value')),
    askForNamespace(list.error) ?? [tabs('Selection', links), loaded(list, drawList), relatedKinds(RELATED)],
  ];
}
