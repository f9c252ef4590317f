// The card that shows whether a PersistentVolumeClaim has a good backup.

import { BACKUP_EVERY, judgeBackups, readVolumeStatus } from '../../lib/claim-backups.js';
import { POLL_MS } from '../../lib/clusters.js';
import { resourcePath, useGet } from '../../lib/data.js';
import { PERSISTENT_VOLUMES, STORAGE_CLASSES } from '../../lib/kinds.js';
import { may } from '../../lib/kubernetes.js';
import { badge, card, facts, loaded, time } from '../../lib/parts.js';
import { html, nothing } from '../../lib/view.js';

/**
 * @import { KubeObject, Loaded } from '../../lib/data.js'
 * @typedef {KubeObject & {spec?: {volumeName?: string, storageClassName?: string}}} Claim
 */

/** @param {import('../../lib/kinds.js').Kind} kind @param {string} name @returns {Loaded<KubeObject>} */
const useNamed = (kind, name) => useGet(resourcePath(kind, '', name), { everyMs: POLL_MS });

/** @param {Claim} claim */
export function drawClaim({ metadata, spec: { volumeName, storageClassName } = {} }) {
  if (!volumeName) return nothing;
  const mayRead = may('get', PERSISTENT_VOLUMES, { name: volumeName });
  if (mayRead === undefined) return nothing;
  if (!mayRead) {
    return card('Backups', html`<p class="muted">You may not read the volume, so only the Events show results.</p>`);
  }

  const hasClass = storageClassName && may('get', STORAGE_CLASSES, { name: storageClassName });
  const ofClass = hasClass ? useNamed(STORAGE_CLASSES, storageClassName).value?.metadata.annotations : undefined;
  const every = metadata.annotations?.[BACKUP_EVERY] ?? ofClass?.[BACKUP_EVERY] ?? 'off';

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
