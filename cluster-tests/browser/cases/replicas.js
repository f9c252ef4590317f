// Tests the actions of the page Replicas.

import assert from 'node:assert/strict';
import { openConsole, plane, setUp, test } from '../lib/suite.js';
import { OUTAGE } from '../lib/tab.js';
import { until } from '../lib/wait.js';

setUp(['--agents=0']);

/** @returns {Promise<any[]>} */
const listMembers = async () => (await plane.get('/api/admin/status?from=leader')).members;

test('a voter that answers but does not serve is not relied on', async () => {
  const status = await plane.get('/api/admin/status?from=leader');
  const unready = (status.leader % 3) + 1;
  const json = { ...status, unready_voters: [unready] };
  const tab = await openConsole('replicas');
  await tab.page.route('**/api/admin/status?*', (route) => route.fulfill({ json }));

  await tab.row('Replicas', new RegExp(`^\\s*${unready}\\s*Follower\\s*Not ready`)).waitFor();
  await tab.press(`Remove replica ${status.leader}`);
  await tab.see('Without it, the voters that serve would be no majority.', tab.dialog);
});

test('the leadership is transferred', async () => {
  const tab = await openConsole('replicas');
  tab.expectFailures(...OUTAGE);
  const follower = ((await plane.findLeader()) % 3) + 1;

  await tab.press(`Make replica ${follower} the leader`);
  assert.equal(await tab.confirm('Transfer'), `quiltd operator raft transfer-leadership ${follower}`);
  await tab.row('Replicas', new RegExp(`^\\s*${follower}\\s*Leader`)).waitFor();
});

test('all replicas restart under the page, and then one is removed', async () => {
  const tab = await openConsole('replicas');
  tab.expectFailures(...OUTAGE);

  /** @param {unknown[]} former */
  const waitForInstances = (former) =>
    until('ready replicas', async () => {
      const all = (await listMembers()).map(({ about }) => about.restart);
      assert(all.every(({ is_ready, instance }) => is_ready && !former.includes(instance)));
      return all.map(({ instance }) => instance);
    });
  const former = await waitForInstances([]);

  await tab.press('Restart all');
  await tab.see('Restart replica 3', tab.dialog);
  await tab.confirm('Restart');
  await waitForInstances(former);
  await tab.main.getByText('A restart is running').waitFor({ state: 'detached' });

  await tab.press('Remove replica 1');
  await tab.see('3 → 2', tab.dialog);
  // The page came from this replica, whose origin the other replicas refuse after its removal.
  tab.expectFailures(/blocked by CORS policy/, /net::ERR_FAILED/);
  await tab.confirm('Remove');
  await tab.page.waitForURL(({ origin }) => origin !== plane.replicas[0].api);
  await tab.submitKey(plane.adminKey);
  await until('two members', async () => (await listMembers()).length === 2);
  await tab.findReplica(1);
});
