// The part of the Overview about the chosen cluster: how many nodes and workloads are healthy, and why the rest are
// not.

import { can, useList } from '../../lib/data.js';
import { count, plural } from '../../lib/format.js';
import { findCondition, hasEnded, judgeBranch, judgeNode, needsAttention } from '../../lib/health.js';
import { NODES } from '../../lib/kinds.js';
import { askForNamespace } from '../../lib/namespaces.js';
import { card, errorNotice, loaded, notice, stat } from '../../lib/parts.js';
import { href, route } from '../../lib/router.js';
import { html, memo, nothing } from '../../lib/view.js';
import { useBranches } from '../workloads/branches.js';
import { branchLink, healthBadge, nodeLink } from '../workloads/parts.js';

/**
 * @import { Branch } from '../../lib/owners.js'
 * @import { View } from '../../lib/view.js'
 * @import { Node } from '../nodes.js'
 * @typedef {{link: View, what: string, health: import('../../lib/health.js').Health}} Problem
 */

/** The most problems that are listed for nodes, and the most for workloads. */
const PROBLEMS_MAX = 8;

/** @param {string} clusterName */
export function drawCluster(clusterName) {
  /** @type {import('../../lib/data.js').Loaded<Node[]> | undefined} */
  const nodes = can('list', NODES) ? useList(NODES) : undefined;
  const branches = useBranches(route.namespace);
  const place = route.namespace ? `the namespace ${route.namespace}` : `the cluster ${clusterName}`;

  /** @param {Branch[]} all */
  const draw = (all) => [
    memo('cluster', [all, nodes?.value, place], () => drawHealth(place, all, nodes?.value)),
    nodes?.error && errorNotice(nodes.error),
    branches.refusalNote,
  ];
  return askForNamespace(branches.error) ?? loaded(branches, draw);
}

/** @param {string} place @param {Branch[]} branches @param {Node[] | undefined} nodes */
function drawHealth(place, branches, nodes) {
  const roots = branches.filter(({ owner }) => !owner);
  const ofWorkloads = roots.flatMap((root) => {
    const [health, what] = [judgeBranch(root), `${root.kind} in ${root.object.metadata.namespace}`];
    return needsAttention(health) ? [{ link: branchLink(root), what, health }] : [];
  });
  const ofNodes = (nodes ?? [])
    .map((node) => ({ link: nodeLink(node.metadata.name), what: 'Node', health: judgeNode(node) }))
    .filter(({ health }) => needsAttention(health));

  const pods = roots.flatMap(({ pods }) => pods).filter((pod) => !hasEnded(pod));
  const problems = ofNodes.length + ofWorkloads.length;

  const list = html`<ul class="entries" aria-label="Problems">
    ${drawProblems(ofNodes, 'node', href('nodes', { 'sort-nodes': 'State' }))}
    ${drawProblems(ofWorkloads, 'workload', href('workloads', { show: 'problems' }))}
  </ul>`;
  const verdict =
    problems > 0
      ? card(`${plural(problems, 'problem')} in ${place}`, list)
      : notice('ok', `Nothing needs attention in ${place}.`);

  return html`${verdict}
    <div class="stats">
      ${nodes && tally('Nodes', 'ready', countReady(nodes), nodes.length, href('nodes'))}
      ${tally('Workloads', 'without problems', roots.length - ofWorkloads.length, roots.length, href('workloads'))}
      ${tally('Pods', 'ready', countReady(pods), pods.length, href('workloads', { show: 'pods' }))}
    </div>`;
}

/** @param {Parameters<typeof findCondition>[0][]} objects */
const countReady = (objects) => objects.filter((object) => findCondition(object, 'Ready')).length;

/** @param {string} what @param {string} state @param {number} part @param {number} all @param {string} url */
function tally(what, state, part, all, url) {
  return stat(`${what} ${state}`, `${count(part)} of ${count(all)}`, html`<a href=${url}>Show ${what}</a>`);
}

/**
 * Draws a list of problems, the worst first.
 * @param {Problem[]} problems @param {string} noun @param {string} urlOfAll
 */
function drawProblems(problems, noun, urlOfAll) {
  const shown = problems.toSorted((a, b) => Number(b.health.tone === 'bad') - Number(a.health.tone === 'bad'));
  const rest = shown.splice(PROBLEMS_MAX).length;
  const items = shown.map(
    ({ link, what, health }) => html`<li>
      <div class="spread"><p>${link} <span class="muted">${what}</span></p>${healthBadge(health)}</div>
      <p class="reasons small">${health.message}</p>
    </li>`,
  );
  return [items, rest > 0 ? html`<li><a href=${urlOfAll}>${plural(rest, `more ${noun}`)}</a></li>` : nothing];
}
