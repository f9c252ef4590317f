// Tests how the console judges whether a claim can be bound, and finds its Pods.

import assert from 'node:assert/strict';
import test from 'node:test';
import { indexUsers, judgeClaim } from '../../../src/server/console/lib/claims.js';

/** @param {string} name @returns {any} */
const make = (name, fields = {}) => ({ metadata: { name, namespace: 'shop' }, ...fields });

const CLASSES = [make('late', { volumeBindingMode: 'WaitForFirstConsumer' }), make('now', { provisioner: 'absent' })];

test('a claim is a problem unless it is bound, or waits for its first Pod', () => {
  const [users, ended] = ['Pending', 'Failed'].map((phase) => [make('db', { status: { phase } })]);
  /** @type {[spec: object, phase: string, context: object, expected: string][]} */
  const cases = [
    [{ storageClassName: 'gone' }, 'Bound', { warning: 'old' }, 'ok Bound'],
    [{ volumeName: 'a' }, 'Lost', {}, 'bad Lost'],
    [{ storageClassName: 'gone' }, 'Pending', {}, 'bad Unknown class'],
    [{ storageClassName: 'gone' }, 'Pending', { classes: undefined }, 'info Pending'],
    [{ storageClassName: 'gone' }, 'Pending', { classes: undefined, warning: 'why' }, 'bad Cannot be bound'],
    [{ storageClassName: 'late' }, 'Pending', { users: ended }, 'idle Waits for a Pod'],
    [{ storageClassName: 'late' }, 'Pending', { users }, 'warn Pending'],
    [{ storageClassName: 'late' }, 'Pending', { warning: 'no agent' }, 'bad Cannot be bound'],
    [
      { storageClassName: 'late' },
      'Pending',
      { warning: 'storageclass.storage.k8s.io "late" not found' },
      'idle Waits for a Pod',
    ],
    [{ storageClassName: 'late', volumeName: 'a' }, 'Pending', {}, 'warn Pending'],
    [{ storageClassName: 'now' }, 'Pending', {}, 'warn Pending'],
    [{ storageClassName: '' }, 'Pending', {}, 'warn Pending'],
  ];

  for (const [spec, phase, context, expected] of cases) {
    const claim = make('data', { spec, status: { phase } });
    const { tone, text } = judgeClaim(claim, { classes: CLASSES, users: [], ...context });
    assert.equal(`${tone} ${text}`, expected, JSON.stringify([spec, phase, context]));
  }
});

test('a Pod uses the claims that it names, and those of its ephemeral volumes', () => {
  const named = { name: 'a', persistentVolumeClaim: { claimName: 'data' } };
  const first = make('first', { spec: { volumes: [named, named, { name: 'tmp', ephemeral: {} }, { name: 'other' }] } });
  const second = make('second', { spec: { volumes: [named] } });

  const users = indexUsers([first, second, make('third', { spec: {} })]);
  assert.deepEqual(Object.fromEntries(users), { 'shop/data': [first, second], 'shop/first-tmp': [first] });
});
