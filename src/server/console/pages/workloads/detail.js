// One workload or Pod: its owner tree and rollout, its events, logs and terminal.

import { listClaimNames } from '../../lib/claims.js';
import { can, useList } from '../../lib/data.js';
import { selectLabels } from '../../lib/filter.js';
import { capitalize, count, plural } from '../../lib/format.js';
import { countReplicas, findCondition, hasRollouts, judgeBranch, listStatuses } from '../../lib/health.js';
import { CLAIMS, PODS, SERVICES } from '../../lib/kinds.js';
import { breadcrumbs, deleteButton, labelList, may, missingState, pageButton } from '../../lib/kubernetes.js';
import { asPod, asWorkload, listFamily, listImages, listLineage, revisionOf, templateOf } from '../../lib/owners.js';
import { card, facts, loaded, meter, notice, pageHeader, stat, tabs, time } from '../../lib/parts.js';
import { href, hrefWith, route } from '../../lib/router.js';
import { selects } from '../../lib/traffic.js';
import { usageFacts, useUsage } from '../../lib/usage.js';
import { html, nothing, repeat } from '../../lib/view.js';
import { linkList } from '../objects/parts.js';
import { restartButton, scaleButton } from './actions.js';
import { cronButtons } from './cron.js';
import { eventTable } from './events.js';
import { drawLogs } from './logs.js';
import { branchLink, describeReady, healthBadge, nodeLink } from './parts.js';
import { drawContainers, drawRejections, withContainer } from './pod.js';
import { rollBackButton } from './rollback.js';
import { drawTerminal } from './terminal.js';

/**
 * @import { Branch } from '../../lib/owners.js'
 * @import { View } from '../../lib/view.js'
 */

const CHILDREN_MAX = 30;
/** @type {[name: string, draw: (branch: Branch) => View][]} */
const TABS = [
  ['summary', drawSummary],
  ['events', drawEvents],
  ['logs', drawLogs],
  ['terminal', (branch) => withContainer(branch, drawTerminal)],
];

/**
 * @param {import('../../lib/kinds.js').Kind} kind @param {import('../../lib/kubernetes.js').Named} named
 * @param {import('../../lib/data.js').Loaded<Branch[]>} branches
 */
export function drawWorkload(kind, named, branches) {
  const { name, namespace } = named;
  const branch = branches.value?.find((branch) => branch.kind === kind.kind && branch.object.metadata.name === name);
  const owners = branch?.owner ? listLineage(branch.owner).map(branchLink) : [];
  const way = breadcrumbs('Workloads', href('workloads'), ...owners, name);
  if (!branch) {
    const yaml = branches.error && may('get', kind, named) ? pageButton('objects', kind, named) : nothing;
    return [way, pageHeader(name, nothing, yaml), loaded(branches, () => missingState(kind, named))];
  }

  const workload = asWorkload(branch);
  const actions = html`${workload && [scaleButton(kind, workload), restartButton(kind, workload)]}
    ${workload && [rollBackButton(kind, branch), cronButtons(kind, workload)]}
    ${pageButton('objects', kind, named)}${pageButton('history', kind, named)}${deleteButton(kind, branch.object)}`;
  const subtitle = html`<p class="row">${healthBadge(judgeBranch(branch))} ${kind.kind} in ${namespace}</p>`;

  const [current, draw] = TABS.find(([tab]) => tab === route.params.tab) ?? TABS[0];
  /** @type {Parameters<typeof tabs>[1]} */
  const links = TABS.map(([tab]) => [capitalize(tab), hrefWith({ tab }), tab === current]);
  return [way, pageHeader(name, subtitle, actions), tabs('Views', links), draw(branch)];
}

/** @param {Branch} branch */
function drawEvents(branch) {
  const uids = new Set(listFamily(branch).map(({ object }) => object.metadata.uid));
  return eventTable({ namespace: branch.object.metadata.namespace }, uids);
}

/** @param {Branch} branch */
function drawSummary(branch) {
  const { tone, message } = judgeBranch(branch);
  const [pod, spec] = [asPod(branch), asWorkload(branch)?.spec];
  const pending = branch.pods.find((pod) => findCondition(pod, 'PodScheduled', 'False')?.reason === 'Unschedulable');
  const lineage = listLineage(branch);
  const labels = pod ? pod.metadata.labels : spec?.selector?.matchLabels;
  const usage = useUsage(PODS, branch.object.metadata.namespace, selectLabels(labels));

  /** @type {[string, View][]} */
  const details = [
    ['Node', pod?.spec.nodeName && nodeLink(pod.spec.nodeName)],
    ['Address', pod?.status?.podIP],
    ...linkFacts(branch),
    ['Images', listImages(branch).join(', ')],
    ...(usage ? usageFacts(branch.pods.map(usage)) : []),
    ['Schedule', spec?.schedule],
    ['Created', time(branch.object.metadata.creationTimestamp)],
    ['Labels', labelList(branch.object)],
  ];

  return html`${message && notice(tone, html`<p class="reasons">${message}</p>`)}${pending && drawRejections(pending)}
    ${hasRollouts(branch.kind) ? drawRollout(branch) : nothing}${pod && drawContainers(pod, usage?.(pod))}
    ${card('Owner tree', html`<ul class="tree" aria-label="Owner tree">${drawBranch(lineage[0], lineage)}</ul>`)}
    ${card('Details', facts(details.filter(([, value]) => value)))}`;
}

/**
 * Returns links to the Services that select the Pods of a branch, and to the claims of those Pods.
 * @param {Branch} branch @returns {[string, View][]}
 */
function linkFacts(branch) {
  const { namespace } = branch.object.metadata;
  /** @type {import('../../lib/traffic.js').Service[] | undefined} */
  const all = can('list', SERVICES, namespace) ? useList(SERVICES, { namespace }).value : undefined;

  const labelSets = [templateOf(branch), ...branch.pods].map(({ metadata }) => metadata?.labels);
  const selecting = all?.filter((service) => labelSets.some((labels) => selects(service, labels))) ?? [];
  const services = selecting.map(({ metadata }) => metadata.name);
  const claims = [...new Set(branch.pods.flatMap(listClaimNames))];

  // The Services load later, so they come last and move no other link.
  return [
    ['Claims', claims.length > 0 ? linkList('objects', CLAIMS, namespace, claims) : undefined],
    ['Services', services.length > 0 ? linkList('objects', SERVICES, namespace, services) : undefined],
  ];
}

/** @param {Branch} branch */
function countRestarts({ pods }) {
  return pods.flatMap(listStatuses).reduce((total, { restartCount }) => total + restartCount, 0);
}

/** @param {Branch} branch */
function drawRollout(branch) {
  const { desired, ready, updated, outdated } = countReplicas(branch);
  /** @param {string} label @param {number} part */
  const share = (label, part) => stat(label, `${count(part)} of ${count(desired)}`, meter(part / desired, label));
  return html`<div class="stats progress">
    ${share('Ready', ready)}${share('Up to date', updated)}
    ${stat('To be replaced', count(outdated), 'Pods of earlier revisions')}
    ${stat('Restarts', count(countRestarts(branch)), 'in the current Pods')}
  </div>`;
}

/** @param {Branch} branch @param {Branch[]} lineage The branches from the root to the page's object. @returns {View} */
function drawBranch(branch, lineage) {
  const [pod, revision, restarts] = [asPod(branch), revisionOf(branch), countRestarts(branch)];
  const notes = pod
    ? [pod.spec.nodeName, restarts > 0 && plural(restarts, 'restart')]
    : [revision > 0 && `revision ${revision}`, branch.pods.length > 0 && `${describeReady(branch)} ready`];

  const children = branch.children.toSorted((a, b) => revisionOf(b) - revisionOf(a));
  if (children.length > CHILDREN_MAX) {
    const matters = (/** @type {Branch} */ child) => ['bad', 'warn', 'info'].includes(judgeBranch(child).tone);
    const ranks = new Map(children.map((child) => [child, lineage.includes(child) ? 2 : Number(matters(child))]));
    children.sort((a, b) => Number(ranks.get(b)) - Number(ranks.get(a)));
  }

  const rest = children.splice(CHILDREN_MAX).length;
  const all = href('workloads', { show: 'pods', q: branch.object.metadata.name });
  const drawChild = (/** @type {Branch} */ child) => drawBranch(child, lineage);
  const below = html`<ul>
    ${repeat(children, ({ object }) => object.metadata.uid, drawChild)}
    ${rest > 0 ? html`<li><div><a href=${all}>${count(rest)} more</a></div></li>` : nothing}
  </ul>`;

  return html`<li>
    <div aria-current=${branch === lineage.at(-1)}>
      <p><span class="muted small">${branch.kind}</span> ${branchLink(branch)}</p>
      <span class="muted small">${notes.filter(Boolean).join(' · ')}</span>${healthBadge(judgeBranch(branch))}
    </div>
    ${children.length > 0 ? below : nothing}
  </li>`;
}
