// Tables that sort, and that draw only the visible rows of a long list.

import { parseFilter } from './filter.js';
import { icon } from './icons.js';
import { emptyState } from './parts.js';
import { route, setParams } from './router.js';
import { createRef, html, live, memo, nothing, redraw, ref, repeat, style, use } from './view.js';

/** @import { View } from './view.js' */
/**
 * @template T
 * @typedef {object} Column
 * @property {string} title Empty for the actions of a row.
 * @property {(row: T) => View} cell
 * @property {(row: T) => string | number} [sort]
 * @property {string} [width]
 * @property {boolean} [numeric]
 * @property {boolean} [wide] Whether the column is hidden on a narrow screen.
 */

/** A table with more rows than this gets its own scroll bar, and draws only the visible rows. */
const PLAIN_ROWS_MAX = 100;
/** The height of a row, which has to match parts.css. */
const ROW_PIXELS = 40;
/** The number of rows drawn above and below the visible rows, for fast scrolling and for the Tab key. */
const SPARE_ROWS = 10;
const COLLATOR = new Intl.Collator('en', { numeric: true });

/**
 * Draws a table. `sortBy` is the title of the column to sort by, with a leading minus for descending order.
 * @template T
 * @param {{label: string, rows: T[], key: (row: T) => string, columns: Column<T>[], empty?: View, sortBy?: string}} _
 */
export function table({ label, rows, key, columns, empty, sortBy = '' }) {
  if (rows.length === 0) {
    return route.params.q ? emptyState('No match', 'Try another filter.', 'search') : (empty ?? emptyState('None'));
  }

  const parameter = `sort-${label.toLowerCase()}`;
  const order = route.params[parameter] ?? sortBy;
  const sorted = memo(`rows ${label}`, [rows, order], () => sortRows(rows, columns, order));

  const scroller = use(`scroller ${label}`, () => createRef());
  const top = scroller.value?.isConnected ? scroller.value.scrollTop : 0;
  const isLong = rows.length > PLAIN_ROWS_MAX;
  const length = isLong ? Math.ceil(innerHeight / ROW_PIXELS) + 2 * SPARE_ROWS : rows.length;
  const first = Math.max(0, Math.min(Math.floor(top / ROW_PIXELS) - SPARE_ROWS, rows.length - length));

  /** @param {T} row @param {number} index */
  const drawRow = (row, index) => html`<tr aria-rowindex=${first + index + 2}>
    ${columns.map((column) => html`<td class=${classOf(column)}>${column.cell(row)}</td>`)}
  </tr>`;
  return html`<div class="table-scroll ${isLong ? 'long' : ''}" tabindex="0" ${ref(scroller)} @scroll=${redraw}>
    <table aria-label=${label} aria-rowcount=${rows.length + 1}>
      <thead><tr aria-rowindex="1">${columns.map((column) => heading(column, order, parameter))}</tr></thead>
      <tbody>
        ${spacer(first)}${repeat(sorted.slice(first, first + length), key, drawRow)}
        ${spacer(rows.length - first - length)}
      </tbody>
    </table>
  </div>`;
}

/** @template T @param {T[]} rows @param {Column<T>[]} columns @param {string} order */
function sortRows(rows, columns, order) {
  const sort = columns.find(({ title }) => order === title || order === `-${title}`)?.sort;
  if (!sort) return rows;

  const sign = order.startsWith('-') ? -1 : 1;
  const entries = rows.map((row) => ({ row, by: sort(row) }));
  entries.sort(({ by: a }, { by: b }) => sign * (typeof a === 'number' ? a - Number(b) : COLLATOR.compare(a, `${b}`)));
  return entries.map(({ row }) => row);
}

/** @param {Column<never>} column */
function classOf({ title, numeric, wide }) {
  return `${title ? '' : 'actions'} ${numeric ? 'numeric' : ''} ${wide ? 'wide' : ''}`;
}

/** @param {Column<never>} column @param {string} order @param {string} parameter */
function heading(column, order, parameter) {
  const { title, sort, width = '' } = column;
  const direction = sort && { [title]: 'ascending', [`-${title}`]: 'descending' }[order];
  const toggle = () => setParams({ [parameter]: order === title ? `-${title}` : title });
  const text = title || html`<span class="sr-only">Actions</span>`;
  return html`<th scope="col" class=${classOf(column)} aria-sort=${direction ?? nothing} ${style({ width })}>
    ${sort ? html`<button type="button" @click=${toggle}>${text}${icon('chevron')}</button>` : text}
  </th>`;
}

/** @param {number} rows */
function spacer(rows) {
  return rows > 0 ? html`<tr aria-hidden="true" ${style({ height: `${rows * ROW_PIXELS}px` })}></tr>` : nothing;
}

/** Draws the input that edits the URL parameter `q`. @param {string} label */
export function filterBox(label, placeholder = label) {
  /** @param {Event & {target: HTMLInputElement}} event */
  const onInput = ({ target }) => setParams({ q: target.value });
  return html`<span class="filter">
    ${icon('search')}
    <input type="search" aria-label=${label} placeholder=${placeholder} .value=${live(route.params.q ?? '')}
      @input=${onInput}>
  </span>`;
}

/**
 * Returns the rows that the filter in the URL parameter `q` selects.
 * @template T @param {T[]} rows @param {(row: T) => string} textOf
 * @param {(row: T) => Record<string, string> | undefined} [labelsOf]
 */
export function filtered(rows, textOf, labelsOf) {
  const { q } = route.params;
  if (!q) return rows;
  const matches = parseFilter(q);
  return memo('filtered', [rows, q], () =>
    rows.filter((row) => matches(textOf(row), labelsOf && (labelsOf(row) ?? {}))),
  );
}
