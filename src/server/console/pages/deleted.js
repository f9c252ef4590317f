// The dialogs and the table for deleting and undeleting, which clusters and tenants share.

import { request, withQuery } from '../lib/client.js';
import { POLL_MS, tenantOption } from '../lib/clusters.js';
import { useGet } from '../lib/data.js';
import { openDialog } from '../lib/dialog.js';
import { bytes, exactDuration, flags, shell } from '../lib/format.js';
import { button, card, facts, iconButton, notice, time } from '../lib/parts.js';
import { hasRole } from '../lib/session.js';
import { table } from '../lib/table.js';
import { nothing } from '../lib/view.js';

/**
 * @typedef {{noun: 'cluster' | 'tenant', base: string, tenant?: string}} Kind Its routes are below `base`.
 * @typedef {{id: string, name: string}} Named
 * @typedef {Named & {tenant_id?: string, bytes: number, deleted_at: number, kept_until: number}} Deleted
 * @typedef {{clusters?: Deleted[], tenants?: Deleted[], kept_secs: number}} DeletedList
 */

/**
 * @param {Kind} kind @param {Named} target
 * @param {(signal: AbortSignal) => Promise<[string, string][]>} countContents
 */
export function openDeletion({ noun, base, tenant }, { id, name }, countContents) {
  openDialog({
    title: `Delete the ${noun} ${name}`,
    intro: 'It is gone from the API at once, with everything in it.',
    fields: [{ name: 'now', label: 'Delete it for good', type: 'checkbox' }],
    plan: async (_, signal) => {
      /** @type {DeletedList} */
      const { kept_secs } = await request(`${base}/deleted-${noun}s`, { tenant, signal });
      return { kept_secs, contents: await countContents(signal) };
    },
    show: ({ kept_secs, contents }, { now }) => {
      const kept = notice('info', `You can undelete it for ${exactDuration(kept_secs)}.`);
      return [facts(contents), now || !kept_secs ? notice('warn', 'This cannot be undone.') : kept];
    },
    command: ({ now }) => shell('quiltd', noun, 'delete', name, now && '--now') + tenantOption(tenant),
    confirm: 'Delete',
    danger: true,
    run: async ({ now }) => {
      await request(withQuery(`${base}/${noun}s/${id}`, { now: Boolean(now) }), { method: 'DELETE', tenant });
      return `Deleted ${name}`;
    },
  });
}

/** @param {Kind} kind @param {Deleted} target */
function openPurge({ noun, base, tenant }, { id, name, bytes: size }) {
  openDialog({
    title: `Delete the ${noun} ${name} for good`,
    intro: `This frees ${bytes(size)}, and cannot be undone.`,
    command: () => shell('quiltd', noun, 'delete', id, '--now') + tenantOption(tenant),
    confirm: 'Delete',
    danger: true,
    run: () => request(`${base}/${noun}s/${id}?now=true`, { method: 'DELETE', tenant }).then(() => `Deleted ${name}`),
  });
}

/** @param {Kind} kind @param {Named} target @param {boolean} isTaken */
function openUndelete({ noun, base, tenant }, { id, name: former }, isTaken) {
  const hint = isTaken ? `Another ${noun} has the name ${former} now.` : undefined;
  openDialog({
    title: `Undelete the ${noun} ${former}`,
    intro: 'It comes back with its ID and everything in it.',
    fields: [{ name: 'name', label: 'Name', value: isTaken ? `${former}-old` : former, hint, required: true }],
    command: ({ name }) =>
      shell('quiltd', noun, 'undelete', id, ...flags({ name: name !== former && name })) + tenantOption(tenant),
    confirm: 'Undelete',
    run: async ({ name }) => {
      await request(`${base}/${noun}s/${id}/undelete`, { method: 'POST', body: { name }, tenant });
      return `${name} is back`;
    },
  });
}

/**
 * Draws the deleted clusters or tenants that can still be undeleted, or nothing if there are none.
 * @param {Kind} kind @param {{name: string}[]} existing
 */
export function deletedCard(kind, existing) {
  /** @type {import('../lib/data.js').Loaded<DeletedList>} */
  const { value } = useGet(`${kind.base}/deleted-${kind.noun}s`, { tenant: kind.tenant, everyMs: POLL_MS });
  const rows = value?.[`${kind.noun}s`]?.map((row) => ({ ...row, id: row.id ?? row.tenant_id }));
  if (!rows?.length) return nothing;

  /** @param {Deleted} row */
  const actions = (row) => {
    const isTaken = existing.some(({ name }) => name === row.name);
    return [
      button('Undelete', () => openUndelete(kind, row, isTaken), { icon: 'undo', label: `Undelete ${row.name}` }),
      iconButton('trash', `Purge ${row.name}`, () => openPurge(kind, row)),
    ];
  };

  /** @type {import('../lib/table.js').Column<Deleted>[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => name },
    { title: 'Size', cell: (row) => bytes(row.bytes), wide: true },
    { title: 'Deleted', cell: ({ deleted_at }) => time(deleted_at), wide: true },
    { title: 'Gone for good', cell: ({ kept_until }) => time(kept_until) },
    { title: '', cell: (row) => (hasRole('owner') ? actions(row) : nothing) },
  ];

  const label = `Deleted ${kind.noun}s`;
  return card(label, table({ label, rows, key: ({ id }) => id, columns }));
}
