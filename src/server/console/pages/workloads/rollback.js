// Rolling a Deployment back to the template of one of its earlier ReplicaSets.

import { diffView } from '../../lib/changes.js';
import { ApiError, hasStatus, request } from '../../lib/client.js';
import { resourcePath } from '../../lib/data.js';
import { openDialog } from '../../lib/dialog.js';
import { age } from '../../lib/format.js';
import { kubectl, may } from '../../lib/kubernetes.js';
import { asWorkload, listImages, revisionOf, templateOf } from '../../lib/owners.js';
import { button } from '../../lib/parts.js';
import { nothing } from '../../lib/view.js';
import { parseExactly, toYaml } from '../../lib/yaml.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Workload } from '../../lib/kubernetes.js'
 * @import { Branch } from '../../lib/owners.js'
 */

const CHANGE_CAUSE = 'kubernetes.io/change-cause';

/** @param {Kind} kind @param {Branch} branch */
export function rollBackButton(kind, branch) {
  if (kind.kind !== 'Deployment' || asWorkload(branch)?.spec?.paused) return nothing;

  const earlier = branch.children
    .filter(revisionOf)
    .sort((a, b) => revisionOf(b) - revisionOf(a))
    .slice(1);
  if (earlier.length === 0 || !may('patch', kind, branch.object.metadata)) return nothing;
  return button('Roll back', () => ask(kind, branch.object, earlier), { icon: 'undo' });
}

/** @param {Branch} set */
function describe(set) {
  const { annotations, creationTimestamp } = set.object.metadata;
  const cause = annotations?.[CHANGE_CAUSE] ?? listImages(set).join(', ');
  return `${revisionOf(set)}: ${cause}, ${age(creationTimestamp)} old`;
}

/** @param {Workload} deployment @param {Branch} set */
function planRollBack({ metadata, spec }, set) {
  const template = structuredClone(templateOf(set));
  delete template.metadata?.labels?.['pod-template-hash'];
  const annotations = { ...metadata.annotations, [CHANGE_CAUSE]: set.object.metadata.annotations?.[CHANGE_CAUSE] };

  const operations = [
    // The precondition is not the resource version, which the status of a failing Deployment keeps changing.
    { op: 'test', path: '/metadata/uid', value: set.owner?.object.metadata.uid },
    { op: 'test', path: '/metadata/annotations', value: metadata.annotations },
    { op: 'test', path: '/spec/template', value: spec?.template },
    { op: 'add', path: '/metadata/annotations', value: annotations },
    { op: 'replace', path: '/spec/template', value: template },
  ];

  return { operations, texts: [spec?.template, template].map((one) => toYaml(parseExactly(JSON.stringify(one)))) };
}

/** @param {Kind} kind @param {import('../../lib/data.js').KubeObject} deployment @param {Branch[]} sets */
function ask(kind, { metadata }, sets) {
  const path = resourcePath(kind, metadata.namespace, metadata.name);
  openDialog({
    title: `Roll back Deployment ${metadata.name}`,
    intro: 'A rollout replaces its Pods with those of an earlier revision. The number of replicas stays.',
    wide: true,
    fields: [{ name: 'index', label: 'Revision', options: sets.map((set, index) => [`${index}`, describe(set)]) }],
    plan: async ({ index }, signal) => planRollBack(await request(path, { signal }), sets[Number(index)]),
    show: ({ texts }) => diffView(texts),
    ready: ({ texts }) => texts[0] !== texts[1],
    command: ({ index }) => kubectl('rollout undo', kind, metadata, `--to-revision=${revisionOf(sets[Number(index)])}`),
    confirm: 'Roll back',
    run: async ({ index }, { operations: body }) => {
      try {
        await request(`${path}?fieldManager=quilt-console`, {
          method: 'PATCH',
          contentType: 'application/json-patch+json',
          body,
        });
      } catch (error) {
        if (!hasStatus(error, 422)) throw error;
        const { operations } = planRollBack(await request(path), sets[Number(index)]);
        if (JSON.stringify(operations) === JSON.stringify(body)) throw error;
        // After a conflict, the dialog plans again.
        throw new ApiError(409, 'The Deployment was changed meanwhile. Check the new difference.');
      }
      return `Rolling back ${metadata.name}`;
    },
  });
}
