// Tests how the console turns objects into YAML, and finds the metadata in what a user has typed.

import assert from 'node:assert/strict';
import test from 'node:test';
import { maskSecret, removeBookkeeping, removeManagedFields } from '../../../src/server/console/lib/fields.js';
import { readMetadata, setResourceVersion, UnreadableYaml } from '../../../src/server/console/lib/typed-yaml.js';
import { parseExactly, toYaml } from '../../../src/server/console/lib/yaml.js';

const LAST_APPLIED = 'kubectl.kubernetes.io/last-applied-configuration';

/** @param {string} json */
const show = (json) => toYaml(parseExactly(json));

test('the layout is that of kubectl, with the type first', () => {
  const json = '{"b": [{"d": {}, "c": [[1, null], []]}], "a": {"9": true, "10": false, "__proto__": "x"}}';
  const yaml = 'a:\n  "10": false\n  "9": true\n  __proto__: x\nb:\n- c:\n  - - 1\n    - null\n  - []\n  d: {}\n';
  assert.equal(show(json), yaml);
  assert.equal(toYaml({ data: {}, kind: 'Secret', apiVersion: 'v1' }), 'apiVersion: v1\nkind: Secret\ndata: {}\n');
  assert.equal(toYaml({ name: 'a', namespace: undefined }), 'name: a\n');
  assert.equal(toYaml(null), '');
});

test('a number keeps its digits', () => {
  for (const number of [
    '0',
    '1.0',
    '-0.5',
    '1.5e-9',
    '9007199254740993',
    '-9223372036854775808',
    `${2n ** 64n - 1n}`,
  ]) {
    assert.equal(show(`{"a": ${number}}`), `a: ${number}\n`);
  }
  assert.equal(show('{"a": 1e300}'), 'a: 1.0e+300\n');
});

test('a string stays a string', () => {
  const words = ['', 'y', 'yes', 'on', 'oFF', 'null', '~', '<<', '=', 'a: b', 'a #b', ' a', 'a ', 'a\tb'];
  const numbers = ['0123', '09', '1e3', '1.0', '.5', '1_0', '1_e3', '0X1F', '-0o7', '12:30', '-.inf', '2026-01-08'];
  for (const quoted of [...words, ...numbers].map((text) => JSON.stringify(text))) {
    assert.equal(show(`{${quoted}: ${quoted}}`), `${quoted}: ${quoted}\n`);
  }

  for (const text of ['1Gi', '10.0.0.1', '--a=b', 'a:1', 'é 日本 😀', 'long '.repeat(99).trim()]) {
    assert.equal(toYaml({ a: text }), `a: ${text}\n`);
  }

  assert.equal(toYaml({ a: 'b\n\n\tc\n', d: 'e\nf' }), 'a: |\n  b\n\n  \tc\nd: |-\n  e\n  f\n');
  assert.equal(toYaml({ a: '-----BEGIN\nb\n' }), 'a: |\n  -----BEGIN\n  b\n');
  for (const text of [' a\nb', 'a\n\n', 'a\nb ', 'a\r\nb']) {
    assert.equal(toYaml({ a: text }), `a: ${JSON.stringify(text)}\n`);
  }
  assert.equal(toYaml({ a: 'b\n\u2028c', d: 'e\n\x85f' }), 'a: "b\\n\\Lc"\nd: "e\\n\\Nf"\n');
});

test('a field is removed whole, whatever surrounds it', () => {
  const values = ['1', 'generation: 2\n\nstatus: x\n', [{ generation: '3', a: 'b' }], { a: 'b' }];
  const decoy = { generation: '4', status: 'kept', metadata: { managedFields: [], resourceVersion: '5' } };
  for (const neighbour of values) {
    const kept = { data: decoy, metadata: { generatio: neighbour, generations: neighbour }, spec: decoy };
    for (const value of values) {
      const changing = { ...kept, metadata: { ...kept.metadata, generation: value, resourceVersion: '6' }, status: {} };
      const object = { ...changing, metadata: { ...changing.metadata, managedFields: value } };
      const before = structuredClone(object);
      assert.equal(toYaml(removeBookkeeping(object, false)), toYaml(kept));
      assert.equal(toYaml(removeBookkeeping(object, true)), `${toYaml(kept)}status: {}\n`);
      assert.deepEqual(removeManagedFields(object), changing);
      assert.deepEqual(object, before);
    }
  }
});

test('the values of a Secret are hidden, also in what kubectl has applied', () => {
  const json = '{"data": "hunter2"}';
  for (const applied of [json, `${json}\n`, `${json}\n\n`, ` ${json}\n`, `{\n\n"data":\n  "hunter2"}`]) {
    const metadata = { annotations: { [LAST_APPLIED]: applied, note: 'kept' }, name: '123' };
    const secret = { data: { 1: 'hunter2', password: 'hunter2' }, metadata };
    const masked = toYaml(maskSecret(secret));

    assert.doesNotMatch(masked, /hunter2/);
    assert.match(masked, /password: •/);
    assert.match(masked, /note: kept/);
    assert.equal(readMetadata(masked, 'name'), '123');
    assert.equal(masked.split('\n').length, toYaml(secret).split('\n').length);
    assert.equal(secret.data.password, 'hunter2');
  }
});

test('a Secret stays masked whatever the layout', () => {
  const keys = ['password', 'a: b', 'a\nb', 'k'.repeat(2000), '__proto__'];
  for (const value of ['hunter2', 'hunter2\nhunter2\n', 'a: hunter2', '|\nhunter2', ['hunter2'], { a: 'hunter2' }]) {
    const data = Object.fromEntries(keys.map((key) => [key, value]));
    const fields = Object.entries({ data, metadata: { annotations: { [LAST_APPLIED]: value } }, stringData: data });
    for (const secret of [fields, fields.toReversed()].map(Object.fromEntries)) {
      const layouts = [0, 1, 4, '\t'].map((indent) => JSON.stringify(secret, null, indent));
      layouts.push(layouts[0].replace('"data":', '"d\\u0061ta"\r\n:').replaceAll('/', '\\/'));
      for (const json of layouts) {
        const masked = maskSecret(parseExactly(json));
        assert.doesNotMatch(JSON.stringify(masked) + toYaml(masked), /hunter2/);
        if (typeof value === 'string') assert.equal(toYaml(masked).split('\n').length, show(json).split('\n').length);
      }
    }
  }
});

test('no text is sent without a precondition', () => {
  const set = (text = '') => setResourceVersion(text, '7').replace(/"?resourceVersion"?: "7"/, 'V');
  for (const typed of ['"1"', "'1'", '1', '""', '', '!!str 1']) {
    assert.equal(set(`metadata:\n  name: a\n  resourceVersion: ${typed}`.trim()), 'metadata:\n  name: a\n  V\n');
  }

  assert.equal(set('metadata: # mine \r\n\r\n    name: a'), 'metadata: # mine \n\n    V\n    name: a\n');
  assert.equal(set('metadata: {name: a}'), 'metadata: {V, name: a}\n');
  assert.equal(set('metadata: {"resourceVersion":"1"} # mine'), 'metadata: {V} # mine\n');
  assert.equal(set('{"a": 1.0,\n"metadata": {"name": "a"}}'), '{"a": 1.0,\n"metadata": {V, "name": "a"}}\n');
  assert.equal(
    set("\uFEFF---\n  'metadata':\n   # a\n   name: a"),
    "\uFEFF---\n  'metadata':\n   # a\n   V\n   name: a\n",
  );

  for (const text of ['', 'spec:\n  metadata:\n    name: a', 'a: &a {}\nmetadata: *a', 'metadata: &a {}\na: *a']) {
    assert.throws(() => set(text), /begins with "metadata:"/);
  }
  assert.throws(() => set('metadata:\n  resourceVersion: [1]'), /Remove metadata.resourceVersion/);
  assert.throws(() => set('metadata:\n  name: a\n b: c'), UnreadableYaml);
  assert.throws(() => set(`metadata: {}\na: "${'b\n'.repeat(200)}`), UnreadableYaml);
});

test('only the real metadata gets the precondition, and the rest stays as it was typed', () => {
  for (const before of [
    'a: [yes, 0123, 1e3, 1.0, 9007199254740993, !!str 1] # metadata:\n',
    'a: |\n  metadata:\n    name: b\n',
    'a: "\nmetadata:\n  name: b"\n',
    'a: {\nmetadata: {name: b}\n}\n',
    'a:\n  args: [\n    b,\n  ]\n',
    'a: "b"#c\n',
  ]) {
    const sent = setResourceVersion(`${before}metadata:\n  name: a\n`, '7');
    assert.equal(sent.replaceAll(' '.repeat(64), ''), `${before}metadata:\n  "resourceVersion": "7"\n  name: a\n`);
  }
});

test('the namespace of a new object is found in any layout', () => {
  for (const text of ['metadata:\n    namespace: "shop" # mine', '{"metadata": {"namespace": "shop"}}']) {
    assert.equal(readMetadata(text, 'namespace'), 'shop');
  }
  for (const text of ['', 'metadata: [', 'spec:\n  namespace: shop']) assert.equal(readMetadata(text, 'namespace'), '');
});
