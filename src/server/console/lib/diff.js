// Computes the differences between two texts line by line, and the three-way merge of two edits of one text.

/** @typedef {{start: number, end: number, lines: string[]}} Edit Replaces the lines from `start` up to `end`. */
/** @typedef {{sign: ' ' | '-' | '+', before: number, after: number}} Row A line, by its index in both texts. */

/**
 * The most changed lines that are searched for, since the memory grows with their square. A text with more changes
 * counts as replaced.
 */
const DISTANCE_MAX = 3000;
const MARKERS = ['<<<<<<< yours', '=======', '>>>>>>> on the server'];

/** @param {string} text */
export const splitLines = (text) => (text ? text.replace(/\r?\n$/, '').split(/\r?\n/) : []);

/** @param {string[]} lines */
export const joinLines = (lines) => lines.map((line) => `${line}\n`).join('');

/**
 * Returns the shortest edits from `a` to `b`, by Myers' algorithm.
 * @param {string[]} a @param {string[]} b @returns {Edit[]}
 */
export function findEdits(a, b) {
  /**
   * The furthest index in `a` that can be reached, by the number of changed lines and the number of deletions among
   * them.
   * @type {Int32Array[]}
   */
  const reach = [];
  /** @param {number} changed @param {number} deleted */
  const endsWithDeletion = (changed, deleted) =>
    deleted === changed || (deleted > 0 && reach[changed - 1][deleted - 1] >= reach[changed - 1][deleted]);

  /** @param {number} changed @param {number} deleted */
  const traceBack = (changed, deleted) => {
    /** @type {Edit[]} */
    const edits = [];
    while (changed > 0) {
      const removed = Number(endsWithDeletion(changed, deleted));
      [changed, deleted] = [changed - 1, deleted - removed];
      const start = reach[changed][deleted];
      if (edits[0]?.start !== start + removed) edits.unshift({ start, end: start + removed, lines: [] });
      edits[0].start = start;
      if (!removed) edits[0].lines.unshift(b[start + changed - 2 * deleted]);
    }
    return edits;
  };

  for (let changed = 0; changed <= DISTANCE_MAX; changed++) {
    reach.push(new Int32Array(changed + 1));
    for (let deleted = 0; deleted <= changed; deleted++) {
      const removed = Number(endsWithDeletion(changed, deleted));
      const shift = changed - 2 * deleted;
      let at = changed === 0 ? 0 : reach[changed - 1][deleted - removed] + removed;
      while (at < a.length && a[at] === b[at + shift]) at++;
      reach[changed][deleted] = at;
      if (at >= a.length && at + shift >= b.length) return traceBack(changed, deleted);
    }
  }

  return [{ start: 0, end: a.length, lines: b }];
}

/** Returns the changed lines, in groups with `context` lines around them. @param {string[]} a @param {string[]} b */
export function findHunks(a, b, context = 3) {
  /** @type {Row[][]} */
  const hunks = [];
  let [before, after] = [0, 0];
  /** @param {Row['sign']} sign @param {number} lines */
  const add = (sign, lines) => {
    for (let line = 0; line < lines; line++) {
      hunks.at(-1)?.push({ sign, before, after });
      before += Number(sign !== '+');
      after += Number(sign !== '-');
    }
  };

  findEdits(a, b).forEach(({ start, end, lines }, index, edits) => {
    const skipped = Math.max(0, start - context - before);
    if (skipped > 0 || index === 0) hunks.push([]);
    [before, after] = [before + skipped, after + skipped];
    add(' ', start - before);
    add('-', end - start);
    add('+', lines.length);
    add(' ', Math.min(context, (edits[index + 1]?.start ?? a.length) - end));
  });

  return hunks;
}

/** Returns the lines from `start` up to `end`, with the edits applied. @param {string[]} lines @param {Edit[]} edits */
export function applyEdits(lines, edits, start = 0, end = lines.length) {
  const edited = edits.flatMap((edit, at) => lines.slice(edits[at - 1]?.end ?? start, edit.start).concat(edit.lines));
  return edited.concat(lines.slice(edits.at(-1)?.end ?? start, end));
}

/**
 * Merges two changes of `base`. Where they overlap and differ, both versions are kept between markers.
 * @param {string} base @param {string} yours @param {string} theirs
 */
export function merge(base, yours, theirs) {
  const lines = splitLines(base);
  const sides = [yours, theirs].map((text) => new Set(findEdits(lines, splitLines(text))));

  /** @type {{start: number, end: number, edits: Edit[]}[]} */
  const groups = [];
  for (const edit of sides.flatMap((side) => [...side]).sort((a, b) => a.start - b.start)) {
    const last = groups.at(-1);
    if (last && (edit.start < last.end || edit.start === last.start)) {
      last.end = Math.max(last.end, edit.end);
      last.edits.push(edit);
    } else {
      groups.push({ start: edit.start, end: edit.end, edits: [edit] });
    }
  }

  const merged = groups.map(({ start, end, edits }) => {
    if (edits.length === 1) return edits[0];
    const [a, b] = sides.map((side) =>
      applyEdits(
        lines,
        edits.filter((edit) => side.has(edit)),
        start,
        end,
      ),
    );
    return { start, end, lines: joinLines(a) === joinLines(b) ? a : [MARKERS[0], ...a, MARKERS[1], ...b, MARKERS[2]] };
  });

  return joinLines(applyEdits(lines, merged));
}

/** Returns the number of the first line with a conflict marker of `merge`, or 0. @param {string} text */
export const findMarker = (text) => splitLines(text).findIndex((line) => MARKERS.includes(line)) + 1;
