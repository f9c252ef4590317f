// Tests how the console judges Ingresses and Services, and finds host names.

import assert from 'node:assert/strict';
import test from 'node:test';
import { listHosts } from '../../../src/server/console/lib/hosts.js';
import { indexTraffic, judgeIngress, judgeService, selects } from '../../../src/server/console/lib/traffic.js';

const PUBLISHED = { loadBalancer: { ingress: [{ ip: '192.0.2.1' }] } };

/** @param {string} name @returns {any} */
const make = (name, fields = {}, metadata = {}) => ({ metadata: { name, namespace: 'shop', ...metadata }, ...fields });

/** @param {string} service @param {object} conditions */
function slice(service, conditions, namespace = 'shop') {
  const labels = { 'kubernetes.io/service-name': service };
  return make(service, { ports: [{ name: 'http' }], endpoints: [{ conditions }] }, { labels, namespace });
}

/** @param {string} name @param {object} port */
function ingress(name = 'web', port = { number: 80 }, spec = {}, status = /** @type {object} */ (PUBLISHED)) {
  const rules = [{ http: { paths: ['/a', '/b'].map((path) => ({ path, backend: { service: { name, port } } })) } }];
  return make('site', { spec: { rules, ...spec }, status });
}

const ports = [
  { name: 'http', port: 80 },
  { name: 'admin', port: 81 },
];
const LISTS = {
  services: [
    make('web', { spec: { ports } }),
    make('down', { spec: { ports } }),
    make('away', { spec: { type: 'ExternalName' } }),
    make('foreign', { spec: { ports } }, { namespace: 'other' }),
  ],
  slices: [slice('web', {}), slice('down', { ready: false }), slice('down', { ready: true }, 'other')],
  secrets: [make('tls'), make('foreign', {}, { namespace: 'other' })],
  classes: [make('traefik')],
};
const INDEX = indexTraffic(LISTS);

test('each fault of an Ingress is named', () => {
  const annotated = (/** @type {object} */ status) => {
    const object = ingress('web', undefined, {}, status);
    object.metadata.annotations = { 'kubernetes.io/ingress.class': 'nginx' };
    return object;
  };

  for (const [object, text] of [
    [ingress('web', undefined, { ingressClassName: 'traefik', tls: [{ secretName: 'tls' }, {}] }), 'Ready'],
    [ingress('web', { name: 'http' }), 'Ready'],
    [ingress('away'), 'Ready'],
    [ingress('foreign'), 'No Service'],
    [ingress('web', undefined, { defaultBackend: { service: { name: 'gone' } } }), 'No Service'],
    [ingress('web', { number: 8080 }), 'No port'],
    [ingress('web', { name: 'https' }), 'No port'],
    [ingress('web', { number: 81 }), 'No endpoints'],
    [ingress('down'), 'No endpoints'],
    [ingress('web', undefined, { tls: [{ secretName: 'foreign' }] }), 'No Secret'],
    [ingress('web', undefined, { ingressClassName: 'nginx' }), 'Unknown class'],
    [annotated({}), 'Unknown class'],
    [annotated(PUBLISHED), 'Ready'],
    [ingress('web', undefined, {}, {}), 'No address'],
  ]) {
    assert.equal(judgeIngress(object, INDEX).text, text, JSON.stringify(object));
  }

  const withoutClasses = indexTraffic({ ...LISTS, classes: [] });
  assert.equal(judgeIngress(ingress('web', undefined, {}, {}), withoutClasses).text, 'No controller');
});

test('an Ingress has each of its reasons once', () => {
  const { message } = judgeIngress(ingress('gone', undefined, { tls: [{ secretName: 'lost' }] }), INDEX);
  assert.equal(message, 'The Service gone does not exist.\nThe TLS Secret lost does not exist.');
});

test('a list that cannot be read makes an Ingress neither broken nor ready', () => {
  const object = ingress('web', undefined, { ingressClassName: 'traefik', tls: [{ secretName: 'tls' }] });
  for (const list of Object.keys(LISTS)) {
    assert.equal(judgeIngress(object, indexTraffic({ ...LISTS, [list]: undefined })).text, 'Partly checked', list);
  }
});

test('a load balancer needs an address and a ready endpoint', () => {
  const judge = (name = 'web', status = {}) =>
    judgeService(make(name, { spec: { type: 'LoadBalancer' }, status }), INDEX);
  assert.deepEqual([judge('web', PUBLISHED).text, judge('down', PUBLISHED).text], ['Ready', 'No endpoints']);

  const conditions = [{ status: 'False', message: 'Port 80/TCP is taken' }];
  assert.deepEqual(judge('web', { conditions }), { tone: 'warn', text: 'Pending', message: 'Port 80/TCP is taken' });
});

test('a Service selects Pods with all of its labels, and none without a selector', () => {
  const selectors = [{ app: 'web' }, { app: 'web', tier: 'back' }, {}, undefined];
  const results = selectors.map((selector) => selects(make('web', { spec: { selector } }), { app: 'web', v: '1' }));
  assert.deepEqual(results, [true, false, false, false]);
});

test('host names are found in each kind that has them', () => {
  const match = 'Host(`a.example`, `b.example`) && PathPrefix(`/x`) || Host("c.example")';
  /** @type {[string, object, string][]} */
  const cases = [
    ['ingresses.networking.k8s.io', { rules: [{ host: 'a' }, {}], tls: [{ hosts: ['a', 'b'] }, {}] }, 'a,b'],
    ['httproutes.gateway.networking.k8s.io', { hostnames: ['a'] }, 'a'],
    ['ingressroutes.traefik.io', { routes: [{ match }] }, 'a.example,b.example,c.example'],
    ['ingressroutes.traefik.io', { routes: 'not a list' }, ''],
    ['services', { externalName: 'a' }, 'a'],
    ['constructor', { hostnames: ['a'] }, ''],
  ];
  for (const [resource, spec, hosts] of cases) assert.equal(`${listHosts(resource, make('x', { spec }))}`, hosts);
});
