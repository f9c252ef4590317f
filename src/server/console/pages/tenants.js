// The tab Tenants of the page Clusters, for operators.

import { request } from '../lib/client.js';
import { BUILT_IN, POLL_MS } from '../lib/clusters.js';
import { useGet } from '../lib/data.js';
import { openDialog } from '../lib/dialog.js';
import { bytes, capitalize, count, shell } from '../lib/format.js';
import { badge, button, iconButton, loaded, secret } from '../lib/parts.js';
import { href } from '../lib/router.js';
import { isAdmin } from '../lib/session.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { html, nothing } from '../lib/view.js';
import { deletedCard, openDeletion } from './deleted.js';

/**
 * @typedef {Record<string, number>} Amounts In a budget, a negative amount means no limit.
 * @typedef {{tenant_id: string, name: string, disabled: boolean, budget: Amounts, usage?: Amounts}} Tenant
 */

const PATH = '/api/admin/tenants';
/** @type {import('./deleted.js').Kind} */
const KIND = { noun: 'tenant', base: '/api/admin' };
const AMOUNTS = Object.entries({ clusters: count, pods: count, objects: count, bytes });

/** @returns {import('../lib/data.js').Loaded<{tenants: Tenant[]}>} */
export const useTenants = () => useGet(PATH, { everyMs: POLL_MS });

/** @type {import('../lib/table.js').Column<Tenant>[]} */
const COLUMNS = [
  {
    title: 'Name',
    cell: ({ tenant_id, name }) => html`<a href=${href('clusters', { tenant: tenant_id })}>${name}</a>`,
    sort: ({ name }) => name,
  },
  { title: 'State', cell: ({ disabled }) => (disabled ? badge('idle', 'Disabled') : badge('ok', 'Active')) },
  ...AMOUNTS.map(([key, format]) => ({
    title: capitalize(key),
    cell: (/** @type {Tenant} */ { usage, budget }) => html`${usage ? format(usage[key]) : '–'}
      <span class="muted small">${budget[key] >= 0 ? `of ${format(budget[key])}` : ''}</span>`,
    sort: (/** @type {Tenant} */ { usage }) => usage?.[key] ?? 0,
    wide: true,
  })),
  { title: '', cell: (tenant) => (isAdmin() ? actions(tenant) : nothing) },
];

export function tenantsTab() {
  const body = loaded(useTenants(), ({ tenants }) => {
    const rows = filtered(tenants, ({ name }) => name);
    return [
      table({ label: 'Tenants', rows, key: (row) => row.tenant_id, columns: COLUMNS }),
      deletedCard(KIND, tenants),
    ];
  });

  const create = isAdmin() ? button('New tenant', openCreation, { kind: 'primary', icon: 'plus' }) : nothing;
  return html`<div class="spread">${filterBox('Filter tenants')}${create}</div>${body}`;
}

/** @param {Tenant} tenant */
function actions(tenant) {
  const { tenant_id: id, name, usage, disabled } = tenant;
  const verb = disabled ? 'Enable' : 'Disable';
  /** @type {[string, string][]} */
  const contents = AMOUNTS.map(([key, format]) => [capitalize(key), usage ? format(usage[key]) : 'not counted yet']);
  return [
    button(verb, () => openSwitch(tenant, verb), { kind: 'quiet', label: `${verb} ${name}` }),
    iconButton(
      'trash',
      `Delete ${name}`,
      () => openDeletion(KIND, { id, name }, async () => contents),
      id === BUILT_IN,
    ),
  ];
}

/** @param {Tenant} tenant @param {string} verb */
function openSwitch({ tenant_id, name, disabled }, verb) {
  openDialog({
    title: `${verb} the tenant ${name}`,
    intro: 'While a tenant is disabled, its keys are refused and its controllers pause. Running Pods go on.',
    command: () => shell('quiltd', 'tenant', verb.toLowerCase(), name),
    confirm: verb,
    danger: !disabled,
    run: async () => {
      await request(`${PATH}/${tenant_id}`, { method: 'PATCH', body: { disabled: !disabled } });
      return `${verb}d ${name}`;
    },
  });
}

function openCreation() {
  openDialog({
    title: 'New tenant',
    intro: 'It gets a first key, with which it creates clusters and further keys.',
    fields: [{ name: 'name', label: 'Name', required: true }],
    command: ({ name }) => shell('quiltd', 'tenant', 'create', name || 'NAME'),
    confirm: 'Create',
    run: async ({ name }) => {
      /** @type {{api_key: string}} */
      const { api_key } = await request(PATH, { method: 'POST', body: { name } });
      return secret('key', api_key);
    },
  });
}
