// The page Backups: the backups on the current replica and in the bucket, their schedule, and restores from them.
// It also lists the volume claims that lack a good backup, and says how many have no schedule.

import { BACKUP_EVERY } from '../lib/claim-backups.js';
import { findClass, scheduleOf } from '../lib/claims.js';
import { request, withQuery } from '../lib/client.js';
import { clusterLabel, findCluster } from '../lib/clusters.js';
import { connection } from '../lib/connection.js';
import { useGet, useLoad } from '../lib/data.js';
import { openDialog, ttlField } from '../lib/dialog.js';
import {
  bytes,
  capitalize,
  dateAndClock,
  duration,
  exactDuration,
  flags,
  parseDuration,
  plural,
  shell,
} from '../lib/format.js';
import { CLAIMS, STORAGE_CLASSES } from '../lib/kinds.js';
import { badge, button, card, emptyState, facts, loaded, notice, pageHeader, picker, time } from '../lib/parts.js';
import { Reader } from '../lib/reader.js';
import { openRestore } from '../lib/restore.js';
import { href } from '../lib/router.js';
import { isAdmin } from '../lib/session.js';
import { useStatus } from '../lib/status.js';
import { table } from '../lib/table.js';
import { html, nothing, redraw } from '../lib/view.js';

/** @import { Loaded } from '../lib/data.js' */
/** @import { ClaimAtRisk } from '../lib/status.js' */
/** @import { Cluster } from './clusters.js' */
/**
 * @typedef {{name: string, taken_at: number, reason: string, bytes: number}} Backup
 * @typedef {{replica?: number, backups: Backup[], errors: string[]}} BackupList
 * @typedef {{every_seconds: number, keep: number, keep_daily: number, keep_weekly: number,
 *   target?: {url: string}}} Schedule
 */

const PATH = '/api/admin/backups';
/** The options for requests that read or write a whole backup. */
const SLOW = { timeoutMs: 600_000 };
/** The interval of polling, which is long because each list also causes a request to the bucket. */
const LIST_EVERY_MS = 15_000;

export function render() {
  /** @type {Loaded<BackupList>} */
  const list = useLoad(
    `backups of ${connection.info?.replica}`,
    () => request(PATH, { leaderless: true }),
    LIST_EVERY_MS,
  );
  /** @type {Loaded<Schedule>} */
  const schedule = useGet(`${PATH}/schedule`, { everyMs: LIST_EVERY_MS });

  const { value } = schedule;
  const actions = [
    value && button('Change schedule', () => openSchedule(value)),
    button('Back up now', openBackup, { kind: 'primary', icon: 'plus' }),
  ];
  const subtitle = 'Each has the objects of all clusters, but no data of claims. A part can be restored alone.';

  return html`${pageHeader('Backups', subtitle, isAdmin() ? actions : nothing)}
    <div class="split">
      ${card('Schedule', loaded(schedule, drawSchedule))}${card('Verification', loaded(useStatus(), drawVerification))}
    </div>
    ${card('Claims', [drawUnscheduled(), drawScheduled(useStatus().value)])}${loaded(list, drawList)}`;
}

/** Draws a warning if claims of the chosen cluster have data, but no schedule. */
function drawUnscheduled() {
  const cluster = findCluster();
  if (!cluster || connection.state === 'leaderless') return nothing;

  const reader = new Reader();
  /** @type {import('../lib/claims.js').Claim[] | undefined} */
  const claims = reader.list(CLAIMS);
  /** @type {import('../lib/claims.js').StorageClass[] | undefined} */
  const classes = reader.list(STORAGE_CLASSES);
  if (!claims || !classes) return reader.drawGaps();

  const bound = claims.filter(({ status }) => status?.phase === 'Bound');
  const unscheduled = bound.filter((claim) => scheduleOf(claim, findClass(claim, classes)) === 'off');
  if (unscheduled.length === 0) return nothing;

  const url = href('storage', { namespace: '', q: 'not scheduled' });
  return notice(
    'warn',
    html`<p><a href=${url}>${unscheduled.length} of ${plural(bound.length, 'claim')} with data</a> in the
      cluster ${clusterLabel(cluster)} ${unscheduled.length === 1 ? 'is' : 'are'} not backed up regularly.</p>
      <p class="muted">Set a bucket, and give the claims or their class the annotation
        <code>${BACKUP_EVERY}: 24h</code>.</p>`,
  );
}

/** @param {import('../lib/status.js').Status | undefined} status */
function drawScheduled(status) {
  const report = status?.members.find(({ id }) => id === (status.leader ?? status.id))?.about?.claim_backups;
  if (!report) return nothing;
  const { scheduled, at_risk, examples } = report;
  if (scheduled + at_risk === 0) return html`<p>No claim of any cluster is backed up regularly.</p>`;
  if (at_risk === 0) {
    return html`<p>${badge('ok', 'None overdue')} of ${plural(scheduled, 'claim')} with a schedule in all clusters</p>`;
  }

  /** @param {ClaimAtRisk} claim */
  const key = ({ cluster, namespace, claim }) => `${cluster} ${namespace} ${claim}`;
  /** @type {import('../lib/table.js').Column<ClaimAtRisk>[]} */
  const columns = [
    { title: 'Claim', cell: ({ namespace, claim }) => `${namespace}/${claim}` },
    { title: 'Cluster', cell: ({ cluster_name }) => cluster_name, wide: true },
    { title: 'State', cell: ({ is_overdue }) => badge('bad', is_overdue ? 'Overdue' : 'Verification failed') },
    {
      title: 'Last good backup',
      cell: ({ age_seconds }) => (typeof age_seconds === 'number' ? `${duration(age_seconds)} ago` : 'None'),
    },
    { title: 'Cause', cell: ({ cause }) => cause, wide: true },
  ];
  const lack = notice('bad', `${plural(at_risk, 'claim lacks', 'claims lack')} a good backup.`);
  return [lack, table({ label: 'Claims at risk', rows: examples, key, columns })];
}

/** @param {Schedule} schedule */
function drawSchedule({ every_seconds, keep, keep_daily, keep_weekly, target }) {
  const noBucket = html`None. To add one, see<br><code>quiltd backup schedule --help</code>`;
  return facts([
    ['Taken', every_seconds ? `Every ${exactDuration(every_seconds)}` : badge('warn', 'Off')],
    ['Kept', `The newest ${keep}, ${keep_daily} daily and ${keep_weekly} weekly`],
    ['Bucket', target?.url ?? noBucket],
  ]);
}

/** @param {import('../lib/status.js').Status} status */
function drawVerification({ id: own, members }) {
  /** @param {string} success @param {import('../lib/status.js').Outcome} [outcome] */
  const describe = (success, outcome) => {
    if (outcome?.error) return html`${badge('bad', 'Failed')} ${outcome.error}`;
    if (!outcome?.taken_at) return badge('idle', outcome ? 'None yet' : 'Unknown');
    return html`${badge('ok', success)} <span class="muted">taken ${time(outcome.taken_at)}</span>`;
  };

  /** @type {Parameters<typeof facts>[0]} */
  const rows = members.map(({ id, about }) => [`Replica ${id}`, describe('Verified', about?.backups?.local)]);
  const { target, upload, read_back } = members.find(({ id }) => id === own)?.about?.backups ?? {};
  if (target) rows.push(['Upload', describe('Stored', upload)], ['Daily download', describe('Verified', read_back)]);
  return facts(rows);
}

/** @param {BackupList} list */
function drawList({ replica, backups, errors }) {
  /** @param {Backup} backup */
  const actions = (backup) => {
    const title = `backup of ${dateAndClock(backup.taken_at)}`;
    return [
      button('Verify', () => openVerification(backup, title), { kind: 'quiet', label: `Verify ${title}` }),
      button('Restore', () => openChoice(backup, title), { label: `Restore from ${title}` }),
    ];
  };

  /** @type {import('../lib/table.js').Column<Backup>[]} */
  const columns = [
    { title: 'Taken', cell: ({ taken_at }) => dateAndClock(taken_at), sort: ({ taken_at }) => taken_at },
    { title: 'Age', cell: ({ taken_at }) => time(taken_at), wide: true },
    { title: 'Reason', cell: ({ reason }) => capitalize(reason), wide: true },
    { title: 'Place', cell: ({ name }) => (name.startsWith('s3://') ? 'Bucket' : `Replica ${replica}`), wide: true },
    { title: 'Size', cell: (backup) => bytes(backup.bytes), numeric: true, wide: true },
    { title: '', cell: (backup) => (isAdmin() ? actions(backup) : nothing) },
  ];

  const empty = card('', emptyState('No backups yet', `Replica ${replica} has none on its disk.`, 'backups'));
  return html`${errors.map((error) => notice('bad', error))}
    ${table({ label: 'Backups', rows: backups, key: ({ name }) => name, columns, empty, sortBy: '-Taken' })}
    <p class="muted">Each replica keeps its own files. These are those of replica ${replica}, which answers now.</p>`;
}

function openBackup() {
  openDialog({
    title: 'Back up now',
    intro: `Replica ${connection.info?.replica} takes and verifies a backup, and uploads it if there is a bucket.`,
    command: () => 'quiltd backup take',
    confirm: 'Back up',
    run: async () => {
      /** @type {BackupList} */
      const { errors } = await request(PATH, { method: 'POST', once: true, ...SLOW });
      if (errors.length > 0) throw new Error(errors.join('; '));
      return 'Took a backup';
    },
  });
}

/** @param {Schedule} schedule */
function openSchedule({ every_seconds, keep, keep_daily, keep_weekly }) {
  const number = /** @type {const} */ ({ type: 'number', required: true });
  openDialog({
    title: 'Change schedule',
    fields: [
      { ...ttlField('Every', every_seconds ? exactDuration(every_seconds) : ''), name: 'every' },
      { name: 'keep', label: 'Newest backups to keep', value: `${keep}`, ...number },
      { name: 'keep-daily', label: 'Daily backups to keep', value: `${keep_daily}`, ...number },
      { name: 'keep-weekly', label: 'Weekly backups to keep', value: `${keep_weekly}`, ...number },
    ],
    command: (values) => `quiltd backup schedule ${shell(...flags({ off: !values.every, ...values }))}`,
    confirm: 'Save',
    run: async ({ every, ...kept }) => {
      const numbers = Object.entries(kept).map(([name, value]) => [name.replace('-', '_'), Number(value)]);
      const body = { every_seconds: parseDuration(every) ?? 0, ...Object.fromEntries(numbers) };
      await request(`${PATH}/schedule`, { method: 'PATCH', body });
      return 'Saved the schedule';
    },
  });
}

/** @param {string} name @param {AbortSignal} signal @returns {Promise<{clusters: Cluster[]}>} */
const readClusters = (name, signal) => request(withQuery(`${PATH}/clusters`, { name }), { signal, ...SLOW });

/** @param {Backup} backup @param {string} title */
function openVerification({ name }, title) {
  openDialog({
    title: `Verify the ${title}`,
    intro: 'The replica opens it as for a restore. The command also checks each row.',
    command: () => `quiltd backup verify ${shell(name)} --root-key root.key`,
    confirm: 'Verify',
    run: async (_values, _plan, _progress, signal) => {
      const { clusters } = await readClusters(name, signal);
      return notice('ok', `The backup can be read, and has ${plural(clusters.length, 'cluster')}.`);
    },
  });
}

/** Asks which cluster of a backup to restore. @param {Backup} backup @param {string} title */
function openChoice({ name: from }, title) {
  let chosen = findCluster()?.id;
  /** @param {Cluster[]} clusters */
  const pick = (clusters) => clusters.find(({ id }) => id === chosen) ?? clusters[0];
  openDialog({
    title: `Restore from the ${title}`,
    intro: 'Choose a cluster of this backup. You see the plan before anything changes.',
    plan: (_, signal) => readClusters(from, signal),
    show: ({ clusters }) => {
      const choices = clusters.map(({ id, name }) => {
        const existing = findCluster(id);
        return [id, existing ? clusterLabel(existing) : `${name} (deleted)`];
      });
      chosen = pick(clusters).id;
      return picker('Cluster to restore', chosen, choices, (id) => {
        chosen = id;
        redraw();
      });
    },
    command: () => shell('quiltd', 'restore', ...flags({ cluster: chosen, from, 'dry-run': true })),
    confirm: 'Continue',
    run: async (_, { clusters }) => {
      const { id, name } = pick(clusters);
      openRestore({ title: `Restore ${name} from the ${title}`, cluster: id, from });
      return undefined;
    },
  });
}
