// Tests that the console can be used without a mouse.

import assert from 'node:assert/strict';
import { createShop, waitForPods } from '../lib/objects.js';
import { openTab, plane, setUp, test } from '../lib/suite.js';
import { until } from '../lib/wait.js';

/** @import { Locator } from 'playwright-core' */

const STOPS_MAX = 100;

setUp(['--agents=1'], () => createShop(plane));

/** @param {Locator} target */
const hasFocus = (target) => target.evaluate((element) => element === document.activeElement);

/** Moves the focus to `target`, where it has to be visible. @param {Locator} target */
async function reach(target, key = 'Tab') {
  for (let stops = 0; !(await hasFocus(target)); stops += 1) {
    assert(stops < STOPS_MAX, `${key} does not reach ${target}`);
    await target.page().keyboard.press(key);
  }
  assert.notEqual(await target.evaluate((element) => getComputedStyle(element).outlineStyle), 'none', `${target}`);
}

/** @param {Locator} target */
async function activate(target, key = 'Tab') {
  await reach(target, key);
  await target.page().keyboard.press('Enter');
}

test('log in, scale a Deployment, use its terminal, and undo', async () => {
  const tab = await openTab();
  const { keyboard } = tab.page;
  await waitForPods(plane, 'web', 2);

  await reach(tab.field('Key'));
  await keyboard.type(`${plane.tenantKey}\n`);
  await activate(tab.find('link', 'Skip to content'));
  assert(await hasFocus(tab.main));
  await activate(tab.find('link', 'Workloads'), 'Shift+Tab');
  await activate(tab.find('link', 'web'));

  const scale = tab.find('button', 'Scale', tab.main);
  await activate(scale);
  await tab.dialog.waitFor();
  await tab.closeDialog();
  assert(await hasFocus(scale), 'a dialog gives the focus back');

  await keyboard.press('Enter');
  await reach(tab.field('Replicas'));
  await keyboard.press('ArrowUp');
  await keyboard.press('Enter');
  await tab.dialog.waitFor({ state: 'detached' });
  await waitForPods(plane, 'web', 3);
  await tab.see(/Ready\s*3 of 3/);
  assert(await hasFocus(scale), 'live changes leave the focus where it is');

  await activate(tab.find('link', 'Terminal'));
  await activate(tab.find('button', 'Connect'));
  await until('the focus in the terminal', () => hasFocus(tab.field('Terminal input')));

  await activate(tab.find('link', 'History', tab.main), 'Shift+Tab');
  await activate(tab.find('button', 'Undo: changed Deployment web').first());
  await tab.see('1 to update', tab.dialog);
  await activate(tab.find('button', 'Restore'));
  await tab.dialog.waitFor({ state: 'detached' });
  await waitForPods(plane, 'web', 2);

  await reach(tab.find('button', 'Log out'), 'Shift+Tab');
});
