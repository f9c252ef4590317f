// Watches what the health of Ingresses and Services depends on.

import { ENDPOINT_SLICES, INGRESS_CLASSES, INGRESSES, SECRETS, SERVICES } from '../../lib/kinds.js';
import { indexTraffic, judgeIngress, judgeService, listSecretNames } from '../../lib/traffic.js';
import { memo } from '../../lib/view.js';

/**
 * @import { KubeObject } from '../../lib/data.js'
 * @import { Reader } from '../../lib/reader.js'
 * @import { Ingress, Service, Slice } from '../../lib/traffic.js'
 */

/**
 * Returns the Ingresses and the Services with their health. Either is undefined until it has been read.
 * @param {Reader} reader @param {string} namespace
 */
export function useTraffic(reader, namespace) {
  /** @type {Ingress[] | undefined} */
  const ingresses = reader.list(INGRESSES, { namespace });
  /** @type {Service[] | undefined} */
  const services = reader.list(SERVICES, { namespace });
  /** @type {Slice[] | undefined} */
  const slices = reader.list(ENDPOINT_SLICES, { namespace });
  /** @type {KubeObject[] | undefined} */
  const classes = ingresses?.length ? reader.list(INGRESS_CLASSES) : undefined;

  // The table of Secrets has their names without their data.
  const hasTls = ingresses?.some((ingress) => listSecretNames(ingress).length > 0);
  /** @type {KubeObject[] | undefined} */
  const secrets = hasTls ? reader.list(SECRETS, { namespace, table: true }) : undefined;

  return memo('traffic', [ingresses, services, slices, classes, secrets], () => {
    const index = indexTraffic({ services, slices, secrets, classes });
    return {
      index,
      ingresses: ingresses?.map((object) => ({ object, health: judgeIngress(object, index) })),
      services: services?.map((object) => ({ object, health: judgeService(object, index) })),
    };
  });
}
