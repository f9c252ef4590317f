// The entry point of the web console, with the list of its pages. All modules are loaded at the start, because the
// replica that serves them may be gone later.

import { closeDialog, dialogRegion } from './lib/dialog.js';
import { enter, loginPage } from './lib/login.js';
import { session } from './lib/session.js';
import { frame } from './lib/shell.js';
import { html, mount } from './lib/view.js';
import * as apply from './pages/apply.js';
import * as backups from './pages/backups.js';
import * as clusters from './pages/clusters.js';
import * as history from './pages/history.js';
import * as network from './pages/network.js';
import * as nodes from './pages/nodes.js';
import * as objects from './pages/objects.js';
import * as overview from './pages/overview.js';
import * as replicas from './pages/replicas.js';
import * as search from './pages/search.js';
import * as storage from './pages/storage.js';
import * as workloads from './pages/workloads.js';

/** @type {import('./lib/shell.js').Page[]} */
const PAGES = [
  { name: 'overview', render: overview.render },
  { name: 'replicas', render: replicas.render, forOperators: true },
  { name: 'clusters', render: clusters.render },
  { name: 'backups', render: backups.render, forOperators: true },
  { name: 'nodes', render: nodes.render, scope: 'cluster' },
  { name: 'workloads', render: workloads.render, scope: 'namespace' },
  { name: 'network', render: network.render, scope: 'namespace' },
  { name: 'storage', render: storage.render, scope: 'namespace' },
  { name: 'objects', render: objects.render, scope: 'namespace' },
  { name: 'search', render: search.render, scope: 'namespace' },
  { name: 'apply', render: apply.render, scope: 'namespace' },
  { name: 'history', render: history.render, scope: 'namespace' },
];

void enter();
mount(() => {
  if (!session.user) queueMicrotask(closeDialog);
  return html`${session.user ? frame(PAGES) : loginPage()}${dialogRegion()}`;
});

// An action belongs to the cluster and the page on which it was opened.
addEventListener('hashchange', closeDialog);
