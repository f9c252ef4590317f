// The frame around a page: navigation, the pickers of cluster and namespace, and the state of the connection.

import { toError } from './client.js';
import { BUILT_IN, clusterLabel, findCluster, useClusters } from './clusters.js';
import { connection, listOtherPages } from './connection.js';
import { capitalize, clock } from './format.js';
import { icon } from './icons.js';
import { namespacePicker } from './namespaces.js';
import {
  badge,
  button,
  emptyState,
  errorNotice,
  forbiddenState,
  iconButton,
  loaded,
  navLink,
  notice,
  pageHeader,
  picker,
} from './parts.js';
import { go, href, route, setParams } from './router.js';
import { logOut, session, useSessionCheck } from './session.js';
import { useStatus } from './status.js';
import { html, keyed, nothing } from './view.js';

/** @import { View } from './view.js' */
/**
 * @typedef {object} Page
 * @property {import('./icons.js').IconName} name The name in the URL, the navigation and the title.
 * @property {() => View} render
 * @property {'cluster' | 'namespace'} [scope] What the user chooses for the page. A page with a scope is drawn only
 * when a cluster is chosen.
 * @property {boolean} [forOperators]
 */

const STALE_AFTER_MS = 5000;
const STORED_THEME = 'quilt-theme';

document.documentElement.dataset.theme = localStorage.getItem(STORED_THEME) ?? '';

/** Switches between the theme of the system and the other one. */
function changeTheme() {
  const { dataset } = document.documentElement;
  const other = matchMedia('(prefers-color-scheme: dark)').matches ? 'light' : 'dark';
  dataset.theme = dataset.theme === other ? '' : other;
  localStorage.setItem(STORED_THEME, dataset.theme);
}

/** @param {Event} event */
function skipToContent(event) {
  event.preventDefault();
  document.querySelector('main')?.focus();
}

/** @param {Page[]} pages */
export function frame(pages) {
  useSessionCheck();
  // The charts go on recording while another page is shown.
  if (session.isOperator) useStatus();

  const clusters = useClusters().value ?? [];
  const page = pages.find(({ name }) => name === route.page);
  const needsCluster = page?.scope ? !route.cluster : !findCluster();
  if (needsCluster && clusters.length > 0) setParams({ cluster: (findCluster(BUILT_IN) ?? clusters[0]).id });
  document.title = `${capitalize(page?.name ?? 'not found')} · Quilt`;

  // The picker may choose a namespace, so it comes before the links, which include the namespace.
  const namespaces =
    (page?.scope === 'namespace' || page?.name === 'overview') && findCluster() ? namespacePicker() : nothing;

  /** @param {boolean} isScoped */
  const links = (isScoped) =>
    pages
      .filter(({ scope, forOperators }) => Boolean(scope) === isScoped && (session.isOperator || !forOperators))
      .map(({ name }) => navLink(html`${icon(name)}${capitalize(name)}`, href(name), name === route.page));
  const choices = clusters.map((cluster) => [cluster.id, clusterLabel(cluster)]);
  /** @param {string} cluster */
  const chooseCluster = (cluster) => go(href(route.page, { cluster, namespace: '' }));

  return html`<div class="frame">
    <header class="top">
      <a class="button skip" href="#content" @click=${skipToContent}>Skip to content</a>
      <p class="brand"><img src="/ui/logo.svg" alt=""><span>Quilt</span></p>
      <div class="pickers">
        ${clusters.length > 0 ? picker('Cluster', route.cluster, choices, chooseCluster) : nothing}
        ${namespaces}
      </div>
      <div id="connection" role="status" aria-label="Connection">${connectionBadge()}</div>
      ${iconButton('theme', 'Change theme', changeTheme)}${iconButton('logout', 'Log out', leave)}
    </header>
    <nav class="side" aria-label="Pages">
      <p class="caption wide">Control plane</p>${links(false)}
      <p class="caption wide">In the cluster</p>${links(true)}
      <div class="account wide small">
        <p class="truncate" title=${session.user}>${session.keyName || session.user}</p>
        <p class="muted">${session.role && `${session.isOperator ? 'Operator' : 'Tenant'}, role ${session.role}`}</p>
        <p class="muted">quiltd ${connection.info?.version}</p>
      </div>
    </nav>
    <main id="content" class="stack" tabindex="-1">${banner()}${keyed(route.page + route.cluster, content(page))}</main>
  </div>`;
}

/** Logs out and resets the URL, since the next user of this tab may have other clusters. */
function leave() {
  void logOut();
  go('#/overview');
}

/** @param {Page | undefined} page */
function content(page) {
  if (!page) return pageHeader('Not found', html`There is no such page. <a href=${href('overview')}>Overview</a>`);

  const titled = (/** @type {View} */ body) => html`${pageHeader(capitalize(page.name))}${body}`;
  if (connection.info?.removed) return titled(emptyState('This replica was removed', otherReplicas(), 'replicas'));
  if (page.forOperators && !session.isOperator) return titled(forbiddenState('This page needs an admin key.'));
  if (page.scope && !findCluster()) {
    const link = html`<a href=${href('clusters', { cluster: '', namespace: '' })}>See your clusters</a>`;
    return titled(loaded(useClusters(), () => emptyState(route.cluster ? 'No such cluster' : 'No cluster yet', link)));
  }

  try {
    return page.render();
  } catch (error) {
    // The navigation has to keep working when a page fails to draw an object.
    reportError(error);
    return titled(errorNotice(toError(error)));
  }
}

const isStale = () => connection.state !== 'live' && Date.now() - connection.liveAt > STALE_AFTER_MS;

function connectionBadge() {
  const { state, info, liveAt } = connection;
  if (state === 'live') return badge('ok', `live, replica ${info?.replica}`);
  if (info?.removed) return badge('idle', `removed, replica ${info.replica}`);
  if (state === 'leaderless') return badge('bad', `no leader, replica ${info?.replica}`);
  return isStale() ? badge('bad', `stale since ${clock(liveAt / 1000).slice(0, 5)}`) : badge('warn', 'reconnecting');
}

function otherReplicas() {
  const links = listOtherPages().map(({ id, url }) => html`<a href=${url}>Open on replica ${id}</a>`);
  return html`<p class="row">${links}</p>`;
}

function banner() {
  const { state, info, firstInfo, liveAt, origin } = connection;
  if (info?.removed) return nothing;
  if (state === 'searching' && isStale()) {
    const text = `No replica answers. This page is as of ${clock(liveAt / 1000)}, and keeps trying.`;
    return notice('warn', [text, otherReplicas()]);
  }

  if (state === 'leaderless' && route.page !== 'overview') {
    return notice(
      'warn',
      html`Without a leader, objects can be neither read nor changed, and this page may be out of
      date. The <a href=${href('overview')}>Overview</a> says what to do.`,
    );
  }

  const isOtherBuild = info?.build !== firstInfo?.build || info?.version !== firstInfo?.version;
  const added = info?.replicas.find(({ id }) => !firstInfo?.replicas.some((known) => known.id === id));
  if (!isOtherBuild && !added) return nothing;
  const reason = isOtherBuild
    ? `Replica ${info?.replica} has another version of the console (${info?.version}).`
    : `After a reload this page can also go on with replica ${added?.id}.`;

  // The replica that the page came from is preferred, since only its origin has the token.
  const reload = async () => {
    const answer = await fetch('/ui/', { signal: AbortSignal.timeout(STALE_AFTER_MS) }).catch(() => undefined);
    if (answer?.ok) location.reload();
    else location.assign(`${origin}/ui/${location.hash}`);
  };
  return notice('info', html`<div class="spread">${reason}${button('Reload', reload)}</div>`);
}
