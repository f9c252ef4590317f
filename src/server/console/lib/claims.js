// Judges whether a PersistentVolumeClaim is bound or can be, and finds the Pods that use it.

import { BACKUP_EVERY } from './claim-backups.js';
import { hasEnded } from './health.js';

/**
 * @import { KubeObject } from './data.js'
 * @import { Health } from './health.js'
 * @import { Pod, Quantities } from './kubernetes.js'
 * @typedef {KubeObject & {spec?: {volumeName?: string, storageClassName?: string, resources?: {requests?: Quantities}},
 *   status?: {phase?: string, capacity?: Quantities}}} Claim
 * @typedef {KubeObject & {provisioner?: string, volumeBindingMode?: string}} StorageClass
 */

/** Returns the names of a Pod's claims, with those of its ephemeral volumes. @param {Pod} pod */
export function listClaimNames({ metadata, spec }) {
  return (spec.volumes ?? []).flatMap(({ name, persistentVolumeClaim, ephemeral }) =>
    ephemeral ? `${metadata.name}-${name}` : (persistentVolumeClaim?.claimName ?? []),
  );
}

/** Returns the Pods that use each claim, by `NAMESPACE/NAME` of the claim. @param {Pod[]} pods */
export function indexUsers(pods) {
  /** @type {Map<string, Pod[]>} */
  const users = new Map();
  for (const pod of pods) {
    for (const name of new Set(listClaimNames(pod))) {
      const key = `${pod.metadata.namespace}/${name}`;
      if (!users.get(key)?.push(pod)) users.set(key, [pod]);
    }
  }
  return users;
}

/** @param {Claim} claim @param {StorageClass[] | undefined} classes */
export const findClass = ({ spec }, classes) =>
  classes?.find(({ metadata }) => metadata.name === spec?.storageClassName);

/** Returns the period of a claim's backups, or `off`. @param {Claim} claim @param {StorageClass} [storageClass] */
export const scheduleOf = ({ metadata }, storageClass) =>
  metadata.annotations?.[BACKUP_EVERY] ?? storageClass?.metadata.annotations?.[BACKUP_EVERY] ?? 'off';

/**
 * @param {Claim} claim
 * @param {{classes?: StorageClass[], users: Pod[], warning?: string}} context `classes` is undefined if they could not
 * be read. `warning` is the message of the claim's newest warning Event.
 * @returns {Health}
 */
export function judgeClaim(claim, { classes, users, warning }) {
  const { volumeName, storageClassName: className } = claim.spec ?? {};
  const phase = claim.status?.phase;
  if (claim.metadata.deletionTimestamp) return { tone: 'idle', text: 'Terminating' };
  if (phase === 'Bound') return { tone: 'ok', text: 'Bound' };
  if (phase === 'Lost') return { tone: 'bad', text: 'Lost', message: warning ?? `Its volume ${volumeName} is gone.` };
  if (volumeName)
    return { tone: 'warn', text: 'Pending', message: warning ?? `It waits for the volume ${volumeName}.` };
  if (!className) return { tone: 'warn', text: 'Pending', message: warning ?? 'It has no class, and no volume fits.' };

  const storageClass = findClass(claim, classes);
  if (classes && !storageClass) {
    const known = classes.map(({ metadata }) => metadata.name).join(', ') || 'none';
    const message = `The StorageClass ${className} does not exist. The cluster has: ${known}.`;
    return { tone: 'bad', text: 'Unknown class', message };
  }

  // The warning about a missing class outlives its cause.
  const isOutdated = storageClass && /^storageclass\S* ".*" not found$/.test(warning ?? '');
  if (warning && !isOutdated) return { tone: 'bad', text: 'Cannot be bound', message: warning };

  const isUsed = users.some((pod) => !hasEnded(pod));
  if (!isUsed && !storageClass) return { tone: 'info', text: 'Pending' };
  if (!isUsed && storageClass?.volumeBindingMode === 'WaitForFirstConsumer') {
    return { tone: 'idle', text: 'Waits for a Pod' };
  }

  const provisioner = storageClass?.provisioner ?? `of the class ${className}`;
  return { tone: 'warn', text: 'Pending', message: `The provisioner ${provisioner} has not created a volume for it.` };
}
