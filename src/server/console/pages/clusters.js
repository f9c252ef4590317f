// The page Clusters: the clusters of one tenant, with tabs for its keys and for all tenants.

import { request } from '../lib/client.js';
import { BUILT_IN, findCluster, POLL_MS, tenantOption, useClusters } from '../lib/clusters.js';
import { clusterPath, useGet } from '../lib/data.js';
import { openDialog, ttlField } from '../lib/dialog.js';
import { count, flags, parseDuration, shell } from '../lib/format.js';
import { button, card, emptyState, iconButton, loaded, pageHeader, picker, tabs, time } from '../lib/parts.js';
import { openRestore } from '../lib/restore.js';
import { href, route, setParams } from '../lib/router.js';
import { hasRole, session } from '../lib/session.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { html, nothing } from '../lib/view.js';
import { deletedCard, openDeletion } from './deleted.js';
import { keysTab, openJoinToken, openKubeconfig } from './keys.js';
import { tenantsTab, useTenants } from './tenants.js';

/**
 * @typedef {{id: string, name: string, tenant_id: string, pod_cidr?: string, created_at?: number,
 *   expires_at?: number}} Cluster
 * @typedef {import('../lib/table.js').Column<Cluster>} Column
 */

/** @type {Column} */
const NAME = {
  title: 'Name',
  cell: ({ id, name }) => html`<a href=${href('workloads', { cluster: id, namespace: '' })}>${name}</a>`,
  sort: ({ name }) => name,
};
/** @type {Column} */
const ID = {
  title: 'ID',
  cell: ({ id }) => html`<code class="muted truncate id" title=${id}>${id}</code>`,
  wide: true,
};

/** @param {string} tenant @returns {import('./deleted.js').Kind} */
const kindOf = (tenant) => ({ noun: 'cluster', base: '/api', tenant });

export function render() {
  const header = pageHeader('Clusters', 'Each is a Kubernetes API of its own, and belongs to a tenant.');
  if (!hasRole('view')) return [header, loaded(useClusters(), (rows) => clusterTable(rows, [NAME, ID]))];

  const names = ['Clusters', ...(hasRole('owner') ? ['Keys'] : []), ...(session.isOperator ? ['Tenants'] : [])];
  const tab = names.find((name) => name.toLowerCase() === route.params.tab) ?? 'Clusters';
  /** @type {[string, string, boolean][]} */
  const links = names.map((name) => {
    return [name, href('clusters', { tab: name.toLowerCase(), tenant: route.params.tenant }), name === tab];
  });

  const body = tab === 'Tenants' ? tenantsTab() : withTenant(tab === 'Keys' ? keysTab : clustersTab);
  return html`${header}${names.length > 1 ? tabs('Lists', links) : nothing}${body}`;
}

/** Lets an operator choose the tenant. @param {typeof keysTab} draw */
function withTenant(draw) {
  if (!session.isOperator) return draw(session.tenant, nothing);
  return loaded(useTenants(), ({ tenants }) => {
    const wanted = route.params.tenant ?? findCluster()?.tenant_id;
    const chosen = tenants.find(({ tenant_id }) => tenant_id === wanted) ?? tenants[0];
    const choices = tenants.map(({ tenant_id, name }) => [tenant_id, name]);
    const choice = picker('Tenant', chosen.tenant_id, choices, (tenant) => setParams({ tenant }));
    if (!chosen.disabled) return draw(chosen.tenant_id, choice);
    return html`<div class="row">${choice}</div>${emptyState('This tenant is disabled', 'Enable it under Tenants.')}`;
  });
}

/** @type {typeof keysTab} */
function clustersTab(tenant, choice) {
  /** @type {import('../lib/data.js').Loaded<{clusters: Cluster[]}>} */
  const list = useGet('/api/clusters', { tenant, everyMs: POLL_MS });
  /** @type {Column[]} */
  const columns = [
    NAME,
    ID,
    { title: 'Pod network', cell: ({ pod_cidr }) => pod_cidr, wide: true },
    { title: 'Created', cell: (row) => time(row.created_at), sort: (row) => row.created_at ?? 0, wide: true },
    { title: 'Expires', cell: ({ expires_at }) => time(expires_at) },
    { title: '', cell: actions, width: 'min(24rem, 44vw)' },
  ];

  const create = button('New cluster', () => openCreation(tenant), { kind: 'primary', icon: 'plus' });
  return html`<div class="spread">
      <div class="row">${choice}${filterBox('Filter clusters')}</div>${hasRole('owner') ? create : nothing}
    </div>
    ${loaded(list, ({ clusters }) => [clusterTable(clusters, columns), deletedCard(kindOf(tenant), clusters)])}
    ${otherClusters(tenant)}`;
}

/** Draws the clusters of other tenants, which only operators can see. @param {string} tenant */
function otherClusters(tenant) {
  const others = useClusters().value?.filter(({ tenant_id }) => tenant_id !== tenant) ?? [];
  const rows = filtered(others, ({ id, name, tenant_name }) => `${name} ${id} ${tenant_name}`);
  if (rows.length === 0) return nothing;

  /** @param {typeof rows[number]} row */
  const cell = (row) => html`<a href=${href('clusters', { tenant: row.tenant_id })}>${row.tenant_name}</a>`;
  const label = 'Of other tenants';
  return card(label, table({ label, rows, key: ({ id }) => id, columns: [NAME, { title: 'Tenant', cell }, ID] }));
}

/** @param {Cluster[]} clusters @param {Column[]} columns */
function clusterTable(clusters, columns) {
  const rows = filtered(clusters, ({ id, name }) => `${name} ${id}`);
  const empty = card('', emptyState('No clusters yet', 'A new one is ready at once, before it has nodes.', 'clusters'));
  return table({ label: 'Clusters', rows, key: ({ id }) => id, columns, empty, sortBy: 'Name' });
}

/** @param {'plus' | 'download' | 'copy'} icon @param {string} text @param {string} label @param {() => void} open */
function action(icon, text, label, open) {
  return button(html`<span class="wide">${text}</span>`, open, { kind: 'quiet', icon, label });
}

/** @param {Cluster} cluster */
function actions(cluster) {
  const { id, name, tenant_id: tenant } = cluster;
  const join = action('plus', 'Join token', `Join token for ${name}`, () => openJoinToken(cluster));
  if (!hasRole('owner')) return hasRole('admin') ? join : nothing;

  const remove = () => {
    // The page stays with this tenant when its current cluster is gone.
    if (route.cluster === id) setParams({ tenant });
    openDeletion(kindOf(tenant), cluster, (signal) => countContents(id, signal));
  };

  return [
    action('download', 'Kubeconfig', `Kubeconfig of ${name}`, () => openKubeconfig(cluster)),
    join,
    action('copy', 'Clone', `Clone ${name}`, () => openRestore({ title: `Clone ${name}`, cluster: id, clone: true })),
    iconButton('trash', `Delete ${name}`, remove, id === BUILT_IN),
  ];
}

/** @param {string} cluster @param {AbortSignal} signal */
function countContents(cluster, signal) {
  /** @param {string} title @returns {Promise<[string, string]>} */
  const countKind = async (title) => {
    /** @type {{items: unknown[], metadata: {continue?: string, remainingItemCount?: number}}} */
    const { items, metadata } = await request(clusterPath(`/api/v1/${title.toLowerCase()}?limit=500`, cluster), {
      signal,
    });
    const rest = metadata.remainingItemCount ?? 0;
    return [title, `${metadata.continue && !rest ? 'more than ' : ''}${count(items.length + rest)}`];
  };
  return Promise.all(['Nodes', 'Namespaces', 'Pods'].map(countKind));
}

/** @param {string} tenant */
function openCreation(tenant) {
  openDialog({
    title: 'New cluster',
    fields: [
      { name: 'name', label: 'Name', required: true },
      { name: 'network', label: 'Pod network', value: '10.42.0.0/16', required: true },
      { name: 'prefix', label: 'Prefix length of each node', type: 'number', value: '24', required: true },
      ttlField('Delete after'),
    ],
    command: ({ name, network, prefix, ttl }) => {
      const options = flags({ 'pod-cidr': network, 'node-cidr-prefix': prefix, ttl });
      return `quiltd cluster create ${shell(name || 'NAME', ...options)}${tenantOption(tenant)}`;
    },
    confirm: 'Create',
    run: async ({ name, network, prefix, ttl }) => {
      const body = { name, pod_cidr: network, node_cidr_prefix: Number(prefix), ttl_secs: parseDuration(ttl) };
      await request('/api/clusters', { method: 'POST', body, tenant });
      return `Created ${name}`;
    },
  });
}
