// The clusters that the user can choose from.

import { useGet } from './data.js';
import { route } from './router.js';
import { session } from './session.js';

/** @typedef {{id: string, name: string, tenant_id: string, tenant_name: string}} KnownCluster */

/** How often lists without a watch are loaded. */
export const POLL_MS = 3000;
/** The ID of the cluster and of the tenant that always exist. */
export const BUILT_IN = 'default';

/** @type {KnownCluster[] | undefined} */
let known;

export function useClusters() {
  /** @type {import('./data.js').Loaded<{clusters: KnownCluster[]}>} */
  const { value, error } = useGet('/api/console/clusters', { everyMs: POLL_MS });
  known = value?.clusters;
  return { value: known, error };
}

export const findCluster = (id = route.cluster) => known?.find((cluster) => cluster.id === id);

/** Returns the flag that an operator has to add to a shell command for the clusters of a tenant. */
export function tenantOption(tenant = BUILT_IN) {
  return session.isOperator && tenant !== BUILT_IN ? ' --token-file tenant.key' : '';
}

/** Returns the name of a cluster, with its tenant if the user may see several tenants. @param {KnownCluster} cluster */
export function clusterLabel({ name, tenant_id, tenant_name }) {
  return session.tenant || tenant_id === BUILT_IN ? name : `${tenant_name} / ${name}`;
}
