// The health of Pods and workloads in a word, with the reason if there is one.

/** @import { Condition, ContainerStatus, Pod, Workload } from './kubernetes.js' */
/** @import { Branch } from './owners.js' */
/** @typedef {{tone: import('./parts.js').Tone, text: string, message?: string}} Health */

/** @param {{status?: {conditions?: Condition[]}}} object @param {string} type */
export function findCondition(object, type, status = 'True') {
  return object.status?.conditions?.find((condition) => condition.type === type && condition.status === status);
}

/** @param {Pod} pod */
export const hasEnded = ({ status }) => status?.phase === 'Succeeded' || status?.phase === 'Failed';

/** @param {Pod} pod */
export const listStatuses = ({ status = {} }) =>
  [status.initContainerStatuses ?? [], status.containerStatuses ?? []].flat();

/** @param {ContainerStatus | undefined} status @returns {Health} */
export function judgeContainer(status) {
  const { running, terminated, waiting } = status?.state ?? {};
  if (running) return status?.ready ? { tone: 'ok', text: 'Running' } : { tone: 'info', text: 'Not ready' };
  if (terminated?.exitCode === 0) return { tone: 'idle', text: 'Completed' };
  if (terminated) {
    const message = terminated.message ?? `Container ${status?.name} ended with exit code ${terminated.exitCode}.`;
    return { tone: 'bad', text: terminated.reason ?? 'Error', message };
  }
  const text = waiting?.reason ?? 'Waiting';
  return { tone: /Err|BackOff|Invalid/.test(text) ? 'bad' : 'info', text, message: waiting?.message };
}

/** @param {Pod} pod @returns {Health} */
export function judgePod(pod) {
  const { phase, reason, message } = pod.status ?? {};
  if (pod.metadata.deletionTimestamp) return { tone: 'idle', text: 'Terminating' };
  if (phase === 'Succeeded') return { tone: 'idle', text: 'Completed' };
  const failure = listStatuses(pod)
    .map(judgeContainer)
    .find(({ tone }) => tone === 'bad');
  if (failure && !reason) return failure;
  if (phase === 'Failed') return { tone: 'bad', text: reason ?? 'Failed', message };
  const refusal = findCondition(pod, 'PodScheduled', 'False');
  if (!pod.spec.nodeName) return { tone: refusal ? 'warn' : 'info', text: 'Pending', message: refusal?.message };
  if (findCondition(pod, 'Ready')) return { tone: 'ok', text: 'Running' };
  return { tone: 'info', text: phase === 'Running' ? 'Not ready' : 'Starting' };
}

/** How many Pods there should be, and how many are ready and have the newest template. @param {Branch} branch */
export function countReplicas({ kind, object, pods }) {
  const { spec = {}, status = {} } = /** @type {Workload} */ (object);
  const active = pods.filter((pod) => !hasEnded(pod) && !pod.metadata.deletionTimestamp);
  const desired = spec.replicas ?? status.desiredNumberScheduled ?? active.length;
  const ready =
    status.readyReplicas ?? status.numberReady ?? active.filter((pod) => findCondition(pod, 'Ready')).length;
  const updated = hasRollouts(kind) ? (status.updatedReplicas ?? status.updatedNumberScheduled ?? 0) : desired;
  const existing = status.replicas ?? status.currentNumberScheduled ?? 0;
  return { desired, ready, updated, outdated: hasRollouts(kind) ? Math.max(0, existing - updated) : 0 };
}

/** @param {string} kind */
export const hasRollouts = (kind) => ['Deployment', 'StatefulSet', 'DaemonSet'].includes(kind);

/** @param {Branch} branch @returns {Health} */
export function judgeBranch(branch) {
  if (branch.kind === 'Pod') return judgePod(/** @type {Pod} */ (branch.object));
  const object = /** @type {Workload} */ (branch.object);
  if (object.metadata.deletionTimestamp) return { tone: 'idle', text: 'Terminating' };
  if (findCondition(object, 'Complete')) return { tone: 'idle', text: 'Completed' };
  const failed = findCondition(object, 'Failed');
  if (failed) return { tone: 'bad', text: 'Failed', message: failed.message };
  const stalled = findCondition(object, 'ReplicaFailure') ?? findCondition(object, 'Progressing', 'False');
  if (stalled) return { tone: 'bad', text: 'Stalled', message: stalled.message };

  const pods = branch.pods.filter((pod) => !hasEnded(pod)).map(judgePod);
  const worst = pods.find(({ tone }) => tone === 'bad') ?? pods.find(({ tone }) => tone === 'warn');
  if (worst) return worst;
  if (object.spec?.suspend) return { tone: 'idle', text: 'Suspended' };
  if (object.spec?.paused) return { tone: 'idle', text: 'Paused' };
  if (branch.kind === 'CronJob' && pods.length === 0) return { tone: 'idle', text: 'Scheduled' };
  if (branch.kind.endsWith('Job')) return { tone: 'info', text: 'Running' };

  const { desired, ready, outdated } = countReplicas(branch);
  const { type, rollingUpdate } = object.spec?.updateStrategy ?? {};
  if (outdated > (rollingUpdate?.partition ?? 0) && type !== 'OnDelete') return { tone: 'info', text: 'Rolling out' };
  if (ready !== desired) return { tone: 'info', text: 'Progressing' };
  return desired === 0 ? { tone: 'idle', text: 'Scaled to 0' } : { tone: 'ok', text: 'Healthy' };
}
