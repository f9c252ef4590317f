// Scaling and restarting a workload.

import { openDialog } from '../../lib/dialog.js';
import { hasRollouts } from '../../lib/health.js';
import { kubectl, may, patch } from '../../lib/kubernetes.js';
import { button } from '../../lib/parts.js';
import { nothing } from '../../lib/view.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Workload } from '../../lib/kubernetes.js'
 */

/** @param {Kind} kind @param {Workload} workload */
export function scaleButton(kind, { metadata, spec }) {
  // A controller that owns the workload would reset the number of replicas.
  const isOwned = metadata.ownerReferences?.some(({ controller }) => controller);
  if (spec?.replicas === undefined || isOwned || !may('patch', kind, metadata, 'scale')) return nothing;

  const ask = () =>
    openDialog({
      title: `Scale ${kind.kind} ${metadata.name}`,
      fields: [{ name: 'replicas', label: 'Replicas', type: 'number', value: String(spec.replicas), required: true }],
      command: ({ replicas }) => kubectl('scale', kind, metadata, `--replicas=${replicas}`),
      confirm: 'Scale',
      run: async ({ replicas }) => {
        await patch(
          kind,
          metadata,
          { metadata: { uid: metadata.uid }, spec: { replicas: Number(replicas) } },
          '/scale',
        );
        return `Scaled ${metadata.name} to ${replicas}`;
      },
    });

  return button('Scale', ask, { icon: 'replicas' });
}

/** @param {Kind} kind @param {Workload} workload */
export function restartButton(kind, { metadata, spec }) {
  if (!hasRollouts(kind.kind) || spec?.paused || !may('patch', kind, metadata)) return nothing;

  const ask = () =>
    openDialog({
      title: `Restart ${kind.kind} ${metadata.name}`,
      intro: 'All its Pods are replaced in a rollout, as its update strategy says.',
      command: () => kubectl('rollout restart', kind, metadata),
      confirm: 'Restart',
      run: async () => {
        const template = { metadata: { annotations: { 'kubectl.kubernetes.io/restartedAt': new Date().toJSON() } } };
        await patch(kind, metadata, { metadata: { uid: metadata.uid }, spec: { template } });
        return `Restarting ${metadata.name}`;
      },
    });

  return button('Restart', ask, { icon: 'restart' });
}
