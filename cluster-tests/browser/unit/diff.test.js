// Tests the console's line differences and merges.

import assert from 'node:assert/strict';
import test from 'node:test';
import {
  applyEdits,
  findEdits,
  findHunks,
  findMarker,
  joinLines,
  merge,
} from '../../../src/server/console/lib/diff.js';

/**
 * Returns all texts of up to `length` lines, where each line is `a`, `b` or `c`.
 * @param {number} length @returns {string[][]}
 */
function listTexts(length) {
  return length === 0
    ? [[]]
    : [[], ...listTexts(length - 1).flatMap((text) => [...'abc'].map((line) => [line, ...text]))];
}

/**
 * Computes the edit distance directly from its recursive definition.
 * @param {string[]} a @param {string[]} b @returns {number}
 */
function distance(a, b) {
  if (a.length === 0 || b.length === 0) return a.length + b.length;
  if (a[0] === b[0]) return distance(a.slice(1), b.slice(1));
  return 1 + Math.min(distance(a.slice(1), b), distance(a, b.slice(1)));
}

/** Returns a text with one line for each letter. @param {string} letters */
const spell = (letters) => joinLines([...letters]);

test('edits lead from any text to any other, by the shortest way', () => {
  for (const a of listTexts(4)) {
    for (const b of listTexts(4)) {
      const edits = findEdits(a, b);
      assert.deepEqual(applyEdits(a, edits), b);
      const changed = edits.reduce((sum, { start, end, lines }) => sum + end - start + lines.length, 0);
      assert.equal(changed, distance(a, b), `${a} to ${b}`);
    }
  }
});

test('long texts have exact edits, unless they have little in common', () => {
  const long = Array.from({ length: 50_000 }, (_, line) => String(line));
  assert.equal(findEdits(long, long.with(1, 'x').with(49_998, 'y')).length, 2);
  assert.deepEqual(applyEdits(long, findEdits(long, long.toReversed())), long.toReversed());
});

test('hunks have their context once', () => {
  const [a, b] = ['abcdefghij', 'aXcefghijY'];
  const hunks = findHunks([...a], [...b], 1);
  const drawn = hunks.map((rows) =>
    rows.map((row) => row.sign + (row.sign === '-' ? a[row.before] : b[row.after])).join(''),
  );

  assert.deepEqual(drawn, [' a-b+X c-d e', ' j+Y']);
  assert.deepEqual(findHunks([...a], [...a]), []);
});

test('a merge has both changes, and marks those that overlap', () => {
  assert.equal(merge(spell('abcd'), spell('Xbcd'), spell('aYc')), spell('XYc'));
  assert.equal(merge(spell('abc'), spell('aXc'), spell('aXcd')), spell('aXcd'));
  const marked = merge(spell('abc'), spell('aXc'), spell('aYc'));
  assert.equal(marked, 'a\n<<<<<<< yours\nX\n=======\nY\n>>>>>>> on the server\nc\n');
  assert.deepEqual([marked, spell('abc')].map(findMarker), [2, 0]);
});

test('a merge loses no line that either side has written', () => {
  for (const base of listTexts(2).map(joinLines)) {
    for (const yours of listTexts(3).map((text) => joinLines(text).replaceAll('c', 'X'))) {
      assert.equal(merge(base, yours, base), yours);
      for (const theirs of listTexts(3).map((text) => joinLines(text).replaceAll('c', 'Y'))) {
        const merged = merge(base, yours, theirs);
        assert.deepEqual([merged.match(/X/g), merged.match(/Y/g)], [yours.match(/X/g), theirs.match(/Y/g)]);
      }
    }
  }
});
