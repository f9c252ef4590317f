// Runs the accessibility checker axe on every view, in the light and the dark theme, on a phone and on a desktop.

import assert from 'node:assert/strict';
import { createBlog, createShop } from '../lib/objects.js';
import { openTab, plane, setUp, test } from '../lib/suite.js';
import { SETTINGS_PAGE, VIEWS, WEB_PAGE } from '../lib/views.js';

/** The rules of axe that are repeated for the dark theme, which differs from the light theme only in colours. */
const COLOUR_RULES = ['color-contrast', 'link-in-text-block'];

/** @type {{route: string, text: string | RegExp, button?: string}[]} */
const STATES = [
  ...VIEWS,
  { route: 'clusters?tab=keys', text: 'owner' },
  { route: 'clusters?tab=tenants', text: 'Active' },
  { route: 'clusters', button: 'New cluster', text: 'As a command' },
  { route: 'history', button: 'Undo: created Deployment checkout', text: 'to delete' },
  { route: `${WEB_PAGE}&tab=terminal`, button: 'Connect', text: 'Disconnect' },
  { route: SETTINGS_PAGE, button: 'Edit', text: 'Review changes' },
];

setUp(['--agents=1'], async () => {
  await createBlog(plane);
  await createShop(plane);
  await plane.run('quiltd operator snapshot take');
});

for (const width of [360, 1280]) {
  test(`axe finds nothing at ${width} px`, async () => {
    const tab = await openTab();
    await tab.page.setViewportSize({ width, height: 800 });

    /** @type {string[]} */
    const findings = [];
    /** @param {string} name */
    const audit = async (name) => {
      for (const colorScheme of /** @type {const} */ (['light', 'dark'])) {
        await tab.page.emulateMedia({ colorScheme });
        await tab.settle();
        const found = await tab.audit(colorScheme === 'dark' ? COLOUR_RULES : undefined);
        findings.push(...found.map((finding) => `${name}, ${colorScheme}: ${finding}`));
      }
    };

    await tab.see('Log in');
    await audit('login');
    await tab.submitKey(plane.adminKey);

    for (const { route, text, button } of STATES) {
      await tab.go(route);
      if (button) await tab.press(button);
      await tab.see(text, tab.main.or(tab.dialog));
      await audit(button ?? route);
    }

    assert.equal(findings.length, 0, findings.join('\n'));
  });
}

test('a button without a name is found', async () => {
  const tab = await openTab();
  await tab.main.evaluate((main) => main.append(document.createElement('button')));
  assert.match((await tab.audit()).join(), /button-name/);
});
