// Finds the problems of a cluster's nodes, traffic, claims and add-ons for the Overview.

import { BUILT_IN, POLL_MS } from '../../lib/clusters.js';
import { useGet } from '../../lib/data.js';
import { judgeNode, needsAttention } from '../../lib/health.js';
import { CLAIMS, INGRESSES, SERVICES } from '../../lib/kinds.js';
import { objectLink } from '../../lib/kubernetes.js';
import { href, route } from '../../lib/router.js';
import { session } from '../../lib/session.js';
import { memo } from '../../lib/view.js';
import { useTraffic } from '../network/data.js';
import { useClaims } from '../storage/data.js';
import { nodeLink } from '../workloads/parts.js';

/**
 * @import { Health } from '../../lib/health.js'
 * @import { Reader } from '../../lib/reader.js'
 * @typedef {{link: import('../../lib/view.js').View, what: string, health: Health}} Problem
 * @typedef {{subject: string, problems: Problem[], url?: string}} Check `subject` is a plural, such as `nodes`. `url`
 * leads to all problems.
 * @typedef {{name: string, state: string, message: string}} AddOn
 * @typedef {{complete: boolean, replicas: {replica: number, addons: AddOn[]}[]}} AddOnStates
 */

/**
 * @param {string} subject @param {import('../../lib/kinds.js').Kind} kind @param {string} url
 * @param {import('../objects/parts.js').Judged[] | undefined} objects Undefined if they were not read.
 * @returns {Check[]}
 */
function checkObjects(subject, kind, url, objects) {
  const problems = objects
    ?.filter(({ health }) => needsAttention(health))
    .map(({ object: { metadata }, health }) => ({
      link: objectLink('objects', kind, metadata),
      what: `${kind.kind} in ${metadata.namespace}`,
      health,
    }));
  return problems ? [{ subject, problems, url }] : [];
}

/** @param {import('../nodes.js').Node[] | undefined} nodes @returns {Check[]} */
export function checkNodes(nodes) {
  const problems = memo('problems of nodes', [nodes, route.namespace], () =>
    nodes
      ?.map((node) => ({ link: nodeLink(node.metadata.name), what: 'Node', health: judgeNode(node) }))
      .filter(({ health }) => needsAttention(health)),
  );
  return problems ? [{ subject: 'nodes', problems, url: href('nodes', { 'sort-nodes': 'State' }) }] : [];
}

/** @param {Reader} reader */
export function checkTraffic(reader) {
  const { ingresses, services } = useTraffic(reader, route.namespace);
  const balancers = services?.filter(({ object }) => object.spec?.type === 'LoadBalancer');
  return [
    ...checkObjects('Ingresses', INGRESSES, href('network'), ingresses),
    ...checkObjects('load balancers', SERVICES, href('network', { show: 'services' }), balancers),
  ];
}

/** @param {Reader} reader */
export function checkClaims(reader) {
  const claims = useClaims(reader, route.namespace)?.map(({ object, health, backups }) => {
    const hasBadBackups = backups?.tone === 'bad' && !needsAttention(health);
    return { object, health: hasBadBackups ? { ...backups, text: `Backups: ${backups.text.toLowerCase()}` } : health };
  });
  return checkObjects('claims', CLAIMS, href('storage'), claims);
}

/** Checks the manifests that replicas apply, which only operators can see. @param {Reader} reader @returns {Check[]} */
export function checkAddOns(reader) {
  if (!session.isOperator || route.cluster !== BUILT_IN) return [];
  /** @type {AddOnStates | undefined} */
  const states = reader.read('add-ons', useGet('/api/admin/addons', { everyMs: POLL_MS }));
  if (!states) return [];
  if (!states.complete) reader.gaps.add('Until the upgrade is final, only the add-ons of one replica are known.');

  const failures = states.replicas.flatMap(({ replica, addons }) =>
    addons.filter(({ state }) => state === 'failed').map((addOn) => ({ ...addOn, replica })),
  );
  /** @type {Problem[]} */
  const problems = [...Map.groupBy(failures, ({ name }) => name)].map(([name, same]) => ({
    link: name,
    what: `Add-on of ${same.length > 1 ? 'replicas' : 'replica'} ${same.map(({ replica }) => replica).join(', ')}`,
    health: { tone: 'bad', text: 'Not applied', message: [...new Set(same.map(({ message }) => message))].join('\n') },
  }));
  return [{ subject: 'add-ons', problems }];
}
