// Parses the text that a user types into the filter of a list.

/**
 * Returns the test for a row. All words of the query have to match, in any case. `key=value` and `key!=value` compare a
 * label, for rows that can have labels. Any other word has to be a part of the row's text.
 * @param {string} query @returns {(text: string, labels?: Record<string, string>) => boolean}
 */
export function parseFilter(query) {
  const words = query.toLowerCase().split(/[\s,]+/);
  return (text, labels) =>
    words.every((word) => {
      if (!labels || !word.includes('=')) return text.toLowerCase().includes(word);
      const wanted = word.replace(/[!=]=/, '=');
      const hasLabel = Object.entries(labels).some((label) => label.join('=').toLowerCase() === wanted);
      return hasLabel !== word.includes('!=');
    });
}

/** Formats labels as the query parameter `labelSelector`. @param {Record<string, string>} labels */
export const selectLabels = (labels = {}) =>
  Object.entries(labels)
    .map((label) => label.join('='))
    .join(',');
