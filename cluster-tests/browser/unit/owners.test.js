// The console's owner tree, and the health in it.

import assert from 'node:assert/strict';
import test from 'node:test';
import { judgeBranch } from '../../../src/server/console/lib/health.js';
import { linkOwners, listFamily } from '../../../src/server/console/lib/owners.js';

/** @param {string} name Also its UID. */
function make(name, owner = '', fields = {}, namespace = 'shop') {
  const ownerReferences = owner ? [{ apiVersion: '', kind: '', name: owner, uid: owner, controller: true }] : [];
  return {
    metadata: { name, namespace, uid: name, resourceVersion: '', creationTimestamp: '', ownerReferences },
    ...fields,
  };
}

test('every object is in one tree, also with a missing owner or in a cycle', () => {
  const roots = linkOwners([
    ['Deployment', [make('web'), make('hen', 'egg'), make('egg', 'hen'), make('self', 'self')]],
    ['Pod', [make('a', 'set'), make('b', 'set'), make('orphan', 'gone'), make('far', 'set', {}, 'other')]],
    ['ReplicaSet', [make('set', 'web')]],
  ]).filter(({ owner }) => !owner);
  const families = roots.map((root) => listFamily(root).map(({ object }) => object.metadata.name));
  assert.deepEqual(families.map(String), ['web,set,a,b', 'egg,hen', 'self', 'orphan', 'far']);
  assert.equal(roots[0].pods.length, 2);
});

test('a workload is as healthy as its counts and its worst Pod', () => {
  const judge = (kind = '', spec = {}, status = {}, podStatus = {}) => {
    const pod = make('pod', 'web', { spec: {}, status: podStatus });
    return judgeBranch(
      linkOwners([
        [kind, [make('web', '', { spec, status })]],
        ['Pod', [pod]],
      ])[0],
    ).text;
  };
  const [two, all] = [{ replicas: 2 }, { replicas: 2, readyReplicas: 2, updatedReplicas: 2 }];
  const failing = (type = '') => ({ conditions: [{ type, status: 'False' }] });
  const crashing = { containerStatuses: [{ state: { waiting: { reason: 'CrashLoopBackOff' } } }] };
  const partitioned = { ...two, updateStrategy: { rollingUpdate: { partition: 1 } } };
  assert.equal(judge('Deployment', two, all), 'Healthy');
  assert.equal(judge('Deployment', two, all, { phase: 'Failed', reason: 'Evicted' }), 'Healthy');
  assert.equal(judge('Deployment', two, { ...all, readyReplicas: 1 }), 'Progressing');
  assert.equal(judge('Deployment', two, { ...all, replicas: 3 }), 'Rolling out');
  assert.equal(judge('Deployment', two, failing('Progressing')), 'Stalled');
  assert.equal(judge('Deployment', two, all, crashing), 'CrashLoopBackOff');
  assert.equal(judge('Deployment', two, all, failing('PodScheduled')), 'Pending');
  assert.equal(judge('Deployment', { replicas: 0 }), 'Scaled to 0');
  assert.equal(judge('StatefulSet', partitioned, { ...all, updatedReplicas: 1 }), 'Healthy');
  assert.equal(judge('Job', {}, { conditions: [{ type: 'Complete', status: 'True' }] }, crashing), 'Completed');
  assert.equal(judge('CronJob', {}, {}, { phase: 'Succeeded' }), 'Scheduled');
});
