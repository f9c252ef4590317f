// Objects as YAML: nothing is saved before its difference was shown, and no text is lost.

import assert from 'node:assert/strict';
import { configMap, object } from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';
import { SETTINGS_PAGE } from '../lib/views.js';

const PATH = '/api/v1/namespaces/shop/configmaps/settings';
const DATA = { currency: 'EUR', greeting: 'Welcome', locale: 'en', theme: 'plain' };

setUp(['--agents=0'], () => plane.apply(object('Namespace', 'shop')));

/** Replaces a text in the editor. @param {string} from @param {string} to */
async function startEdit(from, to) {
  await plane.apply(configMap('shop/settings', DATA));
  const tab = await openConsole(SETTINGS_PAGE, plane.tenantKey);
  await tab.press('Edit');
  await tab.field('YAML').fill((await tab.field('YAML').inputValue()).replace(from, to));
  return tab;
}

/**
 * Saves the edit, and holds its request back until others have made these changes.
 * @param {import('../lib/tab.js').Tab} tab @param {object[]} changes
 */
async function saveAfter(tab, changes) {
  tab.expectFailures(/status of 409/);
  await tab.page.route(`**${PATH}?*`, async (route) => {
    const isWrite = route.request().method() === 'PUT' && !route.request().url().includes('dryRun');
    for (const data of isWrite ? changes.splice(0) : []) await plane.call('PATCH', PATH, { data });
    await route.continue();
  });
  await tab.press('Review changes');
  await Promise.all([tab.page.waitForResponse((response) => response.status() === 409), tab.confirm('Save')]);
}

test('a write is repeated if only the version has changed', async () => {
  const tab = await startEdit('EUR', 'USD');
  await saveAfter(tab, [{ theme: 'festive' }, { theme: 'plain' }]);
  await tab.see('currency: USD', tab.find('region', 'YAML'));
});

test('a change by somebody else during the review is not overwritten, and is merged', async () => {
  const tab = await startEdit('EUR', 'USD');
  await tab.press('Review changes');
  await tab.see(/EUR.*USD/s, tab.find('region', 'Difference'));
  assert.deepEqual((await plane.get(PATH)).data, DATA);

  await plane.call('PATCH', PATH, { data: { theme: 'festive' } });
  await tab.confirm('Save');
  await tab.see('Your text is kept', tab.dialog);
  await tab.closeDialog();
  await tab.see('was changed while you edited');
  await tab.press('Merge');
  await tab.press('Review changes');
  await tab.confirm('Save');
  await tab.see('currency: USD', tab.find('region', 'YAML'));
  assert.deepEqual((await plane.get(PATH)).data, { ...DATA, currency: 'USD', theme: 'festive' });
});

test('a change of the same line that overtakes the write wins, and both versions are shown', async () => {
  const tab = await startEdit('EUR', 'USD');
  await saveAfter(tab, [{ currency: 'CHF' }]);
  await tab.dialog.getByRole('alert').waitFor();
  await tab.closeDialog();
  await tab.press('Merge');
  assert.match(await tab.field('YAML').inputValue(), /<<<<<<<.*USD.*CHF.*>>>>>>>/s);
  assert(await tab.find('button', 'Review changes').isDisabled());
  assert.equal((await plane.get(PATH)).data.currency, 'CHF');
});

test('a mistyped field is named, and the text stays', async () => {
  const tab = await startEdit('\ndata:', '\ndate:');
  tab.expectFailures(/status of 400/);
  await tab.press('Review changes');
  await tab.see('unknown field "date"', tab.dialog);
  assert(await tab.find('button', 'Save').isDisabled());
  await tab.closeDialog();
  assert.match(await tab.field('YAML').inputValue(), /^date:/m);
});

test('an object of a custom kind is created and deleted', async () => {
  const schema = { openAPIV3Schema: { type: 'object', properties: { percent: { type: 'integer' } } } };
  const additionalPrinterColumns = [{ name: 'Percent', type: 'integer', jsonPath: '.percent' }];
  const versions = [{ name: 'v1', served: true, storage: true, schema, additionalPrinterColumns }];
  const spec = { group: 'shop.example', scope: 'Namespaced', names: { kind: 'Coupon', plural: 'coupons' }, versions };
  await plane.apply(object('CustomResourceDefinition', 'coupons.shop.example', { spec }, 'apiextensions.k8s.io/v1'));
  const list = 'objects?resource=coupons.shop.example&namespace=shop';
  const tab = await openConsole(list, plane.tenantKey);
  await tab.press('Create');
  await tab.field('YAML').fill(`${await tab.field('YAML').inputValue()}percent: 125\n`);
  await tab.press('Review changes');
  await tab.confirm('Save');
  await tab.see('percent: 125', tab.find('region', 'YAML'));
  await tab.go(list);
  await tab.row('Objects', '125').getByRole('link').click();
  await tab.press('Delete');
  await tab.confirm('Delete');
  await tab.dialog.waitFor({ state: 'detached' });
  assert(await plane.isGone('/apis/shop.example/v1/namespaces/shop/coupons/example'));
});
