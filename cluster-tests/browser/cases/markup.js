// Tests that HTML in names, labels, logs and messages is shown as text, and that the Content Security Policy would
// block it otherwise.

import assert from 'node:assert/strict';
import { configMap, createKey, createTenant, deployment, object, waitForPods } from '../lib/objects.js';
import { openConsole, openTab, plane, setUp, test } from '../lib/suite.js';
import { SETTINGS_PAGE, WEB_PAGE } from '../lib/views.js';
import { until } from '../lib/wait.js';

const TAG = '<img data-planted src=x onerror=reportError(1)>';
const MARKUP = `x">${TAG}`;

setUp(['--agents=1']);

test('markup is shown as it was written', async () => {
  const tenant = await createTenant(plane, MARKUP, MARKUP);
  const { api_key: key } = await createKey(plane, MARKUP, 'owner');
  await plane.apply(object('Namespace', 'shop'));
  await plane.apply(object('ClusterRole', MARKUP, {}, 'rbac.authorization.k8s.io/v1'));
  await plane.apply(configMap('shop/settings'));
  await plane.apply(configMap('shop/settings', { greeting: MARKUP }), { key });
  const { metadata } = await plane.apply(deployment('shop/web', 1, { log: MARKUP, version: MARKUP }));
  const involvedObject = { kind: 'Deployment', namespace: 'shop', name: 'web', uid: metadata.uid };
  await plane.apply(object('Event', 'shop/note', { involvedObject, type: 'Warning', reason: MARKUP, message: MARKUP }));
  await waitForPods(plane, 'web', 1);

  const tab = await openConsole('overview');
  const roles = 'objects?resource=clusterroles.rbac.authorization.k8s.io';
  for (const route of [
    'clusters?tab=tenants',
    'clusters?tab=keys',
    WEB_PAGE,
    `${WEB_PAGE}&tab=events`,
    `${WEB_PAGE}&tab=logs`,
    SETTINGS_PAGE,
    `${roles}&q=planted`,
    `${roles}&name=${encodeURIComponent(MARKUP)}`,
    `objects?resource=${encodeURIComponent(MARKUP)}`,
    'search?q=planted',
    WEB_PAGE.replace('workloads', 'objects'),
    'history',
    SETTINGS_PAGE.replace('objects', 'history'),
    `clusters?tenant=${tenant.id}`,
  ]) {
    await tab.go(route);
    await tab.see(TAG);
    assert.equal(await tab.page.locator('[data-planted]').count(), 0, route);
  }

  await tab.press(`Delete ${MARKUP}`);
  await tab.see(TAG, tab.dialog);
  await tab.confirm('Delete');
  await tab.row('Deleted clusters', TAG).waitFor();
  assert.equal(await tab.page.locator('[data-planted]').count(), 0);
});

test('the content policy refuses markup, foreign scripts and frames, and a tab records that', async () => {
  const tab = await openTab();
  /** @param {string} rule */
  const waitForViolation = (rule) => until(rule, () => tab.errors.some((error) => error.includes(rule)));

  await assert.rejects(tab.main.evaluate((main, tag) => main.insertAdjacentHTML('beforeend', tag), TAG));
  await waitForViolation('TrustedHTML');

  await assert.rejects(tab.page.evaluate((url) => import(url), `${plane.replicas[1].api}/ui/main.js`));
  await waitForViolation('script-src');

  await tab.page.goto(`${plane.replicas[1].api}/readyz`);
  await tab.page.evaluate((src) => {
    document.body.append(Object.assign(document.createElement('iframe'), { src }));
  }, `${plane.replicas[1].api}/ui/`);
  await waitForViolation('frame-ancestors');

  await tab.page.goto('about:blank');
  tab.errors = [];
});
