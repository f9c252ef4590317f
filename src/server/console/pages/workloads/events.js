// The table of the Kubernetes Events about some objects, the newest first.

import { can, useList } from '../../lib/data.js';
import { EVENTS } from '../../lib/kinds.js';
import { badge, card, loaded, time } from '../../lib/parts.js';
import { table } from '../../lib/table.js';
import { html, nothing } from '../../lib/view.js';

/** @import { KubeEvent } from '../../lib/kubernetes.js' */

/**
 * The most Events that are shown. A longer table would have rows of a fixed height, and cut the messages to one line.
 */
const SHOWN_MAX = 100;

/** @type {import('../../lib/table.js').Column<KubeEvent>[]} */
const COLUMNS = [
  { title: 'Reason', cell: ({ type, reason }) => (type === 'Warning' ? badge('warn', reason) : reason), wide: true },
  {
    title: 'Object',
    cell: ({ involvedObject: { kind, name } }) => html`<span class="muted">${kind}</span> ${name}`,
    wide: true,
  },
  { title: 'Message', cell: ({ message, count = 1 }) => (count > 1 ? `${message} (${count} times)` : message) },
  { title: 'Last seen', cell: (event) => time(event.lastTimestamp ?? event.metadata.creationTimestamp) },
];

/** @param {{namespace?: string, fieldSelector?: string}} selection @param {Set<string | undefined>} [uids] */
export function eventTable(selection, uids) {
  return loaded(useList(EVENTS, selection), (/** @type {KubeEvent[]} */ events) => {
    const rows = events.filter(({ involvedObject }) => uids?.has(involvedObject.uid) ?? true);
    rows.sort((a, b) => Number(b.metadata.resourceVersion) - Number(a.metadata.resourceVersion));
    const isCut = rows.splice(SHOWN_MAX).length > 0;

    const empty = html`<p class="muted">There are no recent events.</p>`;
    return html`${table({ label: 'Events', rows, key: ({ metadata }) => metadata.uid, columns: COLUMNS, empty })}
      ${isCut ? html`<p class="muted small">These are the newest ${SHOWN_MAX}.</p>` : nothing}`;
  });
}

/**
 * Draws the Events of one object.
 * @param {import('../../lib/kinds.js').Kind} kind
 * @param {import('../../lib/data.js').KubeObject} object
 */
export function eventCard({ kind, group }, { metadata: { name, namespace, uid } }) {
  if (!uid) return nothing;
  if (can('list', EVENTS, namespace) === false) return html`<p class="muted small">You may not list its Events.</p>`;

  // Kubelets do not put the UID of their node into Events, so a node's Events are selected by name.
  const isNode = kind === 'Node' && !group;
  const fieldSelector = isNode ? `involvedObject.kind=Node,involvedObject.name=${name}` : `involvedObject.uid=${uid}`;
  return card('Events', eventTable({ namespace, fieldSelector }));
}
