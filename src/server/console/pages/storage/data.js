// Watches what the health of PersistentVolumeClaims depends on.

import { judgeBackups, readVolumeStatus } from '../../lib/claim-backups.js';
import { findClass, indexUsers, judgeClaim, scheduleOf } from '../../lib/claims.js';
import { indexWarnings } from '../../lib/health.js';
import { CLAIMS, EVENTS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES } from '../../lib/kinds.js';
import { keyOf } from '../../lib/traffic.js';
import { memo } from '../../lib/view.js';

/**
 * @import { Claim, StorageClass } from '../../lib/claims.js'
 * @import { KubeObject } from '../../lib/data.js'
 * @import { Health } from '../../lib/health.js'
 * @import { KubeEvent, Pod } from '../../lib/kubernetes.js'
 * @typedef {{object: Claim, health: Health, users: Pod[], backups?: Health}} JudgedClaim `backups` is undefined if the
 * claim has no volume, or if that is not known.
 */

/** How often backups are judged again while nothing changes, since they become overdue with time. */
const JUDGE_EVERY_SECONDS = 10;

/**
 * Returns the claims with their health, or undefined until they have been read.
 * @param {import('../../lib/reader.js').Reader} reader @param {string} namespace @returns {JudgedClaim[] | undefined}
 */
export function useClaims(reader, namespace) {
  /** @type {Claim[] | undefined} */
  const claims = reader.list(CLAIMS, { namespace });
  if (!claims?.length) return claims && [];

  /** @type {StorageClass[] | undefined} */
  const classes = reader.list(STORAGE_CLASSES);
  /** @type {KubeObject[] | undefined} */
  const volumes = claims.some(({ spec }) => spec?.volumeName) ? reader.list(PERSISTENT_VOLUMES) : undefined;
  /** @type {Pod[] | undefined} */
  const pods = reader.list(PODS, { namespace });
  /** @type {KubeEvent[] | undefined} */
  const events = reader.list(EVENTS, { namespace, fieldSelector: 'type=Warning' });

  const now = Date.now() / 1000;
  return memo('claims', [claims, classes, volumes, pods, events, Math.floor(now / JUDGE_EVERY_SECONDS)], () => {
    const usersByClaim = indexUsers(pods ?? []);
    const warnings = indexWarnings(events ?? []);
    const volumesByName = new Map(volumes?.map((volume) => [volume.metadata.name, volume]));

    return claims.map((object) => {
      const users = usersByClaim.get(keyOf(object.metadata)) ?? [];
      const health = judgeClaim(object, { classes, users, warning: warnings.get(object.metadata.uid)?.message });

      const volume = volumesByName.get(object.spec?.volumeName ?? '');
      const every = scheduleOf(object, findClass(object, classes));
      return {
        object,
        health,
        users,
        backups: classes && volume && judgeBackups(every, readVolumeStatus(volume), now),
      };
    });
  });
}
