// Tests the editing of objects as YAML: nothing is saved before its difference was shown, and no text is lost.

import assert from 'node:assert/strict';
import { configMap, object } from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';
import { SECRET_PAGE, SETTINGS_PAGE } from '../lib/views.js';
import { until } from '../lib/wait.js';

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
 * Saves the edit, and holds its request back until another client has made these changes.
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

test('a syntax error is explained by the server, with the line of the editor', async () => {
  const tab = await startEdit('EUR', 'USD');
  tab.expectFailures(/status of 400/);
  const text = await tab.field('YAML').inputValue();

  // The first error is found by the console's parser too, the second only by the server.
  for (const wrong of ['a: b: c\n', 'a: .inf\n']) {
    await tab.field('YAML').fill(text + wrong);
    await tab.press('Review changes');
    await tab.see(new RegExp(`YAML: line ${text.split('\n').length}, column`), tab.dialog);
    await tab.closeDialog();
  }
});

test('a save in a layout of the user changes no other value', async () => {
  const schema = { openAPIV3Schema: { type: 'object', 'x-kubernetes-preserve-unknown-fields': true } };
  const versions = [{ name: 'v1', served: true, storage: true, schema }];
  const spec = { group: 'shop.example', scope: 'Namespaced', names: { kind: 'Sample', plural: 'samples' }, versions };
  await plane.apply(object('CustomResourceDefinition', 'samples.shop.example', { spec }, 'apiextensions.k8s.io/v1'));

  const samples = '/apis/shop.example/v1/namespaces/shop/samples';
  const texts = ['yes', 'on', '0123', '1e3', '1_e3', 'null', '<<', 'a\n\tb\n', ' a\r\n\n', 'é 😀\u2028\x85\xa0\x1b\0'];
  const large = /** @type {JSON & {rawJSON(text: string): unknown}} */ (JSON).rawJSON('9007199254740993');
  const values = { large, small: 1.5e-9, texts, keys: Object.fromEntries(texts.map((text) => [text, text])) };

  await until('the new kind', async () => (await plane.send('GET', samples)).status === 200);
  await plane.call('POST', samples, object('Sample', 'shop/all', { values }, 'shop.example/v1'));

  const tab = await openConsole('objects?resource=samples.shop.example&ns=shop&name=all', plane.tenantKey);
  await tab.press('Edit');
  const text = await tab.field('YAML').inputValue();
  await tab.field('YAML').fill(`# mine\nadded: [\n  yes, 0123,\n]\n${text.replace('metadata:', '"metadata": # mine')}`);
  await tab.press('Review changes');
  await tab.confirm('Save');
  await tab.see('large: 9007199254740993', tab.find('region', 'YAML'));

  const stored = (await plane.send('GET', `${samples}/all`)).text;
  assert.match(stored, /"large":9007199254740993\b/);
  assert.deepEqual(JSON.parse(stored).values, JSON.parse(JSON.stringify(values)));
  assert.deepEqual(JSON.parse(stored).added, [true, 83]);
});

test('a comparison shows which value of a Secret has changed, and the values only on request', async () => {
  for (const password of ['first', 'second']) {
    await plane.apply(object('Secret', 'shop/database', { stringData: { password, user: 'shop' } }));
  }
  const tab = await openConsole(SECRET_PAGE.replace('objects', 'history'), plane.tenantKey);
  const difference = tab.find('region', 'Difference');
  await tab.see(/- +password: •+\s*\+ +password: •+\s+user: •/, difference);
  await tab.press('Show values');
  await tab.see(new RegExp(`${btoa('first')}.*${btoa('second')}`, 's'), difference);
});

test('a Secret is edited as text, and the values that were not edited keep their bytes', async () => {
  const texts = ['', '0123', 'yes', ' a ', 'a\r\nb\r\n', '\ufeffä\u2028€', 'a\n\tb\n\n', 'a\u0000'];
  const values = [...texts.map((text) => Buffer.from(text)), Buffer.from([0xff, 0xfe])];
  const kept = Object.fromEntries(values.map((value, index) => [`value-${index}`, value.toString('base64')]));
  await plane.apply(object('Secret', 'shop/mixed', { data: { ...kept, password: btoa('old'), spare: btoa('one') } }));

  const tab = await openConsole(SECRET_PAGE.replace('database', 'mixed'), plane.tenantKey);
  await tab.press('Edit');
  const text = await tab.field('YAML').inputValue();
  await tab.field('YAML').fill(text.replace('password: old', 'password: new').replace('  spare: one\n', ''));
  await tab.press('Review changes');
  await tab.see(/- +password: old.*\+ +password: new/s, tab.dialog);
  await tab.confirm('Save');
  await tab.dialog.waitFor({ state: 'detached' });

  const { data } = await plane.get('/api/v1/namespaces/shop/secrets/mixed');
  assert.deepEqual(data, { ...kept, password: btoa('new') });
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
  await tab.confirm('Apply');
  await tab.find('link', 'example', tab.dialog).click();
  await tab.see('percent: 125', tab.find('region', 'YAML'));

  await tab.go(list);
  await tab.row('Objects', '125').getByRole('link').click();
  await tab.press('Delete');
  await tab.confirm('Delete');
  await tab.dialog.waitFor({ state: 'detached' });
  assert(await plane.isGone('/apis/shop.example/v1/namespaces/shop/coupons/example'));
});
