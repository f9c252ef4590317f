// Tests that tables of 10,000 Pods have all of them, and draw only the visible rows.

import assert from 'node:assert/strict';
import { createIdlePods, idlePod, podName } from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';

const PODS = 10_000;

setUp(['--agents=0'], () => createIdlePods(plane, PODS));

for (const name of ['Workloads', 'Objects']) {
  test(`the table of ${name} scrolls, follows changes, sorts and filters`, async () => {
    const tab = await openConsole(name.toLowerCase(), plane.tenantKey);
    const table = tab.find('table', name);
    const [scroller, rows] = [table.locator('..'), tab.row(name, 'pod-')];
    assert.equal(await table.getAttribute('aria-rowcount'), `${PODS + 1}`);

    for (const index of [0, PODS / 2, PODS - 1]) {
      await scroller.evaluate((element, share) => element.scrollTo(0, share * element.scrollHeight), index / PODS);
      await tab.row(name, podName(index)).waitFor();
      assert((await rows.count()) < 100);
    }

    await plane.apply(idlePod(podName(PODS)));
    await tab.row(name, podName(PODS)).waitFor();
    await plane.call('DELETE', `/api/v1/namespaces/default/pods/${podName(PODS)}`);
    await tab.row(name, podName(PODS)).waitFor({ state: 'detached' });

    await scroller.evaluate((element) => element.scrollTo(0, 0));
    await tab.press('Name');
    await tab.see(podName(PODS - 1), rows.first());

    await tab.main.getByRole('searchbox').fill(podName(4321));
    await tab.see(podName(4321), rows.first());
    assert.equal(await rows.count(), 1);
  });
}
