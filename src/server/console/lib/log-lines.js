// Splits container logs with timestamps into lines, and merges several logs by time.

/** @typedef {{source: string, at: number, stamp: string, text: string}} Line `stamp` ends with its space. */

const LINE_LENGTH_MAX = 16_384;
const STAMP = /^\d{4}-\d\d-\d\dT\S+ /;

/**
 * Returns the lines of a log after a further chunk. A chunk can end anywhere, so the last line is incomplete or empty.
 * @param {Line[]} lines @param {string} chunk @param {string} source @returns {Line[]}
 */
export function appendChunk(lines, chunk, source) {
  const last = lines.at(-1);
  let at = last?.at ?? 0;
  const added = (last ? last.stamp + last.text + chunk : chunk).split('\n').map((line) => {
    const stamp = STAMP.exec(line)?.[0] ?? '';
    const text = line.slice(stamp.length);
    // A log keeps its own order, also if the clock of its node is set back.
    at = Math.max(at, Date.parse(stamp.trim()) || 0);
    return { source, at, stamp, text: text.length > LINE_LENGTH_MAX ? `${text.slice(0, LINE_LENGTH_MAX)}…` : text };
  });

  return lines.slice(0, -1).concat(added);
}

/** Returns the last `tail` lines of each log, in the order of time. @param {Line[][]} logs @param {number} tail */
export function mergeLines(logs, tail) {
  const ends = logs.flatMap((lines) => (lines.at(-1)?.text ? lines.slice(-tail) : lines.slice(-tail - 1, -1)));
  return ends.sort((a, b) => a.at - b.at);
}
