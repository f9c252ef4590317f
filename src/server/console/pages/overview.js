// The page Overview: whether all is well, and what to do if not. Its part about the control plane works without a
// leader.

import { chart } from '../lib/chart.js';
import { request, withQuery } from '../lib/client.js';
import { clusterLabel, findCluster, POLL_MS, useClusters } from '../lib/clusters.js';
import { connection } from '../lib/connection.js';
import { clusterPath, useLoad } from '../lib/data.js';
import { capitalize, count, plural } from '../lib/format.js';
import { icon } from '../lib/icons.js';
import { badge, card, command, emptyState, loaded, notice, pageHeader, stat, time } from '../lib/parts.js';
import { href, route } from '../lib/router.js';
import { session } from '../lib/session.js';
import { answers, isLed, newestBackup, useStatus } from '../lib/status.js';
import { table } from '../lib/table.js';
import { html, nothing } from '../lib/view.js';
import { drawCluster } from './overview/cluster.js';
import { replicaColumns } from './replicas.js';

/** @import { Tone } from '../lib/parts.js' */
/** @typedef {{revision: number, time?: string, user?: string, action: string, kind: string, name: string}} Change */

const READ_LOG = 'journalctl -u quiltd -n 20';
/**
 * Patterns of alarms, each with advice and a command. The first pattern that matches applies.
 * @type {[RegExp, string, string][]}
 */
const REMEDIES = [
  [
    /^no leader/,
    'Nothing is lost. Start stopped replicas, or repair the network between them. On each host:',
    READ_LOG,
  ],
  [/^degraded|far behind/, 'Look why on the host of that replica, and start it if it has stopped:', READ_LOG],
  [/not committed|hangs:/, 'See what the replicas wait for. On each host:', READ_LOG],
  [/root key/, 'Keep a copy of the root key away from the replicas:', 'quiltd operator keys export root.key'],
  [/backup/, 'Take a backup now, which shows what fails:', 'quiltd backup take'],
  [/certificate/, 'See which certificates need renewal:', 'quiltd operator certs list'],
  [/clock/, 'Check the time service on that host:', 'timedatectl status'],
  [/disk/, 'Check the disk of the data directory on that host:', 'df -h /var/lib/quiltd'],
  [/./, 'Collect the status and the recent log of all replicas:', 'quiltd operator debug'],
];
/** @type {Record<string, [Tone, string]>} */
const ACTIONS = { create: ['ok', 'Created'], update: ['info', 'Changed'] };

export function render() {
  return html`${pageHeader('Overview')}${session.isOperator ? loaded(useStatus(), forOperator) : forTenant()}`;
}

/** @param {Tone} tone @param {string} sentence @param {string} note */
function health(tone, sentence, note) {
  const isKnown = connection.state !== 'searching';
  const shown = isKnown ? tone : 'idle';
  return html`<div class="health tone-${shown}">
    ${icon(shown)}
    <div>
      <h2 id="health">${capitalize(sentence)}</h2>
      <p class="muted">${isKnown ? note : 'This is the last state that a replica has reported.'}</p>
    </div>
  </div>`;
}

/** @param {string} text */
function alarm(text) {
  const [, advice, remedy = ''] = REMEDIES.find(([pattern]) => pattern.test(text)) ?? [];
  // Some alarms already name their command. Alarms about single claims come after an alarm that names it.
  const help = /^claim |quiltd /.test(text) ? nothing : html`<p class="muted">${advice}</p>${command(remedy)}`;
  return notice(text.startsWith('no leader') ? 'bad' : 'warn', html`<p>${capitalize(text)}</p>${help}`);
}

/** @param {import('../lib/status.js').Status} status */
function forOperator(status) {
  const { alarms, members, summary } = status;
  const { samples } = useStatus();
  const clusters = useClusters().value;
  const tenants = clusters && `of ${plural(new Set(clusters.map(({ tenant_id }) => tenant_id)).size, 'tenant')}`;
  const [backup, upload] = [newestBackup(status, 'local'), newestBackup(status, 'upload')];

  const tone = summary.startsWith('healthy') ? 'ok' : 'warn';
  const note = `The control plane has ${plural(alarms.length, 'alarm')} · revision ${count(status.revision)}`;
  const answering = `${members.filter(({ id }) => answers(status, id)).length} of ${members.length}`;
  const columns = replicaColumns(status);
  const replicas = table({ label: 'Replicas', rows: members, key: ({ id }) => `${id}`, columns });

  return html`${card('', [health(isLed(status) ? tone : 'bad', summary, note), alarms.map(alarm)])}${chosenCluster()}
    <div class="stats">
      ${stat('Failures tolerated', isLed(status) ? status.failures_tolerated : 0, 'without an outage')}
      ${stat('Replicas', answering, isLed(status) ? 'answer the leader' : `answer replica ${status.id}`)}
      ${stat('Clusters', clusters?.length ?? '–', tenants)}
      ${stat('Last backup', backup ? time(backup) : 'None', upload ? html`uploaded: ${time(upload)}` : 'not uploaded')}
    </div>
    <div class="charts">
      ${chart(samples, { figure: 'requests', title: 'Requests', unit: 'per second', color: '--series-1' })}
      ${chart(samples, { figure: 'latency', title: 'Mean latency', unit: 'ms', color: '--series-2' })}
      ${chart(samples, { figure: 'lag', title: 'Largest lag', unit: 'entries', color: '--series-3' })}
    </div>
    <div class="split">
      ${card('Replicas', replicas, html`<a href=${href('replicas')}>Details</a>`)}${recentChanges(3)}
    </div>`;
}

function forTenant() {
  const sentence = connection.info?.ready
    ? health('ok', 'The control plane is available', 'It serves reads and writes.')
    : health('bad', 'No leader', 'Running Pods go on, but nothing can be read or changed. Tell your operator.');
  const none = card('', emptyState('No cluster', html`<a href=${href('clusters')}>Choose or create one</a>`));
  const body = () => (findCluster() ? [chosenCluster(), recentChanges(8)] : none);
  return html`${card('', sentence)}${connection.state === 'leaderless' ? nothing : loaded(useClusters(), body)}`;
}

function chosenCluster() {
  const cluster = findCluster();
  return cluster && connection.state !== 'leaderless' ? drawCluster(clusterLabel(cluster)) : nothing;
}

/**
 * Returns the newest changes of the cluster. Each poll reads only the changes since the last poll.
 * @param {number} limit
 */
function useChanges(limit) {
  const path = withQuery(clusterPath('/quilt/history'), { namespace: route.namespace });
  /** @type {{changes: Change[], revision?: number}} */
  let known = { changes: [] };
  /** @param {AbortSignal} signal */
  const poll = async (signal) => {
    /** @type {typeof known} */
    const { changes, revision } = await request(withQuery(path, { limit, since: known.revision }), { signal });
    known = { changes: [...changes, ...known.changes].slice(0, limit), revision };
    return known;
  };
  return useLoad(`recent ${path}`, poll, POLL_MS);
}

/** Draws a user's name. For a user who has a key, only the key's name, which is in parentheses, is shown. */
const shortUser = (user = '') => html`<span title=${user}>${/^quilt:\S+ \((.+)\)$/.exec(user)?.[1] ?? user}</span>`;

/** @param {number} limit */
function recentChanges(limit) {
  const cluster = findCluster();
  if (!cluster) return nothing;
  const history = useChanges(limit);

  /** @type {import('../lib/table.js').Column<Change>[]} */
  const columns = [
    { title: 'Change', cell: ({ action }) => badge(...(ACTIONS[action] ?? ['bad', 'Deleted'])), width: '6.5rem' },
    { title: 'Object', cell: ({ kind, name }) => html`<span class="muted">${kind}</span> ${name}` },
    { title: 'By', cell: ({ user }) => shortUser(user), wide: true },
    { title: 'When', cell: (change) => time(change.time), numeric: true },
  ];

  const key = (/** @type {Change} */ { revision, kind, name }) => `${revision} ${kind} ${name}`;
  const empty = html`<p class="muted">No recent changes by users.</p>`;
  const body = loaded(history, ({ changes }) => table({ label: 'Recent changes', rows: changes, key, columns, empty }));
  const link = html`<a href=${href('history')}>All changes</a>`;
  return card(`Changes in ${route.namespace || clusterLabel(cluster)}`, body, link);
}
