// Kubernetes objects for the tests, and a small example application, the shop, that is made of them.

import { until } from './wait.js';

/** @import { ControlPlane } from './control-plane.js' */
/**
 * @typedef {{apiVersion: string, kind: string, [field: string]: unknown,
 *   metadata: {name: string, namespace?: string, [field: string]: unknown}}} Manifest
 */

/** @param {string} kind @param {string} path `NAME` or `NAMESPACE/NAME`. @returns {Manifest} */
export function object(kind, path, fields = {}, apiVersion = 'v1') {
  const [name, namespace] = path.split('/').reverse();
  return { apiVersion, kind, metadata: { name, namespace }, ...fields };
}

/** @param {string} path @param {Record<string, string>} data */
export const configMap = (path, data = {}) => object('ConfigMap', path, { data });

/** Returns the spec of a Pod with one container, which prints `log` and waits. @param {string} name */
export function podSpec(name, { log = 'started', cpu = '10m', memory = '16Mi', version = '1.4.2' } = {}) {
  const command = ['sh', '-c', 'printf "%s\\n" "$0"; exec sleep 86400', log];
  const image = `registry.example/${name}:${version}`;
  const containers = [{ name, image, command, resources: { requests: { cpu, memory } } }];
  return { containers, terminationGracePeriodSeconds: 1 };
}

/** @param {string} path @param {number} replicas @param {Parameters<typeof podSpec>[1]} [container] */
export function deployment(path, replicas, container) {
  const labels = { app: path.split('/')[1] };
  const template = { metadata: { labels }, spec: podSpec(labels.app, container) };
  return object('Deployment', path, { spec: { replicas, selector: { matchLabels: labels }, template } }, 'apps/v1');
}

const BATCH = 500;

export const PASSWORD = 'correct-horse-battery';
export const WEB = {
  cpu: '100m',
  memory: '256Mi',
  log: 'listening on :8080\nGET /products 200 12ms\nGET /cart 200 4ms\nPOST /checkout 201 48ms',
};

/** Creates the namespace `shop` with its objects. Its Pod `reindex` fits on no node. @param {ControlPlane} plane */
export async function createShop(plane, key = plane.adminKey) {
  for (const manifest of [
    object('Namespace', 'shop'),
    configMap('shop/settings', { currency: 'EUR', greeting: 'Welcome', locale: 'en', theme: 'plain' }),
    object('Secret', 'shop/database', { stringData: { password: PASSWORD } }),
    object('Service', 'shop/web', { spec: { selector: { app: 'web' }, ports: [{ port: 80 }] } }),
    deployment('shop/web', 2, WEB),
    deployment('shop/checkout', 1, { cpu: '250m', memory: '512Mi' }),
    object('Pod', 'shop/reindex', { spec: podSpec('reindex', { cpu: '4096' }) }),
  ]) {
    await until(`${manifest.kind} ${manifest.metadata.name}`, () => plane.apply(manifest, { key }));
  }
}

/**
 * Creates the namespace `blog`. Its Ingress `front` leads through a Service to the Pod `writer`, which has the claim
 * `posts`. Its other Ingresses, its load balancer and the claim `archive` cannot work.
 * @param {ControlPlane} plane
 */
export async function createBlog(plane) {
  const network = 'networking.k8s.io/v1';
  /** @param {string} name @param {string} service */
  const ingress = (name, service, fields = {}) => {
    const paths = [{ path: '/', pathType: 'Prefix', backend: { service: { name: service, port: { number: 80 } } } }];
    const spec = { ingressClassName: 'edge', rules: [{ host: `${name}.blog.example`, http: { paths } }], ...fields };
    return object('Ingress', `blog/${name}`, { spec }, network);
  };
  /** @param {string} name */
  const claim = (name, fields = {}) => {
    const spec = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '1Mi' } }, ...fields };
    return object('PersistentVolumeClaim', `blog/${name}`, { spec });
  };

  const service = { selector: { app: 'writer' }, ports: [{ port: 80 }] };
  const volumes = [{ name: 'posts', persistentVolumeClaim: { claimName: 'posts' } }];
  const pod = object('Pod', 'blog/writer', { spec: { ...podSpec('writer'), volumes } });
  pod.metadata.labels = service.selector;

  for (const manifest of [
    object('Namespace', 'blog'),
    object('IngressClass', 'edge', { spec: { controller: 'example.com/edge' } }, network),
    object('Service', 'blog/pages', { spec: service }),
    object('Service', 'blog/feed', { spec: { ...service, type: 'LoadBalancer', loadBalancerClass: 'example.com/lb' } }),
    ingress('front', 'pages'),
    ingress('admin', 'gone', { tls: [{ secretName: 'admin-tls' }] }),
    ingress('legacy', 'pages', { ingressClassName: 'nginx' }),
    claim('posts'),
    claim('archive', { storageClassName: 'longhorn' }),
    pod,
  ]) {
    await until(`${manifest.kind} ${manifest.metadata.name}`, () => plane.apply(manifest));
  }

  const status = { loadBalancer: { ingress: [{ ip: '192.0.2.1' }] } };
  await plane.call('PATCH', `/apis/${network}/namespaces/blog/ingresses/front/status`, { status });
}

/**
 * Waits until an application of the shop has exactly so many Pods, and all run.
 * @param {ControlPlane} plane @param {string} app @param {number} count @returns {Promise<any[]>}
 */
export function waitForPods(plane, app, count) {
  return until(`${count} Pods of ${app}`, async () => {
    /** @type {{items: any[]}} */
    const { items } = await plane.get(`/api/v1/namespaces/shop/pods?labelSelector=app=${app}`);
    const ready = items.filter((pod) => pod.status.containerStatuses?.[0].ready && !pod.metadata.deletionTimestamp);
    return items.length === count && ready.length === count ? items : undefined;
  });
}

/** Creates a tenant with one cluster. @param {ControlPlane} plane @param {string} name @param {string} clusterName */
export async function createTenant(plane, name, clusterName) {
  const { tenant_id: id, api_key: key } = await plane.call('POST', '/api/admin/tenants', { name });
  const cluster = await plane.call('POST', '/api/clusters', { name: clusterName, pod_cidr: '10.70.0.0/16' }, key);
  return { id, key, cluster: cluster.id };
}

/** Creates an API key of the tenant `default`. @param {ControlPlane} plane @param {string} name @param {string} role */
export const createKey = (plane, name, role) => plane.call('POST', '/api/admin/tenants/default/keys', { name, role });

/** @param {number} index */
export const podName = (index) => `pod-${String(index).padStart(5, '0')}`;

/** Returns a Pod that no scheduler takes, so it stays pending. @param {string} name */
export const idlePod = (name, namespace = 'default') =>
  object('Pod', `${namespace}/${name}`, { spec: { ...podSpec('job'), schedulerName: 'none' } });

/**
 * Creates many pending Pods. It uses restores, which write a whole batch in one transaction.
 * @param {ControlPlane} plane @param {number} count
 */
export async function createIdlePods(plane, count) {
  for (let first = 0; first < count; first += BATCH) {
    const [namespace, length] = [`batch-${first / BATCH}`, Math.min(BATCH, count - first)];
    const objects = Array.from({ length }, (_, index) => idlePod(podName(first + index), namespace));
    await plane.apply(object('Namespace', namespace));
    await plane.call('POST', '/quilt/restore', { namespace, objects });
  }
}
