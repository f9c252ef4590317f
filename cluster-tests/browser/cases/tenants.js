// Tests the actions of the page Clusters.

import assert from 'node:assert/strict';
import { join } from 'node:path';
import { configMap, createTenant, object } from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';

setUp(['--agents=0']);

test('an operator creates a tenant, which creates a cluster and gets credentials for it', async () => {
  const operator = await openConsole('clusters?tab=tenants');
  await operator.press('New tenant');
  await operator.field('Name').fill('acme');
  await operator.confirm('Create');
  const key = await operator.dialog.getByText(/^qk_/).innerText();

  const tab = await openConsole('clusters', key);
  await tab.see('No clusters yet');
  await tab.press('New cluster');
  await tab.field('Name').fill('preview');
  await tab.field('Delete after').fill('2h');
  await tab.confirm('Create');

  await tab.press('Join token for preview');
  await tab.confirm('Create');
  await tab.see('qj_', tab.dialog);
  await tab.closeDialog();

  const [cluster] = (await plane.get('/api/clusters', key)).clusters;
  assert.equal(Math.round((cluster.expires_at - cluster.created_at) / 3600), 2);

  await plane.apply(configMap('default/in-preview'), { cluster: cluster.id });
  await tab.press('Kubeconfig of preview');
  const [download] = await Promise.all([tab.page.waitForEvent('download'), tab.confirm('Download')]);
  await download.saveAs(join(plane.directory, 'downloaded'));
  const command = 'kubectl --kubeconfig downloaded get configmaps';
  assert.match(await plane.run(command), /in-preview/);

  await tab.go('clusters?tab=keys');
  await tab.press('Revoke kubeconfig');
  await tab.confirm('Revoke');
  await tab.row('Keys', 'kubeconfig').waitFor({ state: 'detached' });
  await assert.rejects(plane.run(command), /must be logged in/);
});

test('a deleted cluster comes back with its objects', async () => {
  const { id, cluster } = await createTenant(plane, 'labs', 'trial');
  await plane.apply(configMap('default/results'), { cluster });
  const tab = await openConsole(`clusters?tenant=${id}`);

  await tab.press('Delete trial');
  await tab.confirm('Delete');
  await tab.row('Clusters', 'trial').waitFor({ state: 'detached' });

  await tab.press('Undelete trial');
  await tab.confirm('Undelete');
  await tab.row('Clusters', 'trial').waitFor();
  await plane.get(`/clusters/${cluster}/api/v1/namespaces/default/configmaps/results`);
});

test('a tenant is disabled, deleted, brought back, and deleted for good', async () => {
  const { id } = await createTenant(plane, 'trainees', 'course');
  const tab = await openConsole('clusters?tab=tenants');

  for (const [verb, table, text] of [
    ['Disable', 'Tenants', 'Disabled'],
    ['Delete', 'Deleted tenants', 'Undelete'],
    ['Undelete', 'Tenants', 'Disabled'],
    ['Delete', 'Deleted tenants', 'Undelete'],
  ]) {
    await tab.press(`${verb} trainees`);
    await tab.confirm(verb);
    await tab.dialog.waitFor({ state: 'detached' });
    await tab.see(text, tab.row(table, 'trainees'));
  }

  await tab.press('Purge trainees');
  await tab.confirm('Delete');
  await tab.dialog.waitFor({ state: 'detached' });
  assert.equal((await plane.send('POST', `/api/admin/tenants/${id}/undelete`, {})).status, 404);
});

test('the command of a dialog does the same in a shell', async () => {
  const tab = await openConsole('clusters');
  const name = `team's "$HOME" cluster`;
  await tab.press('New cluster');
  await tab.field('Name').fill(name);

  await plane.run(await tab.readCommand());
  await tab.closeDialog();
  await tab.row('Clusters', name).waitFor();
});

test('a tenant and the operator see that the backups of a claim are damaged', async () => {
  const accessModes = ['ReadWriteOnce'];
  const size = { storage: '1Mi' };
  const volume = object('PersistentVolume', 'notes', {
    spec: { accessModes, capacity: size, hostPath: { path: '/srv/notes' } },
  });
  volume.metadata.annotations = { 'volumes.quilt.sh/status': '{"is_damaged": true}' };
  const spec = { accessModes, resources: { requests: size }, storageClassName: '' };
  await plane.apply(volume);
  await plane.apply(object('PersistentVolumeClaim', 'default/notes', { spec }));

  const tenant = await openConsole('objects?resource=persistentvolumeclaims&ns=default&name=notes', plane.tenantKey);
  await tenant.see('Last good backup');
  await tenant.page.locator('.badge', { hasText: 'Damaged' }).waitFor();

  const operator = await openConsole('backups');
  await operator.row('Claims at risk', 'default/notes').waitFor();
  await operator.go('overview');
  await operator.see('At risk: replica');
});
