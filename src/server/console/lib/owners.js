// Builds the tree of owner references from workloads down to their Pods. A branch is one object in that tree.

/** @import { KubeEvent, Pod, Template, Workload } from './kubernetes.js' */
/**
 * @typedef {object} Branch
 * @property {string} kind
 * @property {Workload | Pod} object
 * @property {Branch} [owner] Absent for a root, whose owner may be gone, of another kind, or not to be listed.
 * @property {Branch[]} children
 * @property {Pod[]} pods All Pods at and below this branch.
 * @property {KubeEvent} [warning] The newest warning Event about the object.
 */

/** Ranks kinds from owner to owned. A workload can own only kinds of a higher rank. @param {Branch} branch */
const rank = ({ kind }) => ['Job', 'ReplicaSet', 'Pod'].indexOf(kind);

/**
 * Returns one branch for each object, linked to its owner and its children.
 * @param {[kind: string, objects: (Workload | Pod)[]][]} lists @param {Map<unknown, KubeEvent>} [warnings] By UID.
 */
export function linkOwners(lists, warnings) {
  /** @type {Branch[]} */
  const branches = lists.flatMap(([kind, list]) =>
    list.map((object) => ({ kind, object, children: [], pods: [], warning: warnings?.get(object.metadata.uid) })),
  );

  const byUid = new Map(branches.map((branch) => [branch.object.metadata.uid, branch]));
  for (const branch of branches) {
    const { ownerReferences = [], namespace } = branch.object.metadata;
    const owner = byUid.get((ownerReferences.find(({ controller }) => controller) ?? ownerReferences[0])?.uid);
    // Users write these references, so they can form a cycle or a very long chain.
    if (!owner || owner.object.metadata.namespace !== namespace || rank(owner) >= rank(branch)) continue;
    branch.owner = owner;
    owner.children.push(branch);
  }

  for (const branch of branches) {
    const pod = asPod(branch);
    if (pod) for (const { pods } of listLineage(branch)) pods.push(pod);
  }

  return branches;
}

/** Returns the branches from the root down to `branch`. @param {Branch} branch */
export function listLineage(branch) {
  const lineage = [branch];
  for (let above = branch.owner; above; above = above.owner) lineage.push(above);
  return lineage.reverse();
}

/** Returns `branch` and all its descendants. @param {Branch} branch @returns {Branch[]} */
export const listFamily = (branch) => [branch, ...branch.children.flatMap(listFamily)];

/** @param {Branch} branch */
export const asPod = ({ kind, object }) => (kind === 'Pod' ? /** @type {Pod} */ (object) : undefined);

/** @param {Branch} branch */
export const asWorkload = ({ kind, object }) => (kind === 'Pod' ? undefined : /** @type {Workload} */ (object));

/** Returns the Pod template of a branch. A Pod is its own template. @param {Branch} branch @returns {Template} */
export function templateOf(branch) {
  const spec = asWorkload(branch)?.spec;
  return asPod(branch) ?? (spec?.jobTemplate?.spec ?? spec)?.template ?? {};
}

/** @param {Branch} branch */
export function listImages(branch) {
  const { containers = [], initContainers = [] } = templateOf(branch).spec ?? {};
  return [...new Set([...containers, ...initContainers].map(({ image }) => image))];
}

/** Returns the revision of a Deployment or ReplicaSet, and 0 for other kinds. @param {Branch} branch */
export const revisionOf = ({ object }) =>
  Number(object.metadata.annotations?.['deployment.kubernetes.io/revision'] ?? 0);
