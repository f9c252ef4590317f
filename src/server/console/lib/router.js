// Keeps the state of the console in the URL, which has the form #/PAGE?cluster=ID&namespace=NAME&…

import { drawNow, redraw } from './view.js';

/** @typedef {Record<string, string | number | boolean | null | undefined>} Params */

let routedHash = '';

export const route = {
  page: '',
  cluster: '',
  /** The chosen namespace, or empty for all namespaces. */
  namespace: '',
  /** @type {Record<string, string | undefined>} */
  params: {},
};

/** Appends the parameters that have a value. @param {string} path @param {Params} params */
export function withQuery(path, params) {
  const given = Object.entries(params).filter(([, value]) => value || value === 0);
  const query = new URLSearchParams(given.map(([name, value]) => [name, String(value)])).toString();
  return query ? `${path}${path.includes('?') ? '&' : '?'}${query}` : path;
}

/** Returns the URL of a page, in the current cluster and namespace. @param {string} page @param {Params} params */
export function href(page, params = {}) {
  return withQuery(`#/${page}`, { cluster: route.cluster, namespace: route.namespace, ...params });
}

/** Returns the current URL with some parameters changed. @param {Params} params */
export function hrefWith(params) {
  return withQuery(`#/${route.page}`, { ...route.params, ...params });
}

/** @param {string} url */
export function go(url) {
  location.hash = url;
}

/** Changes the URL without an entry in the browser's history. @param {string} url */
export function replaceUrl(url) {
  history.replaceState(null, '', url);
  readUrl();
  redraw();
}

/** @param {Params} params */
export function setParams(params) {
  // Until the event `hashchange`, `route` is still the page that the user has left.
  if (location.hash === routedHash) replaceUrl(hrefWith(params));
}

function readUrl() {
  routedHash = location.hash;
  const [, page, query] = /^#\/([^?]*)\??(.*)/.exec(location.hash) ?? [];
  const params = Object.fromEntries(new URLSearchParams(query));
  const { cluster = '', namespace = '' } = params;
  Object.assign(route, { page: page || 'overview', cluster, namespace, params });
}

readUrl();
addEventListener('hashchange', () => {
  const former = route.page;
  readUrl();
  drawNow();
  // Move the focus to the top of the new content for keyboards and screen readers, as loading a page would.
  if (route.page !== former || document.activeElement === document.body) {
    document.querySelector('main')?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
});
