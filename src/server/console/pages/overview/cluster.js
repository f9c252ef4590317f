// The part of the Overview about the chosen cluster: what was checked, and why some of it is not healthy.

import { can } from '../../lib/data.js';
import { count, plural } from '../../lib/format.js';
import { findCondition, hasEnded, judgeBranch, needsAttention } from '../../lib/health.js';
import { EVENTS, NODES } from '../../lib/kinds.js';
import { askForNamespace } from '../../lib/namespaces.js';
import { card, loaded, notice, stat } from '../../lib/parts.js';
import { Reader } from '../../lib/reader.js';
import { href, route } from '../../lib/router.js';
import { html, memo, nothing } from '../../lib/view.js';
import { useBranches } from '../workloads/branches.js';
import { branchLink, healthBadge } from '../workloads/parts.js';
import { checkAddOns, checkClaims, checkNodes, checkTraffic } from './problems.js';

/**
 * @import { Branch } from '../../lib/owners.js'
 * @import { Check } from './problems.js'
 */

/** The most problems that are listed for each check. */
const PROBLEMS_MAX = 8;
const AND = new Intl.ListFormat('en-GB');

/** @param {string} clusterName */
export function drawCluster(clusterName) {
  const reader = new Reader();
  const mayListNodes = can('list', NODES);
  reader.isLoading = mayListNodes === undefined;
  /** @type {import('../nodes.js').Node[] | undefined} */
  const nodes = mayListNodes ? reader.list(NODES) : undefined;
  const others = [...checkTraffic(reader), ...checkClaims(reader), ...checkAddOns(reader)];

  const branches = useBranches(route.namespace);
  if (branches.refusal) reader.gaps.add(branches.refusal);
  // Only Events tell of failing probes.
  else reader.list(EVENTS, { namespace: route.namespace, fieldSelector: 'type=Warning' });
  const place = route.namespace ? `the namespace ${route.namespace}` : `the cluster ${clusterName}`;

  /** @param {Branch[]} all */
  const draw = (all) => {
    const workloads = memo('cluster', [all, place], () => checkWorkloads(all));
    const ofNodes = checkNodes(nodes);
    const faulty = ofNodes[0]?.problems.length ?? 0;
    return html`${drawVerdict(place, [...ofNodes, workloads, ...others], reader)}${reader.drawGaps()}
      <div class="stats">
        ${nodes && tally('Nodes', 'without problems', nodes.length - faulty, nodes.length, href('nodes'))}
        ${workloads.tallies}
      </div>`;
  };
  return askForNamespace(branches.error) ?? loaded(branches, draw);
}

/** @param {Branch[]} branches */
function checkWorkloads(branches) {
  const roots = branches.filter(({ owner }) => !owner);
  const problems = roots.flatMap((root) => {
    const [health, what] = [judgeBranch(root), `${root.kind} in ${root.object.metadata.namespace}`];
    return needsAttention(health) ? [{ link: branchLink(root), what, health }] : [];
  });

  const pods = roots.flatMap(({ pods }) => pods).filter((pod) => !hasEnded(pod));
  const tallies = [
    tally('Workloads', 'without problems', roots.length - problems.length, roots.length, href('workloads')),
    tally('Pods', 'ready', countReady(pods), pods.length, href('workloads', { show: 'pods' })),
  ];
  return { subject: 'workloads', problems, url: href('workloads', { show: 'problems' }), tallies };
}

/** Draws the problems, or says what has none. @param {string} place @param {Check[]} checks @param {Reader} reader */
function drawVerdict(place, checks, { isLoading, gaps }) {
  const total = checks.reduce((sum, { problems }) => sum + problems.length, 0);
  if (total > 0) {
    const list = html`<ul class="entries" aria-label="Problems">${checks.map(drawProblems)}</ul>`;
    return card(`${plural(total, 'problem')} in ${place}`, list);
  }

  if (isLoading) return nothing;
  if (gaps.size > 0) return notice('idle', `No problem was found in ${place}, as far as it could be checked.`);
  return notice('ok', `No problem was found with the ${AND.format(checks.map(({ subject }) => subject))} of ${place}.`);
}

/** @param {Parameters<typeof findCondition>[0][]} objects */
const countReady = (objects) => objects.filter((object) => findCondition(object, 'Ready')).length;

/** @param {string} what @param {string} state @param {number} part @param {number} all @param {string} url */
function tally(what, state, part, all, url) {
  return stat(`${what} ${state}`, `${count(part)} of ${count(all)}`, html`<a href=${url}>Show ${what}</a>`);
}

/** Draws the problems of a check, the worst first. @param {Check} check */
function drawProblems({ subject, problems, url }) {
  const shown = problems.toSorted((a, b) => Number(b.health.tone === 'bad') - Number(a.health.tone === 'bad'));
  const rest = shown.splice(PROBLEMS_MAX).length;
  const items = shown.map(
    ({ link, what, health }) => html`<li>
      <div class="spread"><p>${link} <span class="muted">${what}</span></p>${healthBadge(health)}</div>
      <p class="reasons small">${health.message}</p>
    </li>`,
  );
  const more = `${count(rest)} more of the ${subject}`;
  return [items, rest > 0 ? html`<li>${url ? html`<a href=${url}>${more}</a>` : more}</li>` : nothing];
}
