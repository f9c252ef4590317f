// Judges whether traffic can reach Pods through an Ingress or a Service. An index that is undefined could not be read,
// and the checks that need it are left out.

/**
 * @import { KubeObject } from './data.js'
 * @import { Health } from './health.js'
 * @import { Condition, Named } from './kubernetes.js'
 * @typedef {{name?: string, port?: number, protocol?: string, targetPort?: number | string, nodePort?: number}} Port
 * @typedef {{loadBalancer?: {ingress?: {ip?: string, hostname?: string}[]}, conditions?: Condition[]}} Published
 * @typedef {KubeObject & {spec?: {type?: string, clusterIP?: string, externalName?: string, ports?: Port[],
 *   selector?: Record<string, string>, loadBalancerClass?: string}, status?: Published}} Service
 * @typedef {KubeObject & {ports?: Port[], endpoints?: {addresses: string[], conditions?: {ready?: boolean},
 *   targetRef?: {name?: string}}[]}} Slice
 * @typedef {{service?: {name: string, port?: {name?: string, number?: number}}}} Backend
 * @typedef {KubeObject & {spec?: {ingressClassName?: string, defaultBackend?: Backend,
 *   rules?: {host?: string, http?: {paths?: {path?: string, backend: Backend}[]}}[],
 *   tls?: {hosts?: string[], secretName?: string}[]}, status?: Published}} Ingress
 * @typedef {{host: string, path: string, service?: Backend['service']}} Route
 * @typedef {{services?: Map<string, Service>, slices?: Map<string, Slice[]>, secrets?: Set<string>,
 *   classes?: Set<string>}} TrafficIndex
 */

const SERVICE_NAME = 'kubernetes.io/service-name';
const CLASS_ANNOTATION = 'kubernetes.io/ingress.class';

/** @param {Named} object */
export const keyOf = ({ namespace, name }) => `${namespace}/${name}`;

/**
 * @param {{services?: Service[], slices?: Slice[], secrets?: KubeObject[], classes?: KubeObject[]}} lists
 * @returns {TrafficIndex}
 */
export function indexTraffic({ services, slices, secrets, classes }) {
  /** @param {Slice} slice */
  const serviceOf = ({ metadata: { namespace, labels } }) => keyOf({ namespace, name: labels?.[SERVICE_NAME] ?? '' });
  return {
    services: services && new Map(services.map((service) => [keyOf(service.metadata), service])),
    slices: slices && Map.groupBy(slices, serviceOf),
    secrets: secrets && new Set(secrets.map(({ metadata }) => keyOf(metadata))),
    classes: classes && new Set(classes.map(({ metadata }) => metadata.name)),
  };
}

/** @param {{status?: Published}} object */
export const listAddresses = ({ status }) =>
  status?.loadBalancer?.ingress?.map(({ ip, hostname }) => ip ?? hostname ?? '') ?? [];

/** Returns a route for each path, and one for the default backend. @param {Ingress} ingress @returns {Route[]} */
export function listRoutes({ spec: { rules = [], defaultBackend } = {} }) {
  const routes = rules.flatMap(({ host = '*', http }) =>
    (http?.paths ?? []).map(({ path = '/', backend }) => ({ host, path, service: backend.service })),
  );
  return defaultBackend ? [...routes, { host: '*', path: '(default)', service: defaultBackend.service }] : routes;
}

/** @param {Ingress} ingress */
export const listServiceNames = (ingress) => [
  ...new Set(listRoutes(ingress).flatMap(({ service }) => service?.name ?? [])),
];

/** @param {Ingress} ingress */
export const listSecretNames = ({ spec }) => [...new Set(spec?.tls?.flatMap(({ secretName }) => secretName || []))];

/** @param {Ingress} ingress */
export const classOf = ({ metadata, spec }) => spec?.ingressClassName ?? metadata.annotations?.[CLASS_ANNOTATION];

/** @param {Service} service @param {Record<string, string>} labels Those of a Pod in the Service's namespace. */
export function selects({ spec }, labels = {}) {
  const wanted = Object.entries(spec?.selector ?? {});
  return wanted.length > 0 && wanted.every(([key, value]) => labels[key] === value);
}

/** @param {Slice[]} slices @param {Port} [port] A port of the Service, if only its endpoints count. */
function hasReadyEndpoint(slices, port) {
  const serving = slices.filter(({ ports }) => !port || ports?.some(({ name = '' }) => name === (port.name ?? '')));
  return serving.some(({ endpoints }) => endpoints?.some(({ conditions }) => conditions?.ready !== false));
}

/** @param {Service} service @param {TrafficIndex} index @returns {Health} */
export function judgeService(service, { slices }) {
  const { metadata, spec = {}, status } = service;
  if (metadata.deletionTimestamp) return { tone: 'idle', text: 'Terminating' };
  if (spec.type === 'ExternalName') return { tone: 'idle', text: 'External name' };

  if (spec.type === 'LoadBalancer' && listAddresses(service).length === 0) {
    const reason = status?.conditions?.find((condition) => condition.status === 'False')?.message;
    const controller = spec.loadBalancerClass ? `controller of the class ${spec.loadBalancerClass}` : 'controller';
    return { tone: 'warn', text: 'Pending', message: reason ?? `No ${controller} has given it an address.` };
  }

  if (!slices) return { tone: 'idle', text: 'Not checked' };
  if (hasReadyEndpoint(slices.get(keyOf(metadata)) ?? [])) return { tone: 'ok', text: 'Ready' };
  return { tone: 'warn', text: 'No endpoints', message: 'No endpoint is ready.' };
}

/** @param {Route} route @param {string | undefined} namespace @param {TrafficIndex} index @returns {Health} */
export function judgeRoute({ service: wanted }, namespace, { services, slices }) {
  if (!wanted || !services) return { tone: 'idle', text: 'Not checked' };
  const { name, port: { name: portName, number } = {} } = wanted;

  const key = keyOf({ namespace, name });
  const service = services.get(key);
  if (!service) return { tone: 'bad', text: 'No Service', message: `The Service ${name} does not exist.` };
  if (service.spec?.type === 'ExternalName') return { tone: 'ok', text: 'External name' };

  const port = service.spec?.ports?.find((port) => (portName ? port.name === portName : port.port === number));
  const shown = portName ?? number;
  if (!port) return { tone: 'bad', text: 'No port', message: `The Service ${name} has no port ${shown}.` };

  if (!slices) return { tone: 'idle', text: 'Not checked' };
  if (hasReadyEndpoint(slices.get(key) ?? [], port)) return { tone: 'ok', text: 'Ready' };
  return { tone: 'bad', text: 'No endpoints', message: `The Service ${name} has no ready endpoint for port ${shown}.` };
}

/** @param {Ingress} ingress @param {TrafficIndex} index @returns {Health[]} */
function judgeClass(ingress, { classes }) {
  const name = classOf(ingress);
  if (!classes) return [];
  if (name && classes.has(name)) return [];

  // A controller may take an Ingress that has no class, or only the annotation. It then publishes an address.
  if (!ingress.spec?.ingressClassName && listAddresses(ingress).length > 0) return [];
  if (classes.size === 0) {
    const message = 'The cluster has no IngressClass. To install a controller, run: quiltd addon enable traefik';
    return [{ tone: 'bad', text: 'No controller', message }];
  }

  const message = `The IngressClass ${name} does not exist. The cluster has: ${[...classes].join(', ')}.`;
  return name ? [{ tone: 'bad', text: 'Unknown class', message }] : [];
}

/** @param {Ingress} ingress @param {TrafficIndex} index @returns {Health} */
export function judgeIngress(ingress, index) {
  const { namespace, deletionTimestamp } = ingress.metadata;
  if (deletionTimestamp) return { tone: 'idle', text: 'Terminating' };

  const secrets = listSecretNames(ingress);
  /** @type {Health[]} */
  const ofSecrets = secrets
    .filter((name) => index.secrets?.has(keyOf({ namespace, name })) === false)
    .map((name) => ({ tone: 'bad', text: 'No Secret', message: `The TLS Secret ${name} does not exist.` }));
  const ofRoutes = listRoutes(ingress).map((route) => judgeRoute(route, namespace, index));

  const faults = [...judgeClass(ingress, index), ...ofRoutes, ...ofSecrets].filter(({ tone }) => tone === 'bad');
  if (faults.length > 0) return { ...faults[0], message: [...new Set(faults.map((it) => it.message))].join('\n') };

  if (listAddresses(ingress).length === 0) {
    return { tone: 'warn', text: 'No address', message: 'No ingress controller has published an address for it.' };
  }
  const isChecked =
    index.classes && (index.secrets || secrets.length === 0) && ofRoutes.every((it) => it.tone === 'ok');
  return isChecked ? { tone: 'ok', text: 'Ready' } : { tone: 'idle', text: 'Partly checked' };
}
