// Polls the status of the control plane, and computes rates from successive samples of it.

import { request } from './client.js';
import { useLoad } from './data.js';
import { use } from './view.js';

/**
 * @typedef {{uptime_ms: number, requests: number, total_us: number}} Traffic
 * @typedef {{name: string, expires_at: number, renewed_from?: number, authority: string}} Certificate
 * @typedef {{taken_at?: number, bytes: number, error?: string}} Outcome
 * @typedef {{alarm?: string, every_seconds: number, target?: string, local: Outcome, upload: Outcome,
 *   read_back: Outcome}} BackupStatus
 * @typedef {{cluster: string, cluster_name: string, namespace: string, claim: string, age_seconds?: number | null,
 *   is_overdue: boolean, cause: string}} ClaimAtRisk
 * @typedef {{scheduled: number, at_risk: number, examples: ClaimAtRisk[]}} ClaimBackups
 * @typedef {{id: number, attempt: number, replicas: {id: number, instance?: string, is_done: boolean}[],
 *   agents?: {is_done: boolean, restarted: number}, stopped?: 'cancelled' | {failed: string}}} Roll
 * @typedef {{version: string, disk_free_percent?: number, certificates?: Certificate[], backups?: BackupStatus,
 *   claim_backups?: ClaimBackups, traffic?: Traffic,
 *   restart?: {instance: string, url?: string, is_ready: boolean, state: {roll?: Roll}}}} About
 * @typedef {{id: number, address: string, voter: boolean, lag_entries?: number, last_contact_ms?: number,
 *   log_sync_us?: number, disk_is_slow?: boolean, about?: About}} Member
 * @typedef {{id: number, summary: string, alarms: string[], leader?: number, term: number, revision: number,
 *   cluster_time_ms: number, failures_tolerated: number, members: Member[], silent_voters?: number[],
 *   unready_voters?: number[], loading_voters?: number[]}} Status
 * @typedef {{at: number, requests?: number, latency?: number, lag?: number}} Sample
 */

const EVERY_MS = 1000;
const SAMPLES_SECONDS = 120;
/** A replica that has not answered for longer than this counts as down. */
const SILENCE_MS_MAX = 2000;

/** @param {AbortSignal} signal @returns {Promise<Status>} */
export const readStatus = (signal) => request('/api/admin/status?from=leader', { signal, leaderless: true });

/** Returns the latest status and the recent samples. Only operators may read the status. */
export function useStatus() {
  const recorder = use('recorder', () => new Recorder());
  const { value, error } = useLoad('status', async (signal) => recorder.add(await readStatus(signal)), EVERY_MS);
  return { value, error, samples: recorder.samples };
}

class Recorder {
  /** @type {Sample[]} */
  samples = [];
  /** The last two different request counters of each replica. @type {Map<number, Traffic[]>} */
  counts = new Map();

  /** @param {Status} status */
  add(status) {
    /** @type {Sample} */
    const sample = { at: Date.now() / 1000 };
    let busyMs = 0;
    for (const { id, about, lag_entries } of status.members) {
      if (typeof lag_entries === 'number') sample.lag = Math.max(sample.lag ?? 0, lag_entries);
      if (!about?.traffic || !answers(status, id)) continue;

      const now = about.traffic;
      const before = this.counts.get(id)?.find(({ uptime_ms }) => uptime_ms !== now.uptime_ms) ?? now;
      this.counts.set(id, [now, before]);

      const ms = now.uptime_ms - before.uptime_ms;
      if (ms <= 0 || now.requests < before.requests) continue;
      sample.requests = (sample.requests ?? 0) + (1000 * (now.requests - before.requests)) / ms;
      busyMs += (now.total_us - before.total_us) / ms;
    }

    if (sample.requests) sample.latency = busyMs / sample.requests;
    this.samples = [...this.samples.filter(({ at }) => sample.at - at <= SAMPLES_SECONDS), sample];
    return status;
  }
}

/**
 * Whether the status comes from a working leader. Only a leader knows how far the other replicas have replicated.
 * @param {Status} status
 */
export const isLed = (status) => status.leader === status.id && !status.alarms.some((text) => /^no leader/.test(text));

/** @param {Status} status @param {number} id */
export function answers(status, id) {
  const contactMs = status.members.find((member) => member.id === id)?.last_contact_ms;
  if (typeof contactMs === 'number') return contactMs <= SILENCE_MS_MAX;
  return id === status.id || (!isLed(status) && !status.silent_voters?.includes(id));
}

/**
 * Whether a replica serves clients. It may answer heartbeats without doing so.
 * @param {Status} status @param {number} id
 */
export const serves = (status, id) => answers(status, id) && !status.unready_voters?.includes(id);

/** @param {Status} status @param {Member} member */
export function roleOf(status, member) {
  if (!member.voter) return 'learner';
  if (!isLed(status)) return 'voter';
  return member.id === status.leader ? 'leader' : 'follower';
}

/** @param {Status} status @param {Member} member @returns {[import('./parts.js').Tone, string]} */
export function healthOf(status, member) {
  if (!answers(status, member.id)) return ['bad', 'No answer'];

  const isServing = isLed(status) && serves(status, member.id);
  if (isServing && status.loading_voters?.includes(member.id)) return ['warn', 'Loading indexes'];

  const isReady = isServing && member.about?.restart?.is_ready !== false;
  if (!isReady) return ['warn', 'Not ready'];
  return member.disk_is_slow ? ['warn', 'Slow disk'] : ['ok', 'Ready'];
}

/**
 * Returns when the newest backup that passed this step was taken, or 0.
 * @param {Status} status
 * @param {'local' | 'upload' | 'read_back'} step
 */
export function newestBackup(status, step) {
  return Math.max(0, ...status.members.map(({ about }) => about?.backups?.[step].taken_at ?? 0));
}
