// How the console finds fields in the server's YAML.

import assert from 'node:assert/strict';
import test from 'node:test';
import * as yaml from '../../../src/server/console/lib/yaml.js';

test('a field is removed whole, whatever surrounds it', () => {
  const values = [
    ' 1\n',
    ' |\n    generation: 2\n\n    status: x\n',
    '\n  - generation: 3\n    a: b\n',
    '\n    a: b\n',
  ];
  const neighbours = ['', ...values.map((value) => `  generations:${value}`)];
  const decoy = (key = '') => `${key}:\n  generation: 4\n  status: kept\n`;
  for (const before of neighbours) {
    for (const after of neighbours) {
      const around = (field = '') => `${decoy('data')}metadata:\n${before}${field}${after}${decoy('spec')}`;
      for (const text of values.map((value) => `${around(`  generation:${value}`)}status: {}\n`)) {
        assert.equal(yaml.removeBookkeeping(text, false), around());
        assert.equal(yaml.removeBookkeeping(text, true), `${around()}status: {}\n`);
        assert.equal(yaml.unwrapItem(`items:\n- ${text.replace(/\n(?=.)/g, '\n  ')}kind: List\n`), text);
      }
    }
  }
  assert.equal(yaml.unwrapItem('items: []\nkind: List\n'), '');
});

test('the values of a Secret are hidden, also in what kubectl has applied', () => {
  for (const applied of ['|\n      {"data": "hunter2"}', '"{\\"data\\": \\"hunter2\\"}"']) {
    const annotations = `  annotations:\n    kubectl.kubernetes.io/last-applied-configuration: ${applied}\n`;
    const secret = `data:\n  "1": hunter2\n  password: hunter2\nmetadata:\n${annotations}  name: "123"\n`;
    const masked = yaml.maskSecret(secret);
    assert.doesNotMatch(masked, /hunter2/);
    assert.match(masked, /password: •/);
    assert.equal(yaml.readMetadata(masked, 'name'), '123');
    assert.equal(masked.split('\n').length, secret.split('\n').length);
  }
});

test('no text is sent without a precondition', () => {
  const set = (text = '') => yaml.setResourceVersion(text, '7').replace('"resourceVersion": "7"', 'V');
  assert.equal(set('metadata:\n  name: a\n  resourceVersion: "1"\n'), 'metadata:\n  V\n  name: a\n');
  assert.equal(set('metadata: # mine \r\n\r\n    name: a'), 'metadata: # mine \n\n    V\n    name: a\n');
  assert.equal(set('metadata: {name: a}'), 'metadata: {V, name: a}\n');
  assert.throws(() => set('spec:\n  metadata:\n    name: a'), /begins with "metadata:"/);
});
