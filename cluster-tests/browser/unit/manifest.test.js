// Tests how the console finds the objects of a manifest.

import assert from 'node:assert/strict';
import test from 'node:test';
import { load } from 'js-yaml';
import { splitManifest } from '../../../src/server/console/lib/manifest.js';

const head = (name = '') => `apiVersion: v1\nkind: ConfigMap\nmetadata: {name: ${name}}\n`;
const outline = (text = '') => splitManifest(text).map(({ line, name, fault }) => `${line} ${fault ?? name}`);

test('documents keep their text and their line, and empty ones are left out', () => {
  const first = `${head('a')}data:\n  x: |+\n    ---\n\n---y: 0123\n`;
  const manifest = `%YAML 1.1\n---\n# note\n${first}--- # next\nnull\n---\n${head('b')}...\n# end`;

  assert.deepEqual(outline(manifest), ['4 a', '15 b']);
  assert.deepEqual(outline(manifest.replaceAll('\n', '\r\n')), ['4 a', '15 b']);
  assert.equal(splitManifest(manifest)[0].text, first);
  assert.deepEqual(outline(' \n'), []);
});

test('a fault stays with its document', () => {
  const found = outline(`- a\n---\nkind: Pod\n---\nx: 1\na: b: c\n---\n${head('fine')}`);
  assert.match(
    found.join('|'),
    /^1 .*not an object.\|3 .*no apiVersion and no metadata.name.\|5 YAML: line 6: .*\|8 fine$/,
  );
});

test('the items of a list keep their values in any layout', () => {
  const item = { apiVersion: 'v1', kind: 'ConfigMap', data: { a: '}"#', b: '' }, metadata: { name: 'a', labels: {} } };
  const list = { items: [item, item], kind: 'List' };
  for (const text of [
    JSON.stringify(list),
    JSON.stringify(list, null, 4),
    'items:\n- kind: A\n# note\n  text: |\n    - one\n\n    two\n-\n    kind: B\n    list:\n    - 1\nkind: List\n',
    "kind: List\nitems:\n  - {kind: A, # }\n     b: a#b, c: '}', d: }\n  - kind: B",
  ]) {
    assert.deepEqual({ kind: 'List', items: splitManifest(text).map((one) => load(one.text)) }, load(text));
  }
});
