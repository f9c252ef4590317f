// Finds the host names and addresses under which an object is reached, for the page Search.

import { listAddresses } from './traffic.js';

/**
 * @typedef {import('./traffic.js').Ingress & import('./traffic.js').Service & {spec?: {hostnames?: string[],
 *   listeners?: {hostname?: string}[], routes?: {match?: string}[], dnsNames?: string[]}}} Reachable
 */

/** @param {Reachable} route */
const ofRoute = ({ spec }) => spec?.hostnames;

/** Returns the arguments of `Host` and `HostSNI` in the rules of Traefik. @param {Reachable} route */
const ofTraefik = ({ spec }) =>
  spec?.routes?.flatMap(({ match }) =>
    [...`${match}`.matchAll(/Host(?:SNI)?\(([^()]*)\)/g)].flatMap(([, names]) => names.match(/[^`"\s,]+/g) ?? []),
  );

/** By the names of kinds in URLs. @type {Record<string, (object: Reachable) => (string | undefined)[] | undefined>} */
const READERS = {
  services: (service) => [service.spec?.externalName, ...listAddresses(service)],
  'ingresses.networking.k8s.io': ({ spec: { rules = [], tls = [] } = {} }) => [
    ...rules.map(({ host }) => host),
    ...tls.flatMap(({ hosts }) => hosts),
  ],
  'gateways.gateway.networking.k8s.io': ({ spec }) => spec?.listeners?.map(({ hostname }) => hostname),
  'httproutes.gateway.networking.k8s.io': ofRoute,
  'grpcroutes.gateway.networking.k8s.io': ofRoute,
  'tlsroutes.gateway.networking.k8s.io': ofRoute,
  'ingressroutes.traefik.io': ofTraefik,
  'ingressroutetcps.traefik.io': ofTraefik,
  'certificates.cert-manager.io': ({ spec }) => spec?.dnsNames,
};

/** @param {string} resource */
export const hasHosts = (resource) => Object.hasOwn(READERS, resource);

/** @param {string} resource @param {import('./data.js').KubeObject} object @returns {string[]} */
export function listHosts(resource, object) {
  try {
    return hasHosts(resource) ? [...new Set(READERS[resource](object)?.flatMap((host) => host || []))] : [];
  } catch {
    // The schema of a custom kind may let any value through. Such an object can still be found by its name.
    return [];
  }
}
