// Tests rollouts, logs, the terminal and a drain, with Pods that are real processes.

import assert from 'node:assert/strict';
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { createShop, object, podSpec, waitForPods } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { WEB_PAGE } from '../lib/views.js';
import { until } from '../lib/wait.js';

setUp(['--agents=2'], () => createShop(plane));

test('the owner tree follows a rollout', async () => {
  const former = await waitForPods(plane, 'web', 2);
  const tab = await openConsole(WEB_PAGE, plane.tenantKey);
  const tree = tab.find('list', 'Owner tree');
  await tab.see(former[0].metadata.name, tree);

  await tab.press('Restart');
  await tab.confirm('Restart');
  for (const { metadata } of former) await tree.getByText(metadata.name).waitFor({ state: 'detached' });
  for (const { metadata } of await waitForPods(plane, 'web', 2)) await tab.see(metadata.name, tree);
});

test('a log is followed as it grows', async () => {
  const [file, spec] = [join(plane.directory, 'orders'), podSpec('orders')];
  appendFileSync(file, 'first order\n');
  spec.containers[0].command = ['tail', '-f', file];
  await plane.apply(object('Pod', 'shop/orders', { spec }));

  const tab = await openConsole('workloads?resource=pods&ns=shop&name=orders&tab=logs', plane.tenantKey);
  const log = tab.find('log', 'Log');
  await tab.see('first order', log);

  appendFileSync(file, 'second order: 5 €\n');
  await tab.see(/^\s*first order\s+second order: 5 €\s*$/, log);
});

test('a terminal runs commands, on a replica and through quiltd ui', async () => {
  for (const tab of [await openConsole('overview', plane.tenantKey), await openTab(await plane.startUi())]) {
    await tab.findReplica();
    await tab.go(`${WEB_PAGE}&tab=terminal`);
    await tab.press('Connect');
    const screen = tab.page.locator('.xterm-rows');
    await tab.see(/[#$]/, screen);
    await tab.page.keyboard.type('printf "\\033[38;2;0;200;0m%s\\n" sum=$((6*7))\n');
    await tab.see('sum=42', screen);
    await tab.page.keyboard.type('exit 3\n');
    await tab.see(/The shell has ended.*3/, tab.main.getByRole('alert'));
  }
});

test('a drain waits for a disruption budget, and then moves the Pods', async () => {
  const node = (await waitForPods(plane, 'checkout', 1))[0].spec.nodeName;
  /** @param {number} minAvailable */
  const setBudget = (minAvailable) => {
    const spec = { minAvailable, selector: { matchLabels: { app: 'checkout' } } };
    return plane.apply(object('PodDisruptionBudget', 'shop/checkout', { spec }, 'policy/v1'));
  };
  await setBudget(1);

  const tab = await openConsole('nodes', plane.tenantKey);
  await tab.press(`Drain ${node}`);
  await tab.confirm('Drain');
  await tab.see('1 Pod left. 1 must wait');

  await setBudget(0);
  await tab.see(`${node} is empty`);
  assert.notEqual((await waitForPods(plane, 'checkout', 1))[0].spec.nodeName, node);

  await tab.go('workloads?resource=pods&ns=shop&name=reindex');
  await tab.see(/unschedulable|taint/i, tab.row('Reasons of nodes', node));
  await tab.row('Reasons of nodes', 'Insufficient cpu').waitFor();

  await tab.go('nodes');
  await tab.press(`Uncordon ${node}`);
  await tab.confirm('Uncordon');
  await tab.see('Ready', tab.row('Nodes', node));
  await until('a node without taints', async () => !(await plane.get(`/api/v1/nodes/${node}`)).spec.taints?.length);
});
