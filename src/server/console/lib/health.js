// Judges the health of Pods, workloads and nodes: a word or two, with the reasons if there are any. A branch is a
// workload or Pod together with the objects that it owns.

import { asPod, asWorkload, listFamily } from './owners.js';

/** @import { Cause, Condition, ContainerStatus, KubeEvent, Pod, Workload } from './kubernetes.js' */
/** @import { Branch } from './owners.js' */
/**
 * @typedef {{tone: import('./parts.js').Tone, text: string, message?: string}} Health
 *   `message` has a line for each reason.
 */

/**
 * Warning Events that only repeat a Pod's status. As the newest warning, they would hide the warning with the cause.
 */
const REDUNDANT_WARNINGS = ['BackOff', 'FailedScheduling'];

/** The types of a node's conditions that name a fault. `NodeProblem` of the Quilt API has the same list. */
const NODE_FAULT = /(Pressure|Unavailable|Unreachable)$/;

/** @param {Health} health */
export const needsAttention = ({ tone }) => tone === 'bad' || tone === 'warn';

/** @param {Health[]} all */
const findWorst = (all) => all.find(({ tone }) => tone === 'bad') ?? all.find(needsAttention);

/** @param {...(string | undefined)} reasons */
const joinReasons = (...reasons) => reasons.filter(Boolean).join('\n') || undefined;

/** Returns the newest warning about each object, by the object's UID. @param {KubeEvent[]} warnings */
export function indexWarnings(warnings) {
  const useful = warnings.filter(({ reason = '' }) => !REDUNDANT_WARNINGS.includes(reason));
  useful.sort((a, b) => Number(a.metadata.resourceVersion) - Number(b.metadata.resourceVersion));
  return new Map(useful.map((event) => [event.involvedObject.uid, event]));
}

/** @param {Cause} cause */
export const describeExit = ({ reason = 'Error', exitCode }) => `${reason}, exit code ${exitCode}`;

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

  const exit = terminated ?? status?.lastState?.terminated;
  const ending = exit && `Last exit of the container ${status?.name}: ${describeExit(exit)}.`;
  const message = joinReasons(ending, exit?.message?.trim(), waiting?.message);
  if (terminated) return { tone: 'bad', text: terminated.reason ?? 'Error', message };

  const text = waiting?.reason ?? 'Waiting';
  return { tone: /Err|BackOff|Invalid/.test(text) ? 'bad' : 'info', text, message };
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

  // If a kubelet runs the node, the control plane sets no reason when it marks the node's Pods as not ready.
  const unready = findCondition(pod, 'Ready', 'False');
  if (unready && (unready.reason ? unready.reason === 'NodeNotReady' : findCondition(pod, 'ContainersReady'))) {
    return { tone: 'bad', text: 'Node not ready', message: `The node ${pod.spec.nodeName} sends no heartbeats.` };
  }

  return { tone: 'info', text: phase === 'Running' ? 'Not ready' : 'Starting' };
}

/** Counts how many Pods there should be, and how many are ready and have the newest template. @param {Branch} branch */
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

/**
 * Returns the health of each Pod at and below a branch.
 * @param {Branch} branch @param {(pod: Pod) => boolean} selects
 */
function judgePods(branch, selects = () => true) {
  return listFamily(branch).flatMap((member) => {
    const pod = asPod(member);
    return pod && selects(pod) ? [judgeBranch(member)] : [];
  });
}

/** @param {Branch} branch @returns {Health} */
export function judgeBranch(branch) {
  const pod = asPod(branch);
  const health = pod ? judgePod(pod) : judgeWorkload(branch);
  const { reason = 'Warning', message } = branch.warning ?? {};
  if (!message) return health;

  if (health.tone === 'info' && isHeldUp(branch, reason)) {
    return { tone: 'warn', text: reason === 'Unhealthy' ? 'Probe fails' : reason, message };
  }

  if (!needsAttention(health) || health.message?.includes(message.replace(/^(\w+: )+/, ''))) return health;
  return { ...health, message: joinReasons(health.message, `Newest warning: ${message}`) };
}

/**
 * Whether a warning still explains why the branch is not ready. Events outlive their causes.
 * @param {Branch} branch @param {string} reason
 */
function isHeldUp(branch, reason) {
  const pod = asPod(branch);
  if (pod) return pod.status?.phase !== 'Running' || reason === 'Unhealthy';
  return reason === 'FailedCreate' && branch.pods.length < Math.max(1, countReplicas(branch).desired);
}

/**
 * Returns the failure of a CronJob's last finished run, or undefined if that run did not fail.
 * @param {Branch} cronJob @returns {Health | undefined}
 */
function judgeLastRun(cronJob) {
  const { active, lastScheduleTime = '', lastSuccessfulTime = '' } = asWorkload(cronJob)?.status ?? {};
  const startOf = (/** @type {Branch} */ job) => job.object.metadata.creationTimestamp;
  const last = cronJob.children
    .filter(({ object }) => findCondition(object, 'Failed') ?? findCondition(object, 'Complete'))
    .sort((a, b) => startOf(a).localeCompare(startOf(b)))
    .at(-1);

  const text = 'Last run failed';
  // The CronJob's history limits may have removed the Job of a later success, or the Job that failed.
  if (last && findCondition(last.object, 'Failed') && startOf(last) >= lastSuccessfulTime) {
    return { tone: 'bad', text, message: judgeBranch(last).message };
  }

  const isGone = !active && cronJob.children.every((job) => startOf(job) < lastScheduleTime);
  if (!isGone || lastScheduleTime <= lastSuccessfulTime) return undefined;
  return { tone: 'bad', text, message: `The run of ${lastScheduleTime} did not succeed, and its Job is gone.` };
}

/** @param {Branch} branch @returns {Health} */
function judgeWorkload(branch) {
  const object = /** @type {Workload} */ (branch.object);
  if (object.metadata.deletionTimestamp) return { tone: 'idle', text: 'Terminating' };
  if (findCondition(object, 'Complete')) return { tone: 'idle', text: 'Completed' };

  const failed = findCondition(object, 'Failed');
  if (failed)
    return { tone: 'bad', text: 'Failed', message: joinReasons(failed.message, findWorst(judgePods(branch))?.message) };

  const pods = judgePods(branch, (pod) => !hasEnded(pod));
  const worst = findWorst(pods);
  const stalled = findCondition(object, 'ReplicaFailure') ?? findCondition(object, 'Progressing', 'False');
  if (stalled) return { tone: 'bad', text: 'Stalled', message: joinReasons(stalled.message, worst?.message) };

  if (worst) return worst;
  if (object.spec?.suspend) return { tone: 'idle', text: 'Suspended' };
  if (object.spec?.paused) return { tone: 'idle', text: 'Paused' };
  if (branch.kind === 'CronJob') {
    const problem = judgeLastRun(branch) ?? branch.children.map(judgeBranch).find(({ tone }) => tone === 'warn');
    if (problem || pods.length === 0) return problem ?? { tone: 'idle', text: 'Scheduled' };
  }
  if (branch.kind.endsWith('Job')) return { tone: 'info', text: 'Running' };

  const { desired, ready, outdated } = countReplicas(branch);
  const { type, rollingUpdate } = object.spec?.updateStrategy ?? {};
  if (outdated > (rollingUpdate?.partition ?? 0) && type !== 'OnDelete') return { tone: 'info', text: 'Rolling out' };
  if (ready !== desired) return { tone: 'info', text: 'Progressing' };
  return desired === 0 ? { tone: 'idle', text: 'Scaled to 0' } : { tone: 'ok', text: 'Healthy' };
}

/** @param {{status?: {conditions?: Condition[]}}} node @returns {Health} */
export function judgeNode(node) {
  const faults = (node.status?.conditions ?? []).filter(({ type, status }) =>
    type === 'Ready' ? status !== 'True' : status === 'True' && NODE_FAULT.test(type),
  );

  const message = joinReasons(...faults.map(({ message, reason }) => message ?? reason));
  if (!findCondition(node, 'Ready')) return { tone: 'bad', text: 'Not ready', message };
  return faults.length > 0 ? { tone: 'warn', text: faults[0].type, message } : { tone: 'ok', text: 'Ready' };
}
