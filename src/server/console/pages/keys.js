// The credentials of the page Clusters: API keys, kubeconfigs and join tokens.

import { request, send } from '../lib/client.js';
import { findCluster, POLL_MS, tenantOption, useClusters } from '../lib/clusters.js';
import { connection } from '../lib/connection.js';
import { clusterPath, useGet } from '../lib/data.js';
import { openDialog, ttlField } from '../lib/dialog.js';
import { flags, parseDuration, shell } from '../lib/format.js';
import { button, command, iconButton, loaded, secret, time } from '../lib/parts.js';
import { session } from '../lib/session.js';
import { table } from '../lib/table.js';
import { html } from '../lib/view.js';

/** @import { Cluster } from './clusters.js' */
/** @import { Values } from '../lib/dialog.js' */
/**
 * @typedef {{key_id: string, name: string, role: string, cluster_id?: string, created_at: number,
 *   expires_at?: number}} Key
 */

const ROLES = [
  ['view', 'view: reads all but Secrets'],
  ['edit', 'edit: also runs workloads'],
  ['admin', 'admin: also manages permissions'],
  ['owner', 'owner: everything, in all clusters'],
];

/** @param {string} tenant */
const keysPath = (tenant) => (session.isOperator ? `/api/admin/tenants/${tenant}/keys` : '/api/keys');

/** @param {string} tenant @param {import('../lib/view.js').View} choice The picker of the tenant. */
export function keysTab(tenant, choice) {
  /** @type {import('../lib/data.js').Loaded<{keys: Key[]}>} */
  const list = useGet(keysPath(tenant), { everyMs: POLL_MS });
  const clusters = useClusters().value?.filter(({ tenant_id }) => tenant_id === tenant) ?? [];

  /** @type {import('../lib/table.js').Column<Key>[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => name || html`<span class="muted">No name</span>` },
    { title: 'ID', cell: ({ key_id }) => html`<code class="muted">${key_id}</code>`, wide: true },
    { title: 'Role', cell: ({ role }) => role },
    { title: 'Cluster', cell: ({ cluster_id: id }) => (id ? (findCluster(id)?.name ?? id) : 'All') },
    { title: 'Created', cell: ({ created_at }) => time(created_at), wide: true },
    { title: 'Expires', cell: ({ expires_at }) => time(expires_at) },
    {
      title: '',
      cell: (key) => iconButton('trash', `Revoke ${key.name || key.key_id}`, () => openRevoke(tenant, key)),
    },
  ];

  const create = button('New key', () => openCreation(tenant, clusters), { kind: 'primary', icon: 'plus' });
  return html`<div class="spread"><div>${choice}</div>${create}</div>
    ${loaded(list, ({ keys }) => table({ label: 'Keys', rows: keys, key: ({ key_id }) => key_id, columns }))}`;
}

/** @param {string} tenant @param {Values} values */
function keyCommand(tenant, { cluster, ...values }) {
  return `quiltd tenant key ${shell(session.isOperator && tenant, ...flags({ ...values, 'only-cluster': cluster }))}`;
}

/** @param {string} tenant @param {Values} values @returns {Promise<Key & {api_key: string}>} */
function createKey(tenant, { name, role, cluster, ttl }) {
  const body = { name, role, cluster_id: cluster || null, ttl_secs: parseDuration(ttl) };
  return request(keysPath(tenant), { method: 'POST', body });
}

/**
 * Draws when a new key expires. The replica may have shortened its life to that of the user's own key.
 * @param {number | undefined} at
 */
const expiry = (at) => html`<p>It ${at ? html`expires ${time(at)}` : 'does not expire'}.</p>`;

/** @param {string} tenant @param {Cluster[]} clusters */
function openCreation(tenant, clusters) {
  openDialog({
    title: 'New key',
    fields: [
      { name: 'name', label: 'Name', required: true },
      { name: 'role', label: 'Role', options: ROLES },
      { name: 'cluster', label: 'Valid in', options: [['', 'All clusters'], ...clusters.map((c) => [c.id, c.name])] },
      ttlField('Expires after'),
    ],
    command: (values) => keyCommand(tenant, values),
    confirm: 'Create',
    run: (values) => createKey(tenant, values).then((key) => [secret('key', key.api_key), expiry(key.expires_at)]),
  });
}

/** @param {string} tenant @param {Key} key */
function openRevoke(tenant, { key_id, name }) {
  openDialog({
    title: `Revoke the key ${name || key_id}`,
    intro: 'Every replica refuses it at once, and whoever has logged in with it is logged out. This cannot be undone.',
    command: () => shell('quiltd', 'tenant', 'revoke-key', session.isOperator && tenant, key_id),
    confirm: 'Revoke',
    danger: true,
    run: () => request(`${keysPath(tenant)}/${key_id}`, { method: 'DELETE' }).then(() => 'Revoked the key'),
  });
}

/**
 * Finds the address and the CA with which other programs reach the API. The page's own origin may be a proxy. There is
 * no CA for a name with a public certificate.
 * @param {AbortSignal} signal
 */
async function findServer(signal) {
  /** @type {[{url?: string, public_certificate?: string}, string]} */
  const [{ url, public_certificate }, own] = await Promise.all([
    request('/api/admin/endpoint'),
    request('/api/admin/ca'),
  ]);
  const ca = public_certificate ? '' : own;
  const replicas = (await send('/readyz', { signal })).headers.get('X-Quilt-Replicas') ?? '';
  return { ca, server: url ?? /https:\/\/[^\s,]+/.exec(replicas)?.[0] ?? connection.origin };
}

/** @param {string} name @param {string} text */
function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/** @param {Cluster} cluster */
export function openKubeconfig({ id, name, tenant_id }) {
  const file = `${name.replace(/[^\w-]/g, '_')}.kubeconfig`;
  const keyOf = (/** @type {Values} */ values) => ({
    ...values,
    name: 'kubeconfig',
    cluster: values.role === 'owner' ? '' : id,
  });

  openDialog({
    title: `Kubeconfig of ${name}`,
    intro: 'The file gets a new key, which you can revoke under Keys.',
    fields: [{ name: 'role', label: 'Role', options: ROLES, value: 'edit' }, ttlField('Expires after', '8h')],
    command: (values) =>
      `${keyCommand(tenant_id, keyOf(values))} -o jsonpath={.api_key} > new.key\n` +
      `quiltd kubeconfig --cluster ${id} --token-file new.key > ${file}`,
    confirm: 'Download',
    run: async (values, _plan, _progress, signal) => {
      const { server, ca } = await findServer(signal);
      const { api_key, expires_at } = await createKey(tenant_id, keyOf(values));

      const authority = ca ? { 'certificate-authority-data': btoa(ca) } : {};
      const config = {
        apiVersion: 'v1',
        kind: 'Config',
        clusters: [{ name, cluster: { server: server + clusterPath('', id), ...authority } }],
        users: [{ name, user: { token: api_key } }],
        contexts: [{ name, context: { cluster: name, user: name } }],
        'current-context': name,
      };

      download(file, `${JSON.stringify(config, null, 2)}\n`);
      return [expiry(expires_at), command(`kubectl --kubeconfig ${file} get pods`)];
    },
  });
}

/** @param {Cluster} cluster */
export function openJoinToken({ id, name, tenant_id: tenant }) {
  openDialog({
    title: `Join token for ${name}`,
    intro: 'With it, hosts join the cluster as nodes.',
    fields: [
      { name: 'uses', label: 'Number of nodes', type: 'number', value: '1', required: true },
      { ...ttlField('Expires after', '1h'), required: true, hint: 'From 1m to 24h.' },
    ],
    command: (values) => shell('quiltd', 'cluster', 'join-token', name, ...flags(values)) + tenantOption(tenant),
    confirm: 'Create',
    run: async ({ uses, ttl }, _plan, _progress, signal) => {
      const { server, ca } = await findServer(signal);
      const body = { max_uses: Number(uses), ttl_secs: parseDuration(ttl) };
      /** @type {{join_token: string}} */
      const { join_token } = await request(`/api/clusters/${id}/join-tokens`, { method: 'POST', body, tenant });

      const options = flags({ server, cluster: id, 'join-token-file': 'join.token', ...(ca ? { ca: 'ca.crt' } : {}) });
      if (!ca) {
        return html`${secret('token', join_token)}
          <p>Save it on the host as <code>join.token</code>, and run:</p>
          ${command(shell('quiltd', 'agent', ...options))}`;
      }
      return html`${secret('token', join_token)}
        <p>Save it on the host as <code>join.token</code>, beside <code>ca.crt</code>, and run:</p>
        ${command(shell('quiltd', 'agent', ...options))}
        <div>${button('Download ca.crt', () => download('ca.crt', ca), { icon: 'download' })}</div>`;
    },
  });
}
