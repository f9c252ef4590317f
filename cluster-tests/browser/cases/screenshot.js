// The screenshot of the README. With UPDATE=1 it replaces docs/console.png.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { createKey, createShop, createTenant, deployment, WEB } from '../lib/objects.js';
import { openConsole, plane, REPOSITORY, setUp, test } from '../lib/suite.js';

const FILE = join(REPOSITORY, 'docs/console.png');
const BYTES_MAX = 200_000;
/** The charts need a while to fill, which only the published picture is worth. */
const TRAFFIC_MS = process.env.UPDATE ? 125_000 : 0;

setUp(['--agents=2']);

test('the Overview of a control plane in use', async () => {
  const [deploy, onCall] = [await createKey(plane, 'deploy', 'owner'), await createKey(plane, 'on-call', 'owner')];
  await createShop(plane, deploy.api_key);
  await createTenant(plane, 'acme', 'production');
  await createTenant(plane, 'labs', 'notebooks');
  await plane.run('quiltd operator keys export root.key && quiltd operator snapshot take');
  const tab = await openConsole('overview');
  await tab.page.setViewportSize({ width: 1280, height: 824 });
  for (const end = Date.now() + TRAFFIC_MS; Date.now() < end; ) {
    await plane.get('/api/v1/pods');
    await tab.page.waitForTimeout(50 + 25 * Math.sin(Date.now() / 8000));
  }
  await plane.apply(deployment('shop/web', 3, WEB), { key: deploy.api_key });
  await plane.call('DELETE', '/api/v1/namespaces/shop/configmaps/settings', undefined, onCall.api_key);
  await tab.row('Recent changes', 'on-call').waitFor();
  await tab.see('Healthy', tab.page.locator('#health'));
  await tab.page.mouse.move(0, 0);

  const picture = await tab.page.screenshot();
  assert(picture.length < BYTES_MAX, `the screenshot has ${picture.length} bytes`);
  if (process.env.UPDATE) writeFileSync(FILE, picture);
  // Times and figures differ in each run. The header of a PNG has its width and height.
  assert.deepEqual(readFileSync(FILE).subarray(0, 24), picture.subarray(0, 24), 'run this test with UPDATE=1');
});
