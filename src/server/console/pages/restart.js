// The rolling restart of the page Replicas. The replicas carry it out themselves, so the page may be closed meanwhile.

import { request } from '../lib/client.js';
import { openDialog } from '../lib/dialog.js';
import { shell } from '../lib/format.js';
import { badge, button, card, command, notice } from '../lib/parts.js';
import { isAdmin } from '../lib/session.js';
import { answers, isLed, readStatus, roleOf } from '../lib/status.js';
import { html, nothing } from '../lib/view.js';

/** @import { Member, Roll, Status } from '../lib/status.js' */

const ORDER = ['learner', 'follower', 'leader'];

/**
 * Returns the state of the last rolling restart, as the replica that sent this status knows it.
 * @param {Status} status
 */
const lastRoll = (status) => status.members.find(({ id }) => id === status.id)?.about?.restart?.state.roll;

/** @param {Roll} roll */
const isComplete = ({ replicas, agents }) => replicas.every(({ is_done }) => is_done) && (agents?.is_done ?? true);

/**
 * Sends the state of a rolling restart. Replicas merge it with their own copy, so it is safe to send twice.
 * @param {object} roll
 */
const submitRoll = (roll) => request('/api/admin/restart', { method: 'POST', body: { roll } });

/** @param {Status} status */
function findObstacle(status) {
  const roll = lastRoll(status);
  if (!isLed(status)) return 'There is no leader.';
  if (roll && !roll.stopped && !isComplete(roll)) return 'A restart is running.';

  for (const { id, about } of status.members) {
    if (about && !about.restart) return `The release of replica ${id} cannot restart on request. Use the command.`;
    if (!answers(status, id) || !about?.restart?.is_ready)
      return `A restart needs all replicas, and ${id} is not ready.`;
  }
  return '';
}

export function openRestart() {
  openDialog({
    title: 'Restart all replicas',
    intro: 'One after the other, each once the one before has caught up.',
    fields: [
      { name: 'backup', label: 'Take a backup first', type: 'checkbox', value: 'on' },
      { name: 'agents', label: 'Restart the agents too', type: 'checkbox', hint: 'Their Pods keep running.' },
    ],
    plan: async (_, signal) => {
      const status = await readStatus(signal);
      const rank = (/** @type {Member} */ member) => ORDER.indexOf(roleOf(status, member));
      return { status, obstacle: findObstacle(status), members: status.members.toSorted((a, b) => rank(a) - rank(b)) };
    },
    show: ({ status, obstacle, members }, { backup, agents }) => {
      if (obstacle) return notice('bad', obstacle);
      const restarts = members.map((one) => `Restart replica ${one.id} (${roleOf(status, one)}, ${one.address})`);
      const steps = [backup && 'Take a backup', ...restarts, agents && 'Restart the agents'].filter(Boolean);
      return html`<ol class="steps">${steps.map((step) => html`<li>${step}</li>`)}</ol>
        ${status.failures_tolerated > 0 ? nothing : notice('warn', 'The API is unavailable while a voter restarts.')}`;
    },
    ready: ({ obstacle }) => !obstacle,
    command: ({ backup, agents }) =>
      shell('quiltd', 'operator', 'restart', !backup && '--no-backup', agents && '--agents'),
    confirm: 'Restart',
    run: async ({ backup, agents }, { status, members }) => {
      await submitRoll({
        id: Math.max(status.cluster_time_ms, (lastRoll(status)?.id ?? 0) + 1),
        skips_backup: !backup,
        replicas: members.map(({ id, about }) => ({ id, instance: about?.restart?.instance })),
        agents: agents ? {} : null,
      });
      return 'The restart has begun';
    },
  });
}

/** @param {Roll} roll */
function openCancel(roll) {
  openDialog({
    title: 'Stop the restart',
    intro: 'No further replica or agent restarts.',
    command: () => 'quiltd operator restart --cancel',
    confirm: 'Stop',
    run: () => submitRoll({ ...roll, stopped: 'cancelled' }).then(() => 'Stopped the restart'),
  });
}

/** @param {Status} status */
export function restartProgress(status) {
  const roll = lastRoll(status);
  if (!roll || isComplete(roll) || roll.stopped === 'cancelled') return nothing;
  if (roll.stopped) {
    const resume = command('quiltd operator restart --resume');
    return notice('bad', html`The last restart has failed: ${roll.stopped.failed}${resume}`);
  }

  const next = roll.replicas.find(({ is_done }) => !is_done);
  const steps = roll.replicas.map(({ id, is_done }) => {
    if (is_done) return badge('ok', `Replica ${id} has restarted`);
    return id === next?.id ? badge('info', `Replica ${id} has its turn`) : badge('idle', `Replica ${id} waits`);
  });

  const agents = roll.agents && badge(next ? 'idle' : 'info', `Agents restarted: ${roll.agents.restarted}`);
  const stop = isAdmin() ? button('Stop', () => openCancel(roll)) : nothing;
  return card('A restart is running', html`<div class="row" aria-live="polite">${steps}${agents}</div>`, stop);
}
