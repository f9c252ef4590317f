// The page Replicas: the members of the control plane, their certificates, and changes of leader and membership.

import { request } from '../lib/client.js';
import { connection, listOtherPages } from '../lib/connection.js';
import { openDialog } from '../lib/dialog.js';
import { capitalize, count, duration, plural } from '../lib/format.js';
import { icon } from '../lib/icons.js';
import { badge, button, card, facts, iconButton, loaded, meter, notice, pageHeader, time } from '../lib/parts.js';
import { isAdmin } from '../lib/session.js';
import { healthOf, isLed, readStatus, roleOf, serves, useStatus } from '../lib/status.js';
import { table } from '../lib/table.js';
import { html, nothing } from '../lib/view.js';
import { openRestart, restartProgress } from './restart.js';

/** @import { Member, Status } from '../lib/status.js' */
/** @typedef {import('../lib/table.js').Column<Member>[]} Columns */

/** @param {number | undefined} value @param {(value: number) => import('../lib/view.js').View} format */
const ifKnown = (value, format) => (typeof value === 'number' ? format(value) : '–');
/** @param {number} ms */
const milliseconds = (ms) => (ms < 2000 ? `${count(ms)} ms` : duration(ms / 1000));
/** @param {number} percent */
const freeSpace = (percent) => html`${meter(percent / 100, 'Free disk space')}${percent}%`;

export function render() {
  const restart = isAdmin() ? button('Restart all', openRestart, { icon: 'restart' }) : nothing;
  return html`${pageHeader('Replicas', 'Each serves the whole API, as long as a majority of the voters runs.', restart)}
    ${loaded(useStatus(), (status) => [restartProgress(status), members(status), certificates(status)])}`;
}

/**
 * Returns the columns of the table of replicas that the Overview shows too.
 * @param {Status} status @returns {Columns}
 */
export function replicaColumns(status) {
  /** @param {string} role */
  const drawRole = (role) =>
    role === 'leader' ? html`<strong class="truncate">Leader ${icon('leader')}</strong>` : capitalize(role);
  return [
    { title: 'Replica', cell: ({ id }) => html`<strong>${id}</strong>` },
    { title: 'Role', cell: (member) => drawRole(roleOf(status, member)) },
    { title: 'State', cell: (member) => badge(...healthOf(status, member)) },
    { title: 'Lag', cell: (member) => ifKnown(member.lag_entries, count), numeric: true },
  ];
}

/** @param {Status} status */
function members(status) {
  /** @param {Member} member */
  const actions = ({ id, voter }) => {
    const canLead = isLed(status) && voter && id !== status.leader && serves(status, id);
    return [
      iconButton('leader', `Make replica ${id} the leader`, () => openTransfer(id), !canLead),
      iconButton('trash', `Remove replica ${id}`, () => openRemoval(id), !isLed(status)),
    ];
  };

  /** @type {Columns} */
  const columns = [
    ...replicaColumns(status),
    { title: 'Contact', cell: (member) => ifKnown(member.last_contact_ms, milliseconds), numeric: true, width: '6rem' },
    {
      title: 'Sync time',
      cell: (member) => ifKnown(member.log_sync_us, (us) => milliseconds(us / 1000)),
      numeric: true,
    },
    { title: 'Disk free', cell: ({ about }) => ifKnown(about?.disk_free_percent, freeSpace), numeric: true },
    { title: 'Address', cell: ({ address }) => html`<code>${address}</code>` },
    { title: 'Version', cell: ({ about }) => html`<span class="truncate">${about?.version ?? '–'}</span>` },
    ...(isAdmin() ? [{ title: '', cell: actions }] : []),
  ];
  return table({ label: 'Replicas', rows: status.members, key: ({ id }) => `${id}`, columns });
}

/** @param {Status} status */
function certificates(status) {
  const all = status.members.flatMap(({ id, about }) => (about?.certificates ?? []).map((one) => ({ ...one, id })));
  const kinds = Map.groupBy(all, ({ name, authority }) => `${name} ${authority}`);
  const rows = Array.from(kinds, ([key, group]) => {
    const [first] = group.toSorted((a, b) => a.expires_at - b.expires_at);
    return { ...first, key, replicas: group.map(({ id }) => id).join(', ') };
  });

  /** @type {import('../lib/table.js').Column<typeof rows[number]>[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => name },
    { title: 'Replicas', cell: ({ replicas }) => replicas },
    { title: 'Issued by', cell: ({ authority }) => authority, wide: true },
    { title: 'First expiry', cell: ({ expires_at }) => time(expires_at) },
    { title: 'Renews itself', cell: ({ renewed_from }) => time(renewed_from), wide: true },
  ];
  return card('Certificates', table({ label: 'Certificates', rows, key: ({ key }) => key, columns }));
}

/** @param {number} id */
function openTransfer(id) {
  openDialog({
    title: `Make replica ${id} the leader`,
    intro: 'Clients notice slower responses at most.',
    plan: (_, signal) => readStatus(signal),
    show: ({ leader, members }) =>
      facts([
        ['Leader', `replica ${leader} → replica ${id}`],
        ['Entries to catch up', ifKnown(members.find((member) => member.id === id)?.lag_entries, count)],
      ]),
    command: () => `quiltd operator raft transfer-leadership ${id}`,
    confirm: 'Transfer',
    run: () => request('/api/admin/leader', { method: 'POST', body: { to: id } }).then(() => `Replica ${id} leads`),
  });
}

/** @param {number} id */
function openRemoval(id) {
  const homes = id === connection.firstInfo?.replica ? listOtherPages() : [];
  const move = homes.length > 0 ? ' This page comes from it, so you log in again on another replica.' : '';

  openDialog({
    title: `Remove replica ${id}`,
    intro: `This cannot be undone, and its ID cannot be used again.${move}`,
    plan: async (_, signal) => {
      const status = await readStatus(signal);
      const voters = status.members.filter(({ voter }) => voter);
      const left = voters.filter((member) => member.id !== id);
      const spare = left.filter((member) => serves(status, member.id)).length - Math.floor(left.length / 2) - 1;
      const home = homes.find((page) => serves(status, page.id));
      return { home, voters: `${voters.length} → ${left.length}`, tolerated: status.failures_tolerated, spare };
    },
    show: ({ voters, tolerated, spare }) => {
      if (spare < 0) return notice('bad', 'Without it, the voters that serve would be no majority.');
      return html`${facts([
        ['Voters', voters],
        ['Failures tolerated', `${tolerated} → ${spare}`],
      ])}
        ${notice(spare > 0 ? 'info' : 'warn', `Afterwards the loss of ${plural(spare + 1, 'voter')} stops the API.`)}`;
    },
    ready: ({ spare }) => spare >= 0,
    command: () => `quiltd operator raft remove ${id}`,
    confirm: 'Remove',
    danger: true,
    run: async (_, { home }) => {
      await request(`/api/admin/replicas/${id}`, { method: 'DELETE' });
      if (home) location.assign(home.url);
      return `Removed replica ${id}`;
    },
  });
}
