// The page Storage: the PersistentVolumeClaims, with the Pods that use them and the state of their backups.

import { useList } from '../lib/data.js';
import { CLAIMS, PODS } from '../lib/kinds.js';
import { askForNamespace } from '../lib/namespaces.js';
import { card, emptyState, loaded, pageHeader } from '../lib/parts.js';
import { Reader } from '../lib/reader.js';
import { route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { healthColumns, linkList, relatedKinds } from './objects/parts.js';
import { useClaims } from './storage/data.js';
import { healthBadge } from './workloads/parts.js';

/** @import { JudgedClaim } from './storage/data.js' */

const RELATED = ['persistentvolumes', 'storageclasses.storage.k8s.io', 'volumesnapshots.snapshot.storage.k8s.io'];

/** @param {JudgedClaim} row */
const classOf = ({ object }) => object.spec?.storageClassName || '–';

/** @param {JudgedClaim} row */
const listUserNames = ({ users }) => users.map(({ metadata }) => metadata.name);

/** @type {import('../lib/table.js').Column<JudgedClaim>[]} */
const COLUMNS = [
  {
    title: 'Size',
    cell: ({ object }) => object.status?.capacity?.storage ?? object.spec?.resources?.requests?.storage,
    width: '5rem',
    wide: true,
  },
  { title: 'Class', cell: classOf, sort: classOf, wide: true },
  {
    title: 'Pods',
    cell: (row) => linkList('workloads', PODS, row.object.metadata.namespace, listUserNames(row)),
    wide: true,
  },
  {
    title: 'Backups',
    cell: ({ backups }) => (backups ? healthBadge(backups) : '–'),
    sort: ({ backups }) => backups?.text ?? '',
    wide: true,
  },
];

/** @param {JudgedClaim} row */
function textOf(row) {
  const { name, namespace } = row.object.metadata;
  return [name, namespace, row.health.text, row.backups?.text, classOf(row), ...listUserNames(row)].join(' ');
}

export function render() {
  const reader = new Reader();
  const claims = useClaims(reader, route.namespace) ?? [];
  const drawList = () => [
    table({
      label: 'Claims',
      rows: filtered(claims, textOf, ({ object }) => object.metadata.labels),
      key: ({ object }) => object.metadata.uid,
      columns: [...healthColumns(CLAIMS), ...COLUMNS],
      empty: card('', emptyState('No claims yet', 'New ones appear here at once.', 'storage')),
      sortBy: 'Health',
    }),
    reader.drawGaps(),
  ];

  const list = useList(CLAIMS, { namespace: route.namespace });
  return [
    pageHeader(
      'Storage',
      'The claims that hold the data of Pods',
      filterBox('Filter claims', 'Name, Pod, label=value'),
    ),
    askForNamespace(list.error) ?? [loaded(list, drawList), relatedKinds(RELATED)],
  ];
}
