// Tests that the page fails over when the replica that it came from is lost, and that it misses no change.

import assert from 'node:assert/strict';
import { configMap, object } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { OUTAGE } from '../lib/tab.js';
import { until } from '../lib/wait.js';

setUp(['--agents=0']);

/** Kills the replica of a tab in the middle of 40 writes. @param {import('../lib/tab.js').Tab} tab @param {(index: number) => Promise<unknown>} write */
async function writeThroughKill(tab, write) {
  for (let index = 0; index < 20; index += 1) await write(index);

  const replica = await tab.findReplica();
  tab.expectFailures(...OUTAGE);
  tab.page.on('load', () => tab.errors.push('the page was loaded again'));
  await plane.kill(replica);

  for (let index = 20; index < 40; index += 1) await write(index);
  await tab.findReplica(replica);
}

test('the leader serves the page and is killed in 40 writes', async () => {
  const tab = await openConsole('objects?resource=configmaps', plane.adminKey, await plane.findLeader());
  // The table and the list of namespaces are the two kinds of watches: a response and a WebSocket.
  await writeThroughKill(tab, async (index) => {
    await plane.apply(object('Namespace', `team-${index}`));
    await plane.apply(configMap(`default/write-${index}`));
  });

  const options = tab.field('Namespace').locator('option', { hasText: 'team-' });
  for (const rows of [tab.row('Objects', 'write-'), options]) {
    await rows.nth(39).waitFor({ state: 'attached' });
    assert.equal(await rows.count(), 40);
  }

  // Pages that were not open yet work too, and so do writes.
  await tab.go('clusters');
  await tab.press('New cluster');
  await tab.field('Name').fill('after-failover');
  await tab.confirm('Create');
  await tab.row('Clusters', 'after-failover').waitFor();
  await tab.go('overview');
  await tab.see('Degraded', tab.page.locator('#health'));
});

test('the replica behind quiltd ui is killed in 40 writes', async () => {
  const tab = await openTab(await plane.startUi());
  await tab.findReplica();
  await tab.go('objects?resource=configmaps&namespace=default&q=relayed');
  await writeThroughKill(tab, (index) => plane.apply(configMap(`default/relayed-${index}`)));
  await tab.row('Objects', 'relayed-').nth(39).waitFor();
});

test('the replica hangs and keeps its connections open', async () => {
  const tab = await openConsole('objects?resource=configmaps&namespace=default&q=meanwhile');
  const replica = await tab.findReplica();
  tab.expectFailures(...OUTAGE);
  plane.pause(replica);

  try {
    await plane.apply(configMap('default/meanwhile'));
    await tab.row('Objects', 'meanwhile').waitFor();
    await tab.findReplica(replica);
  } finally {
    await plane.kill(replica);
  }
});

test('a watch that has fallen out of the history lists again', async () => {
  const tab = await openTab('about:blank');
  /**
   * The intercepted watches of namespaces, which deliver no changes.
   * @type {import('playwright-core').WebSocketRoute[]}
   */
  const watches = [];
  await tab.page.routeWebSocket(/\/namespaces\?/, (watch) => watches.push(watch));

  await tab.page.goto(`${plane.replicas[0].api}/ui/#/objects`);
  await tab.submitKey(plane.adminKey);
  await until('a watch', () => watches[0]);

  await plane.apply(object('Namespace', 'unnoticed'));
  await until('the new namespace', async () => {
    for (const watch of watches.splice(0)) {
      watch.send(JSON.stringify({ type: 'ERROR', object: { kind: 'Status', reason: 'Expired', code: 410 } }));
      await watch.close();
    }
    return (await tab.field('Namespace').innerText()).includes('unnoticed');
  });
});
