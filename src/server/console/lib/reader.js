// Reads the lists that a verdict rests on, and keeps track of those that are missing.

import { hasStatus } from './client.js';
import { useList } from './data.js';
import { loadingState, notice } from './parts.js';
import { html, nothing } from './view.js';

/** Each draw has its own reader. */
export class Reader {
  isLoading = false;
  /** A sentence for each source that could not be read. @type {Set<string>} */
  gaps = new Set();

  /** @template T @param {string} what @param {import('./data.js').Loaded<T>} source */
  read(what, { value, error }) {
    if (error) this.gaps.add(hasStatus(error, 403) ? error.message : `Cannot read ${what}: ${error.message}`);
    else if (value === undefined) this.isLoading = true;
    return value;
  }

  /**
   * @template T @param {import('./kinds.js').Kind} kind @param {Parameters<typeof useList>[1]} [options]
   * @returns {T[] | undefined}
   */
  list(kind, options) {
    return this.read(kind.resource, /** @type {import('./data.js').Loaded<T[]>} */ (useList(kind, options)));
  }

  /** Draws what is still loading, or could not be checked. */
  drawGaps() {
    if (this.gaps.size === 0) return this.isLoading ? loadingState() : nothing;
    const reasons = [...this.gaps].join('\n');
    return notice('info', html`<p>Some checks are left out.</p><p class="reasons small">${reasons}</p>`);
  }
}
