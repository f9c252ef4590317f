// Tests the console's tree of owner references, and how it judges the health of workloads.

import assert from 'node:assert/strict';
import test from 'node:test';
import { indexWarnings, judgeBranch, judgeNode } from '../../../src/server/console/lib/health.js';
import { linkOwners, listFamily } from '../../../src/server/console/lib/owners.js';

/** @param {string} name The name of the object, which is also its UID. */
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

  assert.deepEqual(families.map(String), ['web,set,a,b', 'hen', 'egg', 'self', 'orphan', 'far']);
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

/** Judges a Deployment with one Pod. @param {string[]} warnings As `UID REASON MESSAGE`, the oldest first. */
function judgeWith(podStatus = {}, warnings = [], status = {}) {
  const events = warnings.map((text, index) => {
    const [uid, reason, message] = text.split(' ');
    return {
      metadata: { ...make('').metadata, resourceVersion: `${index + 9}` },
      involvedObject: { uid },
      reason,
      message,
    };
  });

  const pod = make('pod', 'web', { spec: { nodeName: 'a' }, status: podStatus });
  const web = make('web', '', { spec: { replicas: 2 }, status });
  return judgeBranch(
    linkOwners(
      [
        ['Deployment', [web]],
        ['Pod', [pod]],
      ],
      indexWarnings(events.reverse()),
    )[0],
  );
}

test('a warning counts only while it explains a wait', () => {
  const [pending, running] = [{ phase: 'Pending' }, { phase: 'Running' }];
  const ready = { ...running, conditions: [{ type: 'Ready', status: 'True' }] };

  assert.equal(judgeWith(pending, ['pod FailedMount secret']).text, 'FailedMount');
  assert.equal(judgeWith(running, ['pod Unhealthy 500']).text, 'Probe fails');
  assert.equal(judgeWith(ready, ['web FailedCreate quota']).text, 'FailedCreate');
  assert.equal(judgeWith(pending, ['pod FailedScheduling cpu']).tone, 'info');
  assert.equal(judgeWith(running, ['pod FailedMount secret']).tone, 'info');
  assert.equal(judgeWith(ready, ['pod Unhealthy 500']).tone, 'info');
});

test('a stalled workload keeps the last exit and the newest warning of its Pod', () => {
  const lastState = { terminated: { reason: 'OOMKilled', exitCode: 137 } };
  const containerStatuses = [{ name: 'app', state: { waiting: { reason: 'CrashLoopBackOff' } }, lastState }];
  const conditions = [{ type: 'Progressing', status: 'False', message: 'timed out' }];
  const { message } = judgeWith({ containerStatuses }, ['pod Failed old', 'pod Unhealthy new', 'pod BackOff again'], {
    conditions,
  });
  assert.equal(message, 'timed out\nLast exit of the container app: OOMKilled, exit code 137.\nNewest warning: new');
});

test('a CronJob is as healthy as its last run, even if that Job is gone', () => {
  /** @param {string[]} ends The final conditions of the Jobs that began at the times 0, 1 and so on. */
  const fails = (ends, status = {}) => {
    const jobs = ends.map((type, index) => ({
      metadata: { ...make(`${index}`, 'cron').metadata, creationTimestamp: `${index}` },
      status: { conditions: [{ type, status: 'True' }] },
    }));
    return (
      judgeBranch(
        linkOwners([
          ['CronJob', [make('cron', '', { status })]],
          ['Job', jobs.reverse()],
        ])[0],
      ).tone === 'bad'
    );
  };

  assert(fails(['Complete', 'Failed', 'none yet']));
  assert(fails(['Complete'], { lastSuccessfulTime: '1', lastScheduleTime: '2' }));
  assert(!fails(['Failed', 'Complete']));
  assert(!fails(['Failed'], { lastScheduleTime: '1', lastSuccessfulTime: '2' }));
  assert(!fails([], { lastScheduleTime: '1', active: [{}] }));
});

test('a node needs attention if it is not ready, under pressure or cut off', () => {
  assert.equal(judgeNode({}).text, 'Not ready');
  for (const [type, status, expected] of [
    ['DiskPressure', 'True', 'DiskPressure'],
    ['PeersUnreachable', 'True', 'PeersUnreachable'],
    ['PeersUnreachable', 'False', 'Ready'],
    ['TunnelUnavailable', 'True', 'TunnelUnavailable'],
    ['Custom', 'True', 'Ready'],
  ]) {
    const conditions = [
      { type: 'Ready', status: 'True' },
      { type, status },
    ];
    assert.equal(judgeNode({ status: { conditions } }).text, expected);
  }
});

test('a Pod on a silent node is a problem of its workload', () => {
  const judge = (reason = '') => {
    const conditions = [
      { type: 'ContainersReady', status: 'True' },
      { type: 'Ready', status: 'False', reason },
    ];
    return judgeWith({ phase: 'Running', conditions }).tone;
  };
  assert.equal(judge('NodeNotReady'), 'bad');
  assert.equal(judge(), 'bad');
  assert.equal(judge('ReadinessGatesNotReady'), 'info');
});
