// A small chart of one figure over time, with its table.

import { clock, count } from './format.js';
import { card } from './parts.js';
import { table } from './table.js';
import { html, nothing, redraw, style, use } from './view.js';

/** @typedef {{at: number, value: number}} Point */

/** Points that are more seconds apart than this are not joined by a line, since nothing is known in between. */
const GAP_SECONDS = 10;

/** Rounds up to the next of 1, 2, 5, 10, 20 and so on. @param {number} value */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((factor) => factor * power >= value) ?? 10);
}

/**
 * @param {import('./status.js').Sample[]} samples
 * @param {{figure: 'requests' | 'latency' | 'lag', title: string, unit: string, color: string}} options
 */
export function chart(samples, { figure, title, unit, color }) {
  // The first sample has no rates.
  const points = samples.slice(1).flatMap(({ at, [figure]: value }) => (value === undefined ? [] : [{ at, value }]));
  const end = samples.at(-1)?.at ?? 0;
  const span = Math.max(1, end - (samples[1]?.at ?? end));
  const top = roundUp(Math.max(1, ...points.map(({ value }) => value)));

  let [line, area] = ['', ''];
  points.forEach(({ at, value }, index) => {
    const [x, y] = [100 - (100 * (end - at)) / span, 100 - (100 * value) / top];
    const isJoined = index > 0 && at - points[index - 1].at <= GAP_SECONDS;
    line += isJoined ? `L${x} ${y}` : `M${x} ${y}h0`;
    area += isJoined ? `L${x} ${y}` : `V100M${x} 100V${y}`;
  });

  const latest = points.findLast(({ at }) => end - at <= GAP_SECONDS);
  const details = use(`chart ${title}`, () => ({ isOpen: false }));
  /** @param {Event & {target: HTMLDetailsElement}} event */
  const onToggle = ({ target }) => {
    details.isOpen = target.open;
    redraw();
  };

  const body = html`<div class="chart" ${style({ '--color': `var(${color})` })}>
    <p class="caption">${count(top)}</p>
    <svg class="plot" viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title} over time">
      <path d="M0 0h100M0 50h100M0 100h100" /><path class="area" d="M0 100${area}V100" /><path class="line" d=${line} />
    </svg>
    <p class="caption spread"><span>${clock(end - span)}</span><span>${clock(end)}</span></p>
    <details @toggle=${onToggle}>
      <summary>Table<span class="sr-only"> of ${title}</span></summary>
      ${details.isOpen ? pointTable(title, unit, points) : nothing}
    </details>
  </div>`;
  return card(
    title,
    body,
    html`<p><strong>${latest ? count(latest.value) : '–'}</strong>
    <span class="muted small">${unit}</span></p>`,
  );
}

/** @param {string} label @param {string} unit @param {Point[]} points */
function pointTable(label, unit, points) {
  return table({
    label,
    rows: points.toReversed(),
    key: ({ at }) => String(at),
    columns: [
      { title: 'Time', cell: ({ at }) => clock(at) },
      { title: unit, cell: ({ value }) => count(value), numeric: true },
    ],
  });
}
