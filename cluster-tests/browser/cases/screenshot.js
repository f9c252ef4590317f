// Takes the screenshot of the README. With UPDATE=1 it replaces docs/console.png.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { createKey, createShop, deployment, WEB } from '../lib/objects.js';
import { openConsole, plane, REPOSITORY, setUp, test } from '../lib/suite.js';
import { until } from '../lib/wait.js';

const FILE = join(REPOSITORY, 'docs/console.png');
const BYTES_MAX = 200_000;
const SHOP = '/api/v1/namespaces/shop';

setUp(['--agents=0']);

test('the undo of a deleted namespace', async () => {
  const [deploy, onCall] = [await createKey(plane, 'deploy', 'owner'), await createKey(plane, 'on-call', 'owner')];
  await createShop(plane, deploy.api_key);
  await plane.apply(deployment('shop/web', 3, WEB), { key: deploy.api_key });

  const login = `--server=${plane.replicas[2].api} --certificate-authority=${plane.ca} --token=${onCall.api_key}`;
  await plane.run(`kubectl delete namespace shop --wait=false --kubeconfig=/dev/null ${login}`);
  await until('the end of the namespace', () => plane.isGone(SHOP));

  const tab = await openConsole('history');
  await tab.page.setViewportSize({ width: 1280, height: 780 });
  await tab.press('Undo: deleted Namespace shop');
  await tab.see('Deployment web', tab.find('list', 'Plan'));
  await tab.page.mouse.move(0, 0);

  const picture = await tab.page.screenshot();
  assert(picture.length < BYTES_MAX, `the screenshot has ${picture.length} bytes`);
  if (process.env.UPDATE) writeFileSync(FILE, picture);
  // Times and figures differ in each run, so only the PNG header is compared, which has the width and height.
  assert.deepEqual(readFileSync(FILE).subarray(0, 24), picture.subarray(0, 24), 'run this test with UPDATE=1');
});
