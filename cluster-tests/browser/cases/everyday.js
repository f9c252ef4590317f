// Tests everyday jobs: find what fails and why, apply a manifest, roll back, run a CronJob, read logs, search,
// and follow traffic to its data.

import assert from 'node:assert/strict';
import { mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import {
  configMap,
  createBlog,
  createKey,
  createShop,
  deployment,
  object,
  PASSWORD,
  podSpec,
  WEB,
  waitForPods,
} from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';
import { SECRET_PAGE, SERVICE_PAGE, WEB_PAGE } from '../lib/views.js';
import { until } from '../lib/wait.js';

/** @import { Tab } from '../lib/tab.js' */

const SHOP = '/api/v1/namespaces/shop';
const CRON_JOB_PAGE = 'workloads?resource=cronjobs.batch&ns=shop&name=report';
const RBAC = 'rbac.authorization.k8s.io';
const MANIFEST = `apiVersion: shop.example/v1
kind: Coupon
metadata: {name: spring, namespace: sale}
serial: 9007199254740993
---
apiVersion: v1
kind: Namespace
metadata: {name: sale}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: coupons.shop.example}
spec:
  group: shop.example
  scope: Namespaced
  names: {kind: Coupon, plural: coupons}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: settings}
  data: {currency: USD}
- {apiVersion: v1, kind: Secret, metadata: {name: database}, stringData: {user: hidden-user}}
- {apiVersion: v1, kind: ConfigMap, metadata: {generateName: note-, namespace: sale}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: mistyped}, date: {}}
---
{apiVersion: extensions/v1beta1, kind: Deployment, metadata: {name: outdated}}
---
a: b: c
`;

/** @param {string} name @param {object} container */
function template(name, container, fields = {}) {
  const spec = podSpec(name);
  Object.assign(spec.containers[0], container);
  return { metadata: { labels: { app: name } }, spec: { ...spec, ...fields } };
}

/** @param {Parameters<typeof template>} parts */
function deploy(...parts) {
  const spec = { selector: { matchLabels: { app: parts[0] } }, template: template(...parts) };
  return plane.apply(object('Deployment', `shop/${parts[0]}`, { spec }, 'apps/v1'));
}

/** @param {Tab} tab @param {string} list @param {string} hasText */
const entry = (tab, list, hasText) => tab.find('list', list).getByRole('listitem').filter({ hasText });

/** @param {Tab} tab @param {string} table @param {string[]} names */
function seeNames(tab, table, names) {
  const links = tab.find('table', table).getByRole('link');
  return until(`the rows ${names}`, async () => `${await links.allInnerTexts()}` === `${names}`);
}

// The replicas inherit the environment.
const ADD_ONS = join(plane.directory, 'addons');
mkdirSync(ADD_ONS);
process.env.QUILTD_ADDON_DIR = ADD_ONS;

setUp(['--agents=1'], () => createShop(plane));

test('the Overview names what fails and why, also the run of a CronJob', async () => {
  const volumes = [{ name: 'tls', secret: { secretName: 'mail-tls' } }];
  await deploy('mail', { volumeMounts: [{ name: 'tls', mountPath: '/tls' }] }, { volumes });
  await deploy('cache', { readinessProbe: { exec: { command: ['false'] }, periodSeconds: 2 } });
  await deploy('worker', { command: ['sh', '-c', 'exit 3'] });
  const failing = template('report', { command: ['sh', '-c', 'exit 7'] }, { restartPolicy: 'Never' });
  const spec = { schedule: '0 0 29 2 *', jobTemplate: { spec: { backoffLimit: 0, template: failing } } };
  await plane.apply(object('CronJob', 'shop/report', { spec }, 'batch/v1'));

  const conditions = [{ type: 'Ready', status: 'Unknown', message: 'The node is silent.' }];
  await plane.call(
    'POST',
    '/api/v1/nodes',
    object('Node', 'lost', { spec: { unschedulable: true }, status: { conditions } }),
  );

  const tab = await openConsole(CRON_JOB_PAGE);
  await tab.press('Run now');
  await tab.confirm('Run');
  await tab.see('Last run failed');

  await tab.go('overview');
  for (const [name, reason] of Object.entries({
    'mail Deployment': /secret .*tls" not found/,
    'cache Deployment': /Readiness probe failed/,
    'worker Deployment': /Last exit.*exit code 3/,
    'report CronJob': /Last run failed.*exit code 7/s,
    'reindex Pod': /Insufficient cpu/,
    'lost Node': /Not ready.*is silent/s,
  })) {
    await tab.see(reason, entry(tab, 'Problems', name));
  }
  await tab.see(/Workloads without problems\s*2 of 7/);

  await plane.call('DELETE', '/apis/apps/v1/namespaces/shop/deployments/cache');
  await entry(tab, 'Problems', 'cache').waitFor({ state: 'detached' });

  await tab.go(CRON_JOB_PAGE);
  for (const verb of ['Suspend', 'Resume']) {
    await tab.press(verb);
    await tab.confirm(verb);
    await tab.dialog.waitFor({ state: 'detached' });
    assert.equal((await plane.get('/apis/batch/v1/namespaces/shop/cronjobs/report')).spec.suspend, verb === 'Suspend');
  }
});

test('a manifest is applied in the order that it needs, and each refusal names its document', async () => {
  const tab = await openConsole('apply?namespace=shop', plane.tenantKey);
  tab.expectFailures(/status of 409.*settings/, /status of (400|500).*mistyped/);
  const [chooser] = await Promise.all([tab.page.waitForEvent('filechooser'), tab.press('Open files')]);
  await chooser.setFiles({ name: 'sale.yaml', mimeType: 'application/yaml', buffer: Buffer.from(MANIFEST) });

  await tab.press('Review changes');
  await tab.see(/line 26.*conflict with "kubectl"/s, entry(tab, 'Objects', 'settings'));
  await tab.see(/line 33.*date/s, entry(tab, 'Objects', 'mistyped'));
  await tab.see('only in apps/v1', entry(tab, 'Objects', 'outdated'));
  await tab.see('YAML: line 37', entry(tab, 'Objects', 'Document'));

  await tab.field('Take over conflicting fields').check();
  await tab.see(/EUR.*USD/s, entry(tab, 'Objects', 'settings'));
  await tab.see(/\+ +user: •/, entry(tab, 'Objects', 'database'));
  assert.deepEqual(await tab.audit(), []);
  assert(await plane.isGone('/api/v1/namespaces/sale'), 'a dry run changes nothing');

  await tab.confirm('Apply anyway');
  await tab.see('Applied 6 of 9 objects', tab.dialog);
  const { data } = await plane.get(`${SHOP}/configmaps/settings`);
  assert.deepEqual([data.currency, data.locale], ['USD', 'en']);

  await tab.find('link', 'spring').click();
  await tab.see('serial: 9007199254740993', tab.find('region', 'YAML'));
  await tab.go('search?q=coupon+sale');
  await seeNames(tab, 'Results', ['spring']);

  await tab.go('history');
  await tab.press('Undo: changed ConfigMap settings');
  await tab.see(/console apply by.*Namespace sale/s, tab.dialog);
});

test('a Deployment is rolled back, and the logs of all its Pods are shown and downloaded', async () => {
  const path = '/apis/apps/v1/namespaces/shop/deployments/web';
  const pods = await waitForPods(plane, 'web', 2);
  const before = await plane.get(path);
  const breakWeb = (version = '') => plane.apply(deployment('shop/web', 2, { ...WEB, version, cpu: '4096' }));
  await breakWeb('2.0.0');

  const tab = await openConsole(`${WEB_PAGE}&tab=logs`, plane.tenantKey);
  tab.expectFailures(/status of 422/);
  await tab.press('Roll back');
  await tab.see(/web:2\.0\.0.*web:1\.4\.2/s, tab.find('region', 'Difference'));

  await breakWeb('2.0.1');
  await until(
    'revision 3',
    async () => (await plane.get(path)).metadata.annotations['deployment.kubernetes.io/revision'] === '3',
  );
  await tab.confirm('Roll back');
  await tab.see(/web:2\.0\.1.*was changed meanwhile/s, tab.dialog);

  await tab.confirm('Roll back');
  await tab.dialog.waitFor({ state: 'detached' });
  assert.deepEqual((await plane.get(path)).spec, before.spec);
  await waitForPods(plane, 'web', 2);

  for (const { metadata } of pods) await tab.see(`${metadata.name}/web GET /cart`, tab.find('log', 'Log'));
  await tab.press('Download');
  const [download, command] = await Promise.all([tab.page.waitForEvent('download'), tab.confirm('Download')]);
  const text = readFileSync(await download.path(), 'utf8');
  for (const { metadata } of pods) assert(text.includes(`==> ${metadata.name}/web <==\n${WEB.log}\n`), text);
  assert.equal(await plane.run(`${command} && grep -c /cart web.log`), '2');
});

test('a Service shows where it leads, and lists have usage and filters', async () => {
  const pods = await waitForPods(plane, 'web', 2);
  const tab = await openConsole(SERVICE_PAGE, plane.tenantKey);
  for (const { metadata } of pods) await tab.see('Running', tab.row('Pods', metadata.name));
  await tab.see(/80\s*web-.*Ready/s, tab.row('Endpoints', pods[0].status.podIP));

  const { uid } = (await plane.get(`${SHOP}/services/web`)).metadata;
  const involvedObject = { kind: 'Service', namespace: 'shop', name: 'web', uid };
  await plane.apply(object('Event', 'shop/note', { involvedObject, reason: 'Checked', message: 'by the balancer' }));
  await tab.row('Events', 'by the balancer').waitFor();
  assert.equal(await tab.row('Events', '').count(), 1);

  await plane.call('PATCH', `${SHOP}/services/web`, { spec: { selector: { app: 'wbe' } } });
  await tab.see('The selector app=wbe matches no Pod');

  await tab.go('workloads');
  await tab.see(/\d [KM]iB/, tab.row('Workloads', 'checkout'));
  for (const [filter, name] of Object.entries({ 'app=web': 'web', 'example/checkout:1.4': 'checkout' })) {
    await tab.field('Filter workloads').fill(filter);
    await seeNames(tab, 'Workloads', [name]);
  }

  await tab.go('nodes?name=node-1');
  await tab.see(/Memory used\s*\d/);

  await tab.go('search?namespace=shop');
  await tab.field('Search objects').fill('web');
  for (const kind of ['Service', 'Deployment', 'EndpointSlice']) await tab.see('web', tab.row('Results', kind));
});

test('a user of one namespace starts there, and opens a Secret with only the right to get it', async () => {
  await plane.apply(object('ServiceAccount', 'default/ann'));
  const rules = [{ apiGroups: [''], resources: ['secrets'], resourceNames: ['database'], verbs: ['get'] }];
  await plane.apply(object('Role', 'shop/database', { rules }, `${RBAC}/v1`));
  const subjects = [{ kind: 'ServiceAccount', namespace: 'default', name: 'ann' }];
  const { token } = (await plane.call('POST', '/api/v1/namespaces/default/serviceaccounts/ann/token', { spec: {} }))
    .status;

  /** @param {string} kind @param {string} name */
  const bind = (kind, name) =>
    plane.apply(
      object('RoleBinding', `shop/${name}`, { roleRef: { apiGroup: RBAC, kind, name }, subjects }, `${RBAC}/v1`),
    );
  await bind('Role', 'database');

  // The last replica has taken the writes, so it already knows the new permissions.
  const tab = await openConsole('overview', token, 3);
  await tab.see('Choose your namespace');
  await tab.go(SECRET_PAGE);
  await tab.press('Show values');
  await tab.see(PASSWORD);

  await bind('ClusterRole', 'view');
  await tab.go('overview');
  await tab.page.reload();
  await tab.submitKey(token);
  await tab.see(/problems? in the namespace shop/);
  await tab.settle();
  assert.doesNotMatch(await tab.main.innerText(), /may not|Not allowed/);
  await tab.find('link', 'Workloads').click();
  await tab.row('Workloads', 'checkout').waitFor();

  for (const route of [CRON_JOB_PAGE, WEB_PAGE]) {
    await tab.go(route);
    assert.deepEqual(await tab.main.getByRole('button').allInnerTexts(), []);
  }

  await tab.go('apply');
  await tab.field('YAML').fill(JSON.stringify(configMap('mine')));
  await tab.press('Review changes');
  await tab.see('You may not create configmaps in shop', tab.dialog);
  assert(await tab.find('button', 'Apply').isDisabled());
});

test('faults of traffic, storage and add-ons are on the Overview, and links lead from a host to its data', async () => {
  await createBlog(plane);
  const chart = join(ADD_ONS, 'chart.yaml');
  writeFileSync(chart, JSON.stringify(object('HelmChart', 'blog/wiki', {}, 'helm.cattle.io/v1')));

  const tab = await openConsole('overview?namespace=blog');
  for (const [name, reason] of Object.entries({
    'admin Ingress': /Service gone does not exist.*Secret admin-tls does not exist/s,
    'legacy Ingress': /Unknown class.*nginx/s,
    'feed Service': /Pending.*example.com\/lb/s,
    'archive PersistentVolumeClaim': /Unknown class.*longhorn/s,
    'chart.yaml Add-on': /replicas 1, 2, 3.*helm upgrade --install/s,
  })) {
    await tab.see(reason, entry(tab, 'Problems', name));
  }

  await tab.go('search?q=front.blog.example');
  await seeNames(tab, 'Results', ['front']);
  await tab.go('network?namespace=blog');
  await tab.see('Ready', tab.row('Ingresses', 'front'));
  for (const name of ['front', 'pages', 'writer', 'posts', 'writer', 'pages', 'front']) {
    await tab.find('link', name, tab.main).first().click();
    await tab.find('heading', name).waitFor();
    await tab.settle();
  }

  await tab.go('backups');
  await tab.see(/1 of 1 claim with data.*is not backed up/s);
  await tab.find('link', '1 of 1 claim with data').click();
  await seeNames(tab, 'Claims', ['posts', 'writer']);

  rmSync(chart);
  for (const path of [
    'api/v1/nodes/lost',
    'api/v1/namespaces/blog/services/feed',
    'api/v1/namespaces/blog/persistentvolumeclaims/archive',
    ...['admin', 'legacy'].map((name) => `apis/networking.k8s.io/v1/namespaces/blog/ingresses/${name}`),
  ]) {
    await plane.send('DELETE', `/${path}`);
  }
  await tab.go('overview?namespace=blog');
  await tab.see('No problem was found with the nodes, workloads, Ingresses, load balancers, claims and add-ons of');

  const viewer = await openConsole('overview?namespace=blog', (await createKey(plane, 'reader', 'view')).api_key, 3);
  await viewer.see(/as far as it could be checked.*may not list ingressclasses/s);
});

test('a ready node without its tunnel is a problem', async () => {
  const conditions = [
    { type: 'Ready', status: 'True' },
    { type: 'TunnelUnavailable', status: 'True', message: 'the proxy refuses' },
  ];
  const tab = await openConsole('overview?namespace=blog');
  const node = object('Node', 'remote', { spec: { unschedulable: true }, status: { conditions } });
  await plane.call('POST', '/api/v1/nodes', node);

  await tab.see(/TunnelUnavailable.*the proxy refuses/s, entry(tab, 'Problems', 'remote Node'));
  await tab.see(/Nodes without problems\s*1 of 2/);
  await tab.go('nodes');
  await tab.see('TunnelUnavailable', tab.row('Nodes', 'remote'));
});
