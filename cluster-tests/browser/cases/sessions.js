// Tests the logins with a key and with `quiltd ui`, and the ways in which a session ends.

import assert from 'node:assert/strict';
import { createKey } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { UNAUTHORIZED } from '../lib/tab.js';
import { until } from '../lib/wait.js';

setUp(['--agents=0']);

test('a key is exchanged for a token, which outlives a reload and ends with the logout', async () => {
  const tab = await openConsole('clusters', ` ${plane.tenantKey} `);
  const token = await tab.readStorage();
  assert.match(token, /^qc_\S+$/);
  assert.equal(await tab.page.evaluate(() => localStorage.length), 0);

  await tab.page.reload();
  await tab.row('Clusters', 'default').waitFor();
  await plane.get('/api/clusters', token);

  tab.expectFailures(UNAUTHORIZED);
  await tab.press('Log out');
  await tab.find('heading', 'Log in').waitFor();
  assert.equal(await tab.readStorage(), '');
  await until('a refusal', async () => (await plane.send('GET', '/api/clusters', undefined, token)).status === 401);
});

test('a wrong key is refused, and a revoked one ends the session', async () => {
  const { key_id: id, api_key: key } = await createKey(plane, 'ci', 'edit');
  const tab = await openTab();
  tab.expectFailures(UNAUTHORIZED);
  await tab.submitKey(`${key}x`);
  await tab.main.getByRole('alert').waitFor();

  await tab.submitKey(key);
  await tab.findReplica();
  await tab.go('objects?resource=namespaces');
  await tab.see('kube-system');

  await plane.run(`quiltd tenant revoke-key default ${id}`);
  await tab.see('Your session has ended');
  assert.doesNotMatch(await tab.page.content(), /kube-system/);
  assert.equal(await tab.readStorage(), '');
});

test('the link of quiltd ui logs in once', async () => {
  const url = await plane.startUi();
  const tab = await openTab(url);
  await tab.see('Healthy', tab.page.locator('#health'));
  assert.doesNotMatch(tab.page.url(), /code=/);

  const second = await openTab('about:blank');
  second.expectFailures(UNAUTHORIZED);
  await second.page.goto(url);
  await second.main.getByRole('alert').waitFor();
  assert.equal(await second.readStorage(), '');
});

test('another version on the replica offers a reload', async () => {
  const tab = await openConsole('overview');
  const json = { ...(await plane.get('/api/console/info')), version: '99.0.0' };
  await tab.page.route('**/api/console/info', (route) => route.fulfill({ json }));
  await tab.see('99.0.0');

  await Promise.all([tab.page.waitForEvent('load'), tab.press('Reload')]);
  await tab.findReplica();
  assert.equal(await tab.find('button', 'Reload').count(), 0);
});
