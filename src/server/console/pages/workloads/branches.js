// Watches the workloads and Pods of a namespace or cluster, and links them into trees by their owner references.

import { hasStatus } from '../../lib/client.js';
import { useList } from '../../lib/data.js';
import { indexWarnings } from '../../lib/health.js';
import { EVENTS, WORKLOAD_KINDS } from '../../lib/kinds.js';
import { linkOwners } from '../../lib/owners.js';
import { memo } from '../../lib/view.js';

/** @import { Loaded } from '../../lib/data.js' */

/**
 * Returns a branch of the owner tree for each object of the kinds that the user may list.
 * @param {string} namespace @param {object} [neededKind]
 */
export function useBranches(namespace, neededKind) {
  /** @type {Loaded<import('../../lib/owners.js').Branch['object'][]>[]} */
  const lists = WORKLOAD_KINDS.map((kind) => useList(kind, { namespace }));
  /** @type {Loaded<import('../../lib/kubernetes.js').KubeEvent[]>} */
  const events = useList(EVENTS, { namespace, fieldSelector: 'type=Warning' });
  const warnings = memo('warnings', [events.value], () => indexWarnings(events.value ?? []));

  const refused = WORKLOAD_KINDS.filter((kind, index) => kind !== neededKind && hasStatus(lists[index].error, 403));
  const needed = lists.filter(
    (_, index) => refused.length === lists.length || !refused.includes(WORKLOAD_KINDS[index]),
  );

  const values = lists.map(({ value }) => value);
  const link = () =>
    linkOwners(
      WORKLOAD_KINDS.map(({ kind }, index) => [kind, values[index] ?? []]),
      warnings,
    );

  const unseen = [...refused, ...(hasStatus(events.error, 403) ? [EVENTS] : [])].map(({ kind }) => kind).join(', ');
  return {
    value: needed.every(({ value }) => value) ? memo('branches', [...values, warnings], link) : undefined,
    error: needed.findLast(({ error }) => error)?.error,
    refusal: unseen && `Kinds that you may not list: ${unseen}.`,
  };
}
