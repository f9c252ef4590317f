// Judges the backups of a PersistentVolumeClaim, from the annotations of the claim, its volume and its StorageClass.

import { duration } from './format.js';

/**
 * @typedef {{at?: number, is_failed?: boolean, message?: string}} Outcome
 * @typedef {{backed_up_at?: number, backup?: Outcome, maintenance?: Outcome, is_damaged?: boolean}} VolumeStatus
 */

export const BACKUP_EVERY = 'volumes.quilt.sh/backup-every';
/** The control plane reports a backup as overdue after two periods plus this time. */
const SLACK_SECONDS = 30;
/** The period that the control plane uses instead of an invalid one. */
const RETRY_SECONDS = 300;
/** @type {Record<string, number>} */
const UNITS = { h: 3600, m: 60, s: 1, ms: 1e-3 };

/** Returns the seconds of a period such as `1h30m`. @param {string} text */
function parsePeriod(text) {
  const parts = [...text.matchAll(/([\d.]{1,20})(ms|h|m|s)/gy)];
  const seconds = parts.reduce((sum, [, number, unit]) => sum + Number(number) * UNITS[unit], 0);
  return parts.map(([part]) => part).join('') === text && seconds >= 10 ? seconds : RETRY_SECONDS;
}

/**
 * Reads the backup status from a volume's annotation. An unreadable status counts as empty.
 * @param {import('./data.js').KubeObject} volume @returns {VolumeStatus}
 */
export function readVolumeStatus(volume) {
  try {
    const status = JSON.parse(volume.metadata.annotations?.['volumes.quilt.sh/status'] ?? '{}');
    return { ...status, backed_up_at: Number(status.backed_up_at) || undefined };
  } catch {
    return {};
  }
}

/**
 * @param {string} every The period, or `off`.
 * @param {VolumeStatus} status @param {number} now In Unix seconds.
 * @returns {import('./health.js').Health}
 */
export function judgeBackups(every, { backed_up_at, backup, maintenance, is_damaged }, now) {
  const [failure, failedCheck] = [backup, maintenance].map((outcome) => (outcome?.is_failed ? outcome : undefined));
  if (is_damaged) return { tone: 'bad', text: 'Damaged', message: (failure ?? failedCheck)?.message };
  if (every === 'off') return { tone: 'idle', text: 'Not scheduled' };
  if (failedCheck) return { tone: 'bad', text: 'Verification failed', message: failedCheck.message };

  const message = failure?.message;
  if (!backed_up_at) return { tone: failure ? 'bad' : 'warn', text: 'No good backup yet', message };

  const age = now - backed_up_at;
  if (age > 2 * parsePeriod(every) + SLACK_SECONDS) {
    return { tone: 'bad', text: `No good backup for ${duration(age)}`, message };
  }
  return failure ? { tone: 'warn', text: 'Last backup failed', message } : { tone: 'ok', text: 'Backed up' };
}
