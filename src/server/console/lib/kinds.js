// The kinds of Kubernetes objects that pages know by name, and all kinds of a cluster from its discovery API.

import { request } from './client.js';
import { clusterPath, useLoad } from './data.js';
import { route } from './router.js';

/**
 * @typedef {import('./data.js').Resource & {kind: string, hasStatus?: boolean}} Kind `hasStatus` says whether the kind
 * has the subresource `status`.
 * @typedef {{resource: string, responseKind?: {kind: string}, scope: string, verbs?: string[],
 *   subresources?: {subresource: string}[]}} Discovered
 * @typedef {{metadata: {name?: string}, versions?: {version: string, resources?: Discovered[]}[]}} Group
 */

const DISCOVERY = 'application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList';
const DISCOVERY_EVERY_MS = 15_000;

/** @param {string} group @param {string} kind @returns {Kind} */
const builtIn = (group, kind) => ({ group, version: 'v1', kind, resource: `${kind.toLowerCase()}s`, namespaced: true });

export const PODS = builtIn('', 'Pod');
export const EVENTS = builtIn('', 'Event');
export const NODES = { ...builtIn('', 'Node'), namespaced: false };
export const NAMESPACES = { ...builtIn('', 'Namespace'), namespaced: false };
export const PERSISTENT_VOLUMES = { ...builtIn('', 'PersistentVolume'), namespaced: false };
export const STORAGE_CLASSES = {
  ...builtIn('storage.k8s.io', 'StorageClass'),
  resource: 'storageclasses',
  namespaced: false,
};
export const SECRETS = builtIn('', 'Secret');
export const SERVICES = builtIn('', 'Service');
export const CLAIMS = builtIn('', 'PersistentVolumeClaim');
export const INGRESSES = { ...builtIn('networking.k8s.io', 'Ingress'), resource: 'ingresses' };
export const INGRESS_CLASSES = { ...INGRESSES, kind: 'IngressClass', resource: 'ingressclasses', namespaced: false };
export const JOBS = builtIn('batch', 'Job');
export const ENDPOINT_SLICES = builtIn('discovery.k8s.io', 'EndpointSlice');
export const WORKLOAD_KINDS = [
  ...['Deployment', 'StatefulSet', 'DaemonSet', 'ReplicaSet'].map((kind) => builtIn('apps', kind)),
  builtIn('batch', 'CronJob'),
  JOBS,
  builtIn('quilt.sh', 'Workload'),
  builtIn('', 'ReplicationController'),
  PODS,
];

/** Returns the name of a kind as in URLs and commands, such as `deployments.apps`. @param {Kind} kind */
export const qualify = ({ group, resource }) => (group ? `${resource}.${group}` : resource);

/** @param {Kind} kind */
export const typeFields = ({ group, version, kind }) => ({ apiVersion: group ? `${group}/${version}` : version, kind });

/** @param {Kind[] | undefined} kinds @param {string | undefined} resource */
export const findKind = (kinds, resource) => kinds?.find((kind) => qualify(kind) === resource);

/** Returns the kinds of an API group that can be listed, with the preferred version first. @param {Group} group */
function readKinds({ metadata: { name: group = '' }, versions = [] }) {
  /** @type {Kind[]} */
  const kinds = [];
  for (const { version, resources = [] } of versions) {
    for (const { resource, responseKind, scope, verbs, subresources } of resources) {
      if (!responseKind || !verbs?.includes('list')) continue;
      const hasStatus = subresources?.some(({ subresource }) => subresource === 'status');
      const namespaced = scope === 'Namespaced';
      kinds.push({ group, version, resource, kind: responseKind.kind, namespaced, verbs, hasStatus });
    }
  }
  return kinds;
}

/** Loads each kind in each of its versions. @param {AbortSignal} signal */
export async function loadKinds(signal) {
  /** @type {Promise<{items: Group[]}>[]} */
  const lists = ['/api', '/apis'].map((path) => request(clusterPath(path), { accept: DISCOVERY, signal }));
  return (await Promise.all(lists)).flatMap(({ items }) => items.flatMap(readKinds));
}

/** Returns each kind in its preferred version. */
export function useKinds() {
  const load = async (/** @type {AbortSignal} */ signal) => {
    const kinds = [...Map.groupBy(await loadKinds(signal), qualify).values()].map(([preferred]) => preferred);
    return kinds.sort((a, b) => a.kind.localeCompare(b.kind));
  };
  return useLoad(`kinds ${route.cluster}`, load, DISCOVERY_EVERY_MS);
}

/**
 * Returns the choices for a picker of kinds. The group is added where two kinds have the same name.
 * @param {Kind[]} kinds
 */
export function listChoices(kinds) {
  return kinds.map((kind) => {
    const needsGroup = kind.group && kinds.some((other) => other !== kind && other.kind === kind.kind);
    return [qualify(kind), needsGroup ? `${kind.kind} (${kind.group})` : kind.kind];
  });
}
