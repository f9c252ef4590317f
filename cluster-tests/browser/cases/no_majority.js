// Tests what the console shows while the control plane is down, and that it recovers without a reload.

import assert from 'node:assert/strict';
import { configMap } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { OUTAGE } from '../lib/tab.js';
import { until } from '../lib/wait.js';

/** A replica without a leader sends GOAWAY. Chromium fails a request that has just chosen that connection. */
const PROBE_AFTER_GOAWAY = /net::ERR_FAILED \S+\/api\/console\/info$/;

setUp(['--agents=0'], () => plane.apply(configMap('default/before')));

test('two replicas are lost, then the third, and all come back', async () => {
  const open = await openConsole('objects?resource=configmaps');
  open.expectFailures(...OUTAGE, PROBE_AFTER_GOAWAY);
  await plane.kill(2);
  await plane.kill(3);
  await open.see('no leader, replica 1', open.connection);

  // Without a leader no token can be issued. The key still opens the Overview, and is not stored.
  const late = await openTab('about:blank');
  late.expectFailures(...OUTAGE, PROBE_AFTER_GOAWAY);
  await late.page.goto(`${plane.replicas[0].api}/ui/`);
  await late.submitKey(plane.adminKey);
  await late.see('No leader', late.page.locator('#health'));
  await late.see('Start stopped replicas');
  assert.equal(await late.readStorage(), '');
  assert.deepEqual(await late.audit(), []);

  await plane.kill(1);
  await open.see(/stale since \d\d:\d\d/, open.connection);
  await open.row('Objects', 'before').waitFor();

  await plane.recover();
  await plane.apply(configMap('default/afterwards'));
  await open.row('Objects', 'afterwards').waitFor();
  await late.see('Healthy', late.page.locator('#health'));
  assert.match(await until('a token', () => late.readStorage()), /^qc_\S+$/);
});
