// The page Objects: lists objects of any kind, in the columns that kubectl prints.

import { useList } from '../lib/data.js';
import { flags, plural, shell } from '../lib/format.js';
import { findKind, listChoices, qualify, useKinds } from '../lib/kinds.js';
import { createdColumn, may, objectLink } from '../lib/kubernetes.js';
import { button, card, command, emptyState, loaded, pageHeader, picker, tabs } from '../lib/parts.js';
import { go, href, route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { html, keyed, nothing } from '../lib/view.js';
import { startObject } from './apply.js';
import { drawObject } from './objects/detail.js';

/**
 * @import { Column } from '../lib/table.js'
 * @typedef {import('../lib/data.js').KubeObject & {cells?: unknown[]}} Row
 */

const SHORTCUTS = [
  ['Pods', 'pods'],
  ['Deployments', 'deployments.apps'],
  ['Services', 'services'],
  ['ConfigMaps', 'configmaps'],
  ['Secrets', 'secrets'],
  ['Namespaces', 'namespaces'],
];

export function render() {
  const { resource = 'pods', name, ns = route.namespace || 'default' } = route.params;
  const kinds = useKinds();
  const kind = findKind(kinds.value, resource);
  const namespace = kind?.namespaced ? ns : undefined;
  if (kind && name) return drawObject(kind, { name, namespace });

  const mayCreate = kind && may('create', kind, { name: '', namespace });
  const actions = [
    picker('Kind', resource, listChoices(kinds.value ?? []), (resource) => go(href('objects', { resource }))),
    filterBox('Filter objects', 'Text, label=value'),
    mayCreate ? button('Create', () => startObject(kind, namespace), { kind: 'primary', icon: 'plus' }) : nothing,
  ];
  /** @type {Parameters<typeof tabs>[1]} */
  const links = SHORTCUTS.map(([title, key]) => [title, href('objects', { resource: key }), key === resource]);
  const unknown = emptyState('No such kind', `This cluster does not serve ${resource}.`, 'search');

  return html`${pageHeader('Objects', 'Every kind that this cluster serves', actions)}
    <div class="wide">${tabs('Common kinds', links)}</div>
    ${loaded(kinds, () => (kind ? keyed(resource, drawList(kind)) : unknown))}`;
}

/** @param {unknown} cell */
const formatCell = (cell) => (cell && typeof cell === 'object' ? JSON.stringify(cell) : String(cell ?? ''));

/** @param {import('../lib/kinds.js').Kind} kind */
function drawList(kind) {
  const namespace = kind.namespaced ? route.namespace : '';
  const isAcross = kind.namespaced && !namespace;
  /** @type {import('../lib/watch.js').LiveList<Row>} */
  const list = useList(kind, { namespace, table: true });

  // The age in the server's table would not advance, so that column is replaced by one that is computed here.
  const served = list.columns.filter(
    ({ name, priority }) => !priority && !['Name', 'Age', 'Created At'].includes(name),
  );

  const namespaceOf = (/** @type {Row} */ row) => row.metadata.namespace ?? '';
  /** @type {Column<Row>[]} */
  const columns = [
    {
      title: 'Name',
      cell: (row) => objectLink('objects', kind, row.metadata),
      sort: (row) => row.metadata.name,
      width: 'min(20rem, 44vw)',
    },
    ...(isAcross ? [{ title: 'Namespace', cell: namespaceOf, sort: namespaceOf }] : []),
    ...served.map((column, place) => {
      const index = list.columns.indexOf(column);
      const text = (/** @type {Row} */ row) => formatCell(row.cells?.[index]);
      return { title: column.name, cell: text, sort: text, wide: place > (isAcross ? 0 : 1) };
    }),
    createdColumn((row) => row),
  ];

  const key = (/** @type {Row} */ row) => `${namespaceOf(row)}/${row.metadata.name}`;
  const where = namespace ? `The namespace ${namespace}` : 'This cluster';
  const empty = card('', emptyState(`No ${kind.kind} yet`, `${where} has none. New ones appear here at once.`));

  return loaded(list, (all) => {
    const rows = filtered(
      all,
      (row) => `${row.metadata.name} ${namespaceOf(row)} ${row.cells?.join(' ')}`,
      (row) => row.metadata.labels,
    );
    return html`${table({ label: 'Objects', rows, key, columns, empty, sortBy: 'Name' })}
      <div class="spread">
        <p class="muted small">${plural(rows.length, 'object')}</p>
        ${command(shell('kubectl', 'get', qualify(kind), ...flags({ namespace, 'all-namespaces': isAcross })))}
      </div>`;
  });
}
