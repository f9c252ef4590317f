// Line icons on a grid of 24 by 24.

import { html } from './view.js';

const CIRCLE = 'M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0';

const PATHS = {
  overview: 'M3 12h4l3-8 4 16 3-8h4',
  replicas: 'M9 3h6v6H9zM2 15h6v6H2zM16 15h6v6h-6zM10 9l-4 6M14 9l4 6M8 18h8',
  clusters: 'M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z',
  backups: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4',
  nodes: 'M3 4h18v6H3zM3 14h18v6H3zM7 7h.1M7 17h.1',
  workloads: 'M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9',
  network: `${CIRCLE}M3 12h18M12 3c-5 5-5 13 0 18M12 3c5 5 5 13 0 18`,
  storage: 'M4 6a8 3 0 1 0 16 0a8 3 0 1 0-16 0v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0',
  objects: 'M5 3h9l5 5v13H5zM14 3v5h5M9 13h6M9 17h4',
  history: `${CIRCLE}M12 7v5l3 2`,
  apply: 'M12 16V5M7 9l5-5 5 5M5 20h14',
  play: 'M7 4l13 8-13 8z',
  plus: 'M12 5v14M5 12h14',
  undo: 'M9 14L4 9l5-5M4 9h10a5.5 5.5 0 0 1 0 11h-3',
  restart: 'M20 4v5h-5M20 9a8.3 8.3 0 1 0 0 6',
  trash: 'M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13',
  edit: 'M4 20l1-5L16 4l4 4L9 19zM14 6l4 4',
  copy: 'M9 9h11v11H9zM5 15H4V4h11v1',
  download: 'M12 4v11M7 11l5 5 5-5M5 20h14',
  terminal: 'M5 7l5 5-5 5M13 18h6',
  search: 'M4 11a7 7 0 1 0 14 0a7 7 0 1 0-14 0M16 16l5 5',
  chevron: 'M9 6l6 6-6 6',
  close: 'M6 6l12 12M18 6L6 18',
  check: 'M5 13l4 4L19 7',
  lock: 'M5 11h14v10H5zM8 11V7a4 4 0 0 1 8 0v4',
  leader: 'M5 19L3 8l5 4 4-7 4 7 5-4-2 11z',
  theme: 'M21 13A9 9 0 1 1 11 3a7.2 7.2 0 0 0 10 10z',
  logout: 'M10 4H4v16h6M15 7l5 5-5 5M20 12H9',
  empty: 'M3 13l3-8h12l3 8v6H3zM3 13h5l1 3h6l1-3h5',
  ok: `${CIRCLE}M8 12l3 3 5-6`,
  warn: 'M12 3l10 17H2zM12 10v4M12 17h.1',
  bad: `${CIRCLE}M9 9l6 6M15 9l-6 6`,
  info: `${CIRCLE}M12 11v5M12 8h.1`,
  idle: `${CIRCLE}M8 12h8`,
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export function icon(name) {
  return html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
}
