// The view of one object on the page Objects: its YAML, its Events, and the actions on it.

import { readManifest, useMask, yamlView } from '../../lib/changes.js';
import { hasStatus } from '../../lib/client.js';
import { POLL_MS } from '../../lib/clusters.js';
import { can, resourcePath, useGet, useList, useLoad } from '../../lib/data.js';
import { decodeText } from '../../lib/fields.js';
import { bytes } from '../../lib/format.js';
import { CLAIMS, findKind, INGRESSES, qualify, SERVICES, WORKLOAD_KINDS } from '../../lib/kinds.js';
import { breadcrumbs, deleteButton, kubectl, may, missingState, pageButton, selectName } from '../../lib/kubernetes.js';
import { button, card, command, facts, loaded, notice, pageHeader, time } from '../../lib/parts.js';
import { href } from '../../lib/router.js';
import { html, memo, nothing } from '../../lib/view.js';
import { toYaml } from '../../lib/yaml.js';
import { eventCard } from '../workloads/events.js';
import { drawClaim } from './claim.js';
import { Draft, findDraft } from './editor.js';
import { drawIngress } from './ingress.js';
import { drawService } from './service.js';

/**
 * @import { KubeObject, Loaded } from '../../lib/data.js'
 * @import { Kind } from '../../lib/kinds.js'
 */

/**
 * The kinds that have more than Events and YAML.
 * @type {Map<string, (object: KubeObject) => import('../../lib/view.js').View>}
 */
const DETAILS = new Map()
  .set(qualify(INGRESSES), drawIngress)
  .set(qualify(SERVICES), drawService)
  .set(qualify(CLAIMS), drawClaim);

/** @param {Kind} kind @param {string} name */
const drawWay = (kind, name) => breadcrumbs('Objects', href('objects', { resource: qualify(kind) }), kind.kind, name);

/**
 * Returns a list that has the object, or is empty. If the user may get the object but not list its kind, it is polled.
 * @param {Kind} kind @param {import('../../lib/kubernetes.js').Named} named @returns {Loaded<KubeObject[]>}
 */
function useObject(kind, named) {
  const { name, namespace } = named;
  const isPolled = can('list', kind, namespace) === false && may('get', kind, named);
  if (isPolled === undefined) return { value: undefined, error: undefined };
  if (!isPolled) return useList(kind, { namespace, fieldSelector: selectName(name) });

  const path = resourcePath(kind, namespace, name);
  /** @type {Loaded<KubeObject>} */
  const { value, error } = useGet(path, { everyMs: POLL_MS });
  const list = memo(path, [value?.metadata.resourceVersion, !value], () => (value ? [value] : []));
  return hasStatus(error, 404) ? { value: list, error: undefined } : { value: value && list, error };
}

/** @param {Kind} kind @param {import('../../lib/kubernetes.js').Named} named */
export function drawObject(kind, named) {
  const { name, namespace } = named;
  /** @type {Loaded<(KubeObject & {data?: Record<string, string>})[]>} */
  const list = useObject(kind, named);
  const object = list.value?.[0];

  const key = `yaml ${resourcePath(kind, namespace, name)}`;
  const manifest = list.value && useLoad(key, (signal) => readManifest(kind, named, signal));
  memo(key, [list.value], () => manifest?.reload());

  const created = object && html`, created ${time(object.metadata.creationTimestamp)}`;
  const subtitle = html`${kind.kind}${namespace && ` in ${namespace}`}${created}`;
  /** @param {import('../../lib/view.js').View} body @param {import('../../lib/view.js').View} [actions] */
  const drawPage = (body, actions) => [drawWay(kind, name), pageHeader(name, subtitle, actions), body];

  const draft = findDraft(kind, named);
  if (draft) return drawPage(draft.draw(manifest?.value));
  if (!object || !manifest) return drawPage(loaded(list, () => missingState(kind, named)));

  const mask = useMask(kind, named);
  const edit = () => manifest.value && new Draft(kind, named, manifest.value).focus();
  const actions = [
    mask.button,
    may('update', kind, named) ? button('Edit', edit, { icon: 'edit', disabled: !manifest.value }) : nothing,
    can('list', kind, namespace)
      ? [
          findKind(WORKLOAD_KINDS, qualify(kind)) && pageButton('workloads', kind, named),
          pageButton('history', kind, named),
        ]
      : nothing,
    deleteButton(kind, object),
  ];

  const { deletionTimestamp, finalizers } = object.metadata;
  const waits = finalizers ? ` It waits for the finalizers ${finalizers.join(', ')}.` : '';
  const body = [
    deletionTimestamp && notice('warn', `This ${kind.kind} is being deleted.${waits}`),
    mask.isLifted ? card('Values', facts(Object.entries(object.data ?? {}).map(drawValue))) : nothing,
    DETAILS.get(qualify(kind))?.(object) ?? nothing,
    kind.kind === 'Event' ? nothing : eventCard(kind, object),
    loaded(manifest, (read) => memo('yaml view', [read, mask.apply], () => yamlView(toYaml(read && mask.apply(read))))),
    command(kubectl('get', kind, named, '--output', 'yaml')),
  ];
  return drawPage(body, actions);
}

/** @param {string[]} entry A key and value of a Secret. @returns {[string, import('../../lib/view.js').View]} */
function drawValue([key, base64]) {
  const text = decodeText(base64);
  return [key, text === undefined ? `${bytes(atob(base64).length)} of binary data` : command(text, `Copy ${key}`)];
}
