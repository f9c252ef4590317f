// Tests how the console reads and merges logs.

import assert from 'node:assert/strict';
import test from 'node:test';
import { appendChunk, mergeLines } from '../../../src/server/console/lib/log-lines.js';

const LOG = '2026-01-01T10:00:01.500000000Z one\n2026-01-01T10:00:03Z \n2026-01-01T10:00:00Z late\n';

test('a chunk can end anywhere', () => {
  for (let at = 0; at <= LOG.length; at += 1) {
    assert.deepEqual(
      appendChunk(appendChunk([], LOG.slice(0, at), 'a'), LOG.slice(at), 'a'),
      appendChunk([], LOG, 'a'),
    );
  }
});

test('logs are merged by time, and each keeps its order and its share', () => {
  const logs = [appendChunk([], LOG, 'a'), appendChunk([], '2026-01-01T11:00:02+01:00 two\nopen', 'b'), []];
  const merge = (tail = 0) => mergeLines(logs, tail).map(({ source, text }) => `${source}:${text}`);
  assert.deepEqual(merge(9), ['a:one', 'b:two', 'b:open', 'a:', 'a:late']);
  assert.deepEqual(merge(1), ['b:open', 'a:late']);
});
