// The Events of some objects, the newest first.

import { useList } from '../../lib/data.js';
import { EVENTS } from '../../lib/kinds.js';
import { badge, emptyState, loaded, time } from '../../lib/parts.js';
import { table } from '../../lib/table.js';
import { html, nothing } from '../../lib/view.js';

/** @import { KubeEvent } from '../../lib/kubernetes.js' */

/** A longer table would cut the messages to one line. */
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
    const empty = emptyState('No recent events');
    return html`${table({ label: 'Events', rows, key: ({ metadata }) => metadata.uid, columns: COLUMNS, empty })}
      ${isCut ? html`<p class="muted small">These are the newest ${SHOWN_MAX}.</p>` : nothing}`;
  });
}
