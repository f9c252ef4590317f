// The badges, links and marks with which Pods and workloads appear in lists.

import { count } from '../../lib/format.js';
import { countReplicas, judgePod } from '../../lib/health.js';
import { icon } from '../../lib/icons.js';
import { PODS, WORKLOAD_KINDS } from '../../lib/kinds.js';
import { objectLink } from '../../lib/kubernetes.js';
import { asPod } from '../../lib/owners.js';
import { badge } from '../../lib/parts.js';
import { href } from '../../lib/router.js';
import { html } from '../../lib/view.js';

/** @import { Branch } from '../../lib/owners.js' */

/** @param {import('../../lib/health.js').Health} health */
export const healthBadge = ({ tone, text }) => badge(tone, text);

/** @param {string} name */
export const nodeLink = (name) => html`<a href=${href('nodes', { name })}>${name}</a>`;

/** @param {Branch} branch */
export function branchLink(branch) {
  const kind = WORKLOAD_KINDS.find(({ kind }) => kind === branch.kind) ?? PODS;
  return objectLink('workloads', kind, branch.object.metadata);
}

/** Formats how many of a Pod's containers, or of a workload's Pods, are ready, such as `2/3`. @param {Branch} branch */
export function describeReady(branch) {
  const pod = asPod(branch);
  const containers = pod?.status?.containerStatuses ?? [];
  if (pod) return `${containers.filter(({ ready }) => ready).length}/${pod.spec.containers.length}`;

  const { ready, desired } = countReplicas(branch);
  return `${count(ready)}/${count(desired)}`;
}

/**
 * Draws a mark for each Pod, or for each state if there are more than `most` Pods.
 * @param {import('../../lib/kubernetes.js').Pod[]} pods
 */
export function podMarks(pods, most = 10) {
  const states = [...Map.groupBy(pods.map(judgePod), ({ text }) => text).values()];
  const label = states.map((same) => `${count(same.length)} ${same[0].text}`).join(', ') || 'No Pods';
  const marks = states.map((same) => {
    const mark = (text = '') => html`<span class="tone-${same[0].tone}">${icon(same[0].tone)}${text}</span>`;
    return pods.length > most ? mark(count(same.length)) : same.map(() => mark());
  });
  return html`<span class="pod-marks" role="img" aria-label=${label} title=${label}>${marks}</span>`;
}
