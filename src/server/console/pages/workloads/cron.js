// Running a CronJob at once, and suspending it.

import { request } from '../../lib/client.js';
import { can, resourcePath } from '../../lib/data.js';
import { openDialog } from '../../lib/dialog.js';
import { flags, shell } from '../../lib/format.js';
import { JOBS, typeFields } from '../../lib/kinds.js';
import { kubectl, may, patch } from '../../lib/kubernetes.js';
import { button } from '../../lib/parts.js';
import { nothing } from '../../lib/view.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Workload } from '../../lib/kubernetes.js'
 */

/** @param {Kind} kind @param {Workload} workload */
export function cronButtons(kind, workload) {
  if (kind.kind !== 'CronJob') return nothing;
  const verb = workload.spec?.suspend ? 'Resume' : 'Suspend';
  return [
    can('create', JOBS, workload.metadata.namespace)
      ? button('Run now', () => askToRun(kind, workload), { icon: 'play' })
      : nothing,
    may('patch', kind, workload.metadata)
      ? button(verb, () => askToSuspend(kind, workload, verb), { icon: 'idle' })
      : nothing,
  ];
}

/** @param {Kind} kind @param {Workload} cronJob */
function askToRun(kind, { metadata: { name, namespace, uid }, spec }) {
  // The name of a CronJob is short enough to leave room for a suffix of 11 characters.
  // A repeated request has this name too, so it starts no second Job.
  const job = `${name}-${Date.now().toString(36)}`;
  const template = spec?.jobTemplate;
  const metadata = {
    name: job,
    labels: template?.metadata?.labels,
    annotations: { 'cronjob.kubernetes.io/instantiate': 'manual', ...template?.metadata?.annotations },
    ownerReferences: [{ ...typeFields(kind), name, uid, controller: true }],
  };

  openDialog({
    title: `Run CronJob ${name} now`,
    intro: 'This starts a Job, even if the CronJob is suspended or another of its Jobs is running.',
    command: () => shell('kubectl', 'create', 'job', job, ...flags({ from: `cronjob/${name}`, namespace })),
    confirm: 'Run',
    run: async () => {
      const body = { ...typeFields(JOBS), metadata, spec: template?.spec };
      await request(`${resourcePath(JOBS, namespace)}?fieldManager=quilt-console`, { method: 'POST', body });
      return `Started Job ${job}`;
    },
  });
}

/** @param {Kind} kind @param {Workload} cronJob @param {'Suspend' | 'Resume'} verb */
function askToSuspend(kind, { metadata }, verb) {
  const spec = { suspend: verb === 'Suspend' };
  openDialog({
    title: `${verb} CronJob ${metadata.name}`,
    intro: spec.suspend
      ? 'Its schedule starts no more Jobs. Those that are running go on.'
      : 'Its schedule starts Jobs again. A run that it has missed may start at once.',
    command: () => kubectl('patch', kind, metadata, '--patch', JSON.stringify({ spec })),
    confirm: verb,
    run: async () => {
      await patch(kind, metadata, { metadata: { uid: metadata.uid }, spec });
      return `${spec.suspend ? 'Suspended' : 'Resumed'} ${metadata.name}`;
    },
  });
}
