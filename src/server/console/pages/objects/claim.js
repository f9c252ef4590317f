// The details of a PersistentVolumeClaim: why it is not bound, which Pods use it, and whether it has a good backup.

import { judgeBackups, readVolumeStatus } from '../../lib/claim-backups.js';
import { scheduleOf } from '../../lib/claims.js';
import { POLL_MS } from '../../lib/clusters.js';
import { resourcePath, useGet } from '../../lib/data.js';
import { PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES } from '../../lib/kinds.js';
import { may } from '../../lib/kubernetes.js';
import { badge, card, facts, loaded, time } from '../../lib/parts.js';
import { Reader } from '../../lib/reader.js';
import { html, nothing } from '../../lib/view.js';
import { useClaims } from '../storage/data.js';
import { healthBadge } from '../workloads/parts.js';
import { healthNotice, linkList } from './parts.js';

/**
 * @import { KubeObject, Loaded } from '../../lib/data.js'
 * @import { Claim } from '../../lib/claims.js'
 */

/** @param {import('../../lib/kinds.js').Kind} kind @param {string} name @returns {Loaded<KubeObject>} */
const useNamed = (kind, name) => useGet(resourcePath(kind, '', name), { everyMs: POLL_MS });

/** @param {Claim} claim */
export function drawClaim(claim) {
  const { metadata, spec = {} } = claim;
  const reader = new Reader();
  const judged = useClaims(reader, metadata.namespace ?? '')?.find(
    ({ object }) => object.metadata.uid === metadata.uid,
  );
  const users = judged?.users.map((pod) => pod.metadata.name) ?? [];

  /** @param {import('../../lib/kinds.js').Kind} kind */
  const linkTo = (kind, name = '') => linkList('objects', kind, undefined, name ? [name] : []);
  const details = facts([
    ['Health', judged ? healthBadge(judged.health) : '–'],
    ['Class', linkTo(STORAGE_CLASSES, spec.storageClassName)],
    ['Volume', linkTo(PERSISTENT_VOLUMES, spec.volumeName)],
    ['Pods', linkList('workloads', PODS, metadata.namespace, users)],
  ]);
  return [healthNotice(judged?.health), card('Details', details), drawBackups(claim), reader.drawGaps()];
}

/** @param {Claim} claim */
function drawBackups(claim) {
  const { volumeName, storageClassName } = claim.spec ?? {};
  if (!volumeName) return nothing;
  const mayRead = may('get', PERSISTENT_VOLUMES, { name: volumeName });
  if (mayRead === undefined) return nothing;
  if (!mayRead) {
    return card('Backups', html`<p class="muted">You may not read the volume, so only the Events show results.</p>`);
  }

  const hasClass = storageClassName && may('get', STORAGE_CLASSES, { name: storageClassName });
  const every = scheduleOf(claim, hasClass ? useNamed(STORAGE_CLASSES, storageClassName).value : undefined);

  /** @param {KubeObject} volume */
  const drawFacts = (volume) => {
    const status = readVolumeStatus(volume);
    const { tone, text, message } = judgeBackups(every, status, Date.now() / 1000);
    return facts([
      ['State', html`${badge(tone, text)} ${message}`],
      ['Schedule', every === 'off' ? 'None' : `Every ${every}`],
      ['Last good backup', status.backed_up_at ? time(status.backed_up_at) : 'None'],
    ]);
  };

  return card('Backups', loaded(useNamed(PERSISTENT_VOLUMES, volumeName), drawFacts));
}
