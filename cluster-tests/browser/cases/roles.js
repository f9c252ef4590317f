// Tests each page as an admin, as viewers and as another tenant. The console has no rights of its own.

import assert from 'node:assert/strict';
import { createBlog, createKey, createShop, createTenant, PASSWORD } from '../lib/objects.js';
import { openConsole, plane, setUp, test } from '../lib/suite.js';
import { SECRET_PAGE, VIEWS } from '../lib/views.js';

const WRITES =
  /^(Back up|Change schedule|Clone|Cordon|Create|Delete|Drain|Edit|Make|New|Remove|Restart|Restore|Scale|Undo)\b/;
const SECRET_VALUE = new RegExp(`${PASSWORD}|${btoa(PASSWORD)}`);

setUp(['--agents=1'], async () => {
  await createBlog(plane);
  await createShop(plane);
});

/** Opens all views, and returns how many buttons for writes they have. @param {string} key @param {string[]} lacks */
async function visitAll(key, lacks) {
  const tab = await openConsole('overview', key);
  let buttons = 0;
  for (const { route, text, needs = '' } of VIEWS) {
    await tab.go(route);
    await tab.see(lacks.includes(needs) ? 'Not allowed' : text);
    assert.doesNotMatch(await tab.page.content(), SECRET_VALUE, route);
    assert.deepEqual(await tab.main.getByRole('alert').allInnerTexts(), [], route);
    buttons += await tab.find('button', WRITES, tab.main).count();
  }
  return { tab, buttons };
}

test('an admin sees everything, and the values of a Secret on request', async () => {
  const { tab, buttons } = await visitAll(plane.adminKey, []);
  assert(buttons > 0);
  await tab.go(SECRET_PAGE);
  await tab.press('Show values');
  await tab.see(PASSWORD);
});

test("a tenant's viewer sees its cluster without Secrets, and is offered no write", async () => {
  const { api_key: key } = await createKey(plane, 'auditor', 'view');
  assert.equal((await visitAll(key, ['operator', 'nodes', 'edit'])).buttons, 0);
});

test('a viewer with an admin key also sees the control plane', async () => {
  const [key = ''] = (await plane.run('quiltd operator keys create on-call --role view')).match(/qa_\S+/) ?? [];
  assert.equal((await visitAll(key, ['edit'])).buttons, 0);
});

test('another tenant sees only its own cluster, whatever the link says', async () => {
  const { key, cluster } = await createTenant(plane, 'acme', 'production');
  const tab = await openConsole('clusters', key);
  assert.deepEqual(await tab.find('table', 'Clusters').getByRole('link').allInnerTexts(), ['production']);

  for (const [page, own, foreign] of [
    ['overview', 'Changes in production', 'Changes in production'],
    ['replicas', 'Not allowed', 'Not allowed'],
    ['backups', 'Not allowed', 'Not allowed'],
    ['nodes', 'No nodes yet', 'No such cluster'],
    ['workloads', 'No workloads yet', 'No such cluster'],
    ['objects', 'No Pod yet', 'No such cluster'],
    ['history', 'nothing older', 'No such cluster'],
  ]) {
    for (const [id, text] of Object.entries({ [cluster]: own, default: foreign })) {
      await tab.go(`${page}?cluster=${id}`);
      await tab.see(text);
      assert.doesNotMatch(await tab.page.content(), /checkout|node-1/, page);
    }
  }

  const { status } = await plane.send('GET', '/clusters/default/api/v1/pods', undefined, await tab.readStorage());
  assert([401, 403, 404].includes(status), `its token got ${status} in another tenant's cluster`);
});
