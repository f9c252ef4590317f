// Tests undo, clones, and restores from a backup.

import assert from 'node:assert/strict';
import { configMap, createKey, createShop, createTenant, idlePod, PASSWORD, waitForPods } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { until } from '../lib/wait.js';

const SHOP = '/api/v1/namespaces/shop';
const SETTINGS = `${SHOP}/configmaps/settings`;

setUp(['--agents=1'], () => createShop(plane));

test('the history shows who deleted a namespace, and after the undo its Pods run again', async () => {
  await waitForPods(plane, 'web', 2);
  const before = await plane.get(`${SHOP}/secrets/database`);
  const tab = await openConsole('history', plane.tenantKey);

  await plane.call('DELETE', SHOP, undefined, (await createKey(plane, 'cleanup', 'owner')).api_key);
  await tab.see(/cleanup.* deleted Namespace shop/);
  await until('the end of the namespace', () => plane.isGone(SHOP));

  await tab.press('Undo: deleted Namespace shop');
  await tab.see('Deployment web', tab.find('list', 'Plan'));
  assert.match(await plane.run(`${await tab.readCommand()} --dry-run`), /checkout/);
  assert(await plane.isGone(SHOP), 'a plan changes nothing');

  await tab.confirm('Restore');
  await waitForPods(plane, 'web', 2);
  const after = await plane.get(`${SHOP}/secrets/database`);
  assert.deepEqual([after.metadata.uid, after.data], [before.metadata.uid, before.data]);
  await tab.go('workloads');
  await tab.see('Healthy', tab.row('Workloads', 'web'));
});

test('the undo of a creation is a deletion, and deletions name the claims that go too', async () => {
  const path = '/api/v1/namespaces/files';
  const { api_key: key } = await createKey(plane, 'creator', 'owner');
  await plane.call('POST', '/api/v1/namespaces', { metadata: { name: 'files' } }, key);
  const spec = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '1Mi' } } };
  await plane.call('POST', `${path}/persistentvolumeclaims`, { metadata: { name: 'photos' }, spec });

  const tab = await openConsole('objects?resource=namespaces&name=files', plane.tenantKey);
  await tab.press('Delete');
  await tab.see(/claims are deleted too.*photos/s, tab.dialog);
  await tab.closeDialog();

  await tab.go('history');
  await tab.press('Undo: created Namespace files');
  await tab.see('also deletes persistentvolumeclaims files/photos', tab.find('list', 'Plan'));
  const button = tab.find('button', 'Delete', tab.dialog);
  assert(await button.isDisabled(), 'the claim is a conflict');
  assert.match((await button.getAttribute('class')) ?? '', /danger/);

  await tab.field('Go on in spite of conflicts with later changes').check();
  await tab.confirm('Delete');
  await until('the end of the namespace', () => plane.isGone(path));
});

test('any two versions of an object are compared', async () => {
  const versions = [];
  for (const greeting of ['Hello', 'Howdy', 'Ahoy']) {
    versions.push((await plane.call('PATCH', SETTINGS, { data: { greeting } })).metadata.resourceVersion);
  }

  const tab = await openConsole('history?resource=configmaps&ns=shop&name=settings', plane.tenantKey);
  await tab.see(/Howdy.*Ahoy/s, tab.find('region', 'Difference'));
  await tab.find('combobox', 'From').selectOption(versions[0]);
  await tab.page.reload();
  await tab.see(/Hello.*Ahoy/s, tab.find('region', 'Difference'));
});

test('a clone has the objects of its original', async () => {
  const tab = await openConsole('clusters', plane.tenantKey);
  await tab.press('Clone default');
  await tab.field('Name of the new cluster').fill('rehearsal');
  await tab.see('2 Deployment', tab.dialog);
  await tab.confirm('Clone');

  await tab.find('button', 'Clone', tab.dialog).waitFor({ state: 'hidden' });
  await tab.closeDialog();
  await tab.find('link', 'rehearsal').click();
  await tab.row('Workloads', 'checkout').waitFor();
  const id = await tab.find('combobox', 'Cluster').inputValue();
  assert.notEqual(id, 'default');
  assert.equal(atob((await plane.get(`/clusters/${id}${SHOP}/secrets/database`)).data.password), PASSWORD);
});

test('a backup is taken and verified, and a namespace is restored from it', async () => {
  // A backup is stored on one replica. Over plain HTTP the page never fails over, however slowly that replica answers.
  const tab = await openTab(`${plane.replicas[0].http}/ui/#/backups`);
  await tab.submitKey(plane.adminKey);
  await tab.press('Back up now');
  await tab.confirm('Back up');
  const backup = tab.row('Backups', 'Manual');

  await tab.find('button', /^Verify/, backup).click();
  await tab.confirm('Verify');
  await tab.see('can be read', tab.dialog);
  await tab.closeDialog();

  await plane.call('PATCH', SETTINGS, { data: { currency: 'XXX' } });
  await tab.find('button', /^Restore/, backup).click();
  await tab.confirm('Continue');
  await tab.field('Namespace').fill('shop');
  await tab.see(/XXX.*EUR/s, tab.find('list', 'Plan'));
  assert.match(await plane.run(`${await tab.readCommand()} --dry-run`), /settings/);
  await tab.confirm('Restore');
  await until('the old value', async () => (await plane.get(SETTINGS)).data.currency === 'EUR');
});

/** Confirms a clone of the cluster `original`. @param {import('../lib/tab.js').Tab} tab */
async function cloneOriginal(tab) {
  await tab.press('Clone original');
  await tab.field('Name of the new cluster').fill('copy');
  await tab.confirm('Clone');
}

test('a clone that admission refuses leaves no cluster behind', async () => {
  const { id, key, cluster } = await createTenant(plane, 'strict', 'original');
  await until('a Pod', () => plane.apply(idlePod('as-root'), { cluster }));
  await plane.call('PATCH', `/api/admin/tenants/${id}/pod-security`, { floor: 'restricted' });

  const tab = await openConsole('clusters', key);
  tab.expectFailures(/status of (403|422).*restore/);
  await cloneOriginal(tab);
  await tab.see(/copy was not created.*as-root/s, tab.dialog);
  assert.equal((await plane.get('/api/clusters', key)).clusters.length, 1);
});

test('a clone that is too large for one transaction is complete when the dialog says so', async () => {
  const { key, cluster } = await createTenant(plane, 'large', 'original');
  /** @param {string} id */
  const countObjects = async (id) => {
    const list = await plane.get(
      `/clusters/${id}/api/v1/configmaps?fieldSelector=metadata.name!=kube-root-ca.crt,metadata.namespace=default`,
    );
    return list.items.length;
  };

  const objects = Array.from({ length: 2100 }, (_, index) => configMap(`default/part-${index}`));
  await until('a restore', () => plane.call('POST', `/clusters/${cluster}/quilt/restore`, { objects }));
  await until('all objects', async () => (await countObjects(cluster)) === objects.length);

  const tab = await openConsole('clusters', key);
  await Promise.all([tab.page.waitForResponse((response) => response.status() === 202), cloneOriginal(tab)]);
  await tab.dialog.waitFor({ state: 'detached' });
  const copy = await tab.row('Clusters', 'copy').locator('code').innerText();
  assert.equal(await countObjects(copy), objects.length);
});
