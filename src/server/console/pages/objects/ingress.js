// The details of an Ingress: what keeps it from working, and the Service behind each of its paths.

import { SECRETS, SERVICES } from '../../lib/kinds.js';
import { objectLink } from '../../lib/kubernetes.js';
import { card, facts } from '../../lib/parts.js';
import { Reader } from '../../lib/reader.js';
import { table } from '../../lib/table.js';
import { classOf, judgeIngress, judgeRoute, listAddresses, listRoutes, listSecretNames } from '../../lib/traffic.js';
import { html } from '../../lib/view.js';
import { useTraffic } from '../network/data.js';
import { healthBadge } from '../workloads/parts.js';
import { healthNotice, linkList } from './parts.js';

/** @param {import('../../lib/traffic.js').Ingress} ingress */
export function drawIngress(ingress) {
  const { namespace = '' } = ingress.metadata;
  const reader = new Reader();
  const { index } = useTraffic(reader, namespace);
  const health = judgeIngress(ingress, index);

  const rows = listRoutes(ingress).map((route, position) => ({ ...route, position }));
  /** @type {import('../../lib/table.js').Column<(typeof rows)[number]>[]} */
  const columns = [
    { title: 'Host', cell: ({ host }) => host, wide: true },
    { title: 'Path', cell: ({ path }) => path },
    {
      title: 'Service',
      cell: ({ service }) => (service ? objectLink('objects', SERVICES, { name: service.name, namespace }) : '–'),
    },
    { title: 'Port', cell: ({ service }) => service?.port?.name ?? service?.port?.number ?? '–', wide: true },
    { title: 'State', cell: (route) => healthBadge(judgeRoute(route, namespace, index)) },
  ];
  const empty = html`<p class="muted">There are none.</p>`;

  const details = facts([
    ['Health', healthBadge(health)],
    ['Class', classOf(ingress) ?? '–'],
    ['Addresses', listAddresses(ingress).join(', ') || '–'],
    ['TLS Secrets', linkList('objects', SECRETS, namespace, listSecretNames(ingress))],
  ]);
  return [
    healthNotice(health),
    card('Details', details),
    card('Routes', table({ label: 'Routes', rows, key: ({ position }) => `${position}`, columns, empty })),
    reader.drawGaps(),
  ];
}
