// Tests the login with OpenID Connect.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { CLIENT, startProvider } from '../lib/identity-provider.js';
import { createShop, object } from '../lib/objects.js';
import { openTab, plane, setUp, test } from '../lib/suite.js';
import { until } from '../lib/wait.js';

const CONFIGURATION = join(plane.directory, 'authentication.json');
const RBAC = 'rbac.authorization.k8s.io';

/** @param {...object} jwt */
function configure(...jwt) {
  const configuration = { apiVersion: 'apiserver.config.k8s.io/v1', kind: 'AuthenticationConfiguration', jwt };
  writeFileSync(CONFIGURATION, JSON.stringify(configuration));
}

configure();
setUp(['--agents=0', `--authentication-config=${CONFIGURATION}`], async () => {
  // The provider borrows the certificate of a replica, which the browser trusts.
  const [cert, key] = ['crt', 'key'].map((ending) =>
    readFileSync(`${plane.directory}/dev/replica-1/tls/serving.${ending}`),
  );
  const url = await startProvider({ cert, key });
  configure({
    issuer: { url, audiences: [CLIENT], certificateAuthority: readFileSync(plane.ca, 'utf8') },
    claimMappings: { username: { claim: 'sub', prefix: 'company:' } },
    quilt: { console: { clientID: CLIENT } },
  });

  await createShop(plane);
  const roleRef = { apiGroup: RBAC, kind: 'ClusterRole', name: 'view' };
  const subjects = [{ apiGroup: RBAC, kind: 'User', name: 'company:on-call' }];
  await plane.apply(object('RoleBinding', 'shop/on-call', { roleRef, subjects }, `${RBAC}/v1`));

  for (const { api } of plane.replicas) {
    await until('the issuer', async () => (await (await fetch(`${api}/api/console/info`)).json()).oidc[0]);
  }
});

async function startSignOn() {
  const tab = await openTab(`${plane.replicas[0].api}/ui/#/workloads?cluster=default&namespace=shop`);
  await tab.press('Log in with single sign-on');
  return tab;
}

test('the user comes back to the page of the link, with the rights of one namespace', async () => {
  const tab = await startSignOn();
  await tab.find('link', 'Allow').click();
  await tab.row('Workloads', 'checkout').waitFor();
  await tab.see('company:on-call', tab.find('navigation', 'Pages'));
  assert.equal(new URL(tab.page.url()).search, '');
  assert.match(await tab.readStorage(), /^qc_\S+$/);

  await tab.go('history?namespace=shop');
  await tab.see('checkout');
  await tab.go('overview');

  for (const route of ['nodes', 'workloads?namespace=default']) {
    await tab.go(route);
    await tab.see('Not allowed');
  }
});

test('an answer for another tab and a refusal log nobody in', async () => {
  const tab = await startSignOn();
  const other = await openTab(String(await tab.find('link', 'Allow').getAttribute('href')));
  await other.see('was not started in this tab');

  await tab.find('link', 'Deny').click();
  await tab.see('access_denied');
  assert.deepEqual([await tab.readStorage(), await other.readStorage()], ['', '']);
});
