// Code that all pages of a cluster share: the types of the Kubernetes objects that they read, and the links, commands
// and writes for an object of any kind.

import { request } from './client.js';
import { can, clusterPath, resourcePath } from './data.js';
import { openDialog } from './dialog.js';
import { flags, shell } from './format.js';
import { icon } from './icons.js';
import { qualify } from './kinds.js';
import { button, emptyState, notice, time } from './parts.js';
import { href, route, setParams } from './router.js';
import { html, live, nothing } from './view.js';

/**
 * @import { KubeObject } from './data.js'
 * @import { Kind } from './kinds.js'
 * @import { View } from './view.js'
 * @typedef {{name: string, namespace?: string}} Named
 * @typedef {Record<string, string | undefined>} Quantities
 * @typedef {{type: string, status: string, reason?: string, message?: string}} Condition
 * @typedef {{name: string, image?: string, restartPolicy?: string, resources?: {requests?: Quantities}}} Container
 * @typedef {{reason?: string, message?: string, exitCode?: number}} Cause
 * @typedef {{running?: object, waiting?: Cause, terminated?: Cause}} State
 * @typedef {{name: string, ready: boolean, restartCount: number, state?: State, lastState?: State}} ContainerStatus
 * @typedef {{nodeName?: string, containers: Container[], initContainers?: Container[], overhead?: Quantities,
 *   resources?: {requests?: Quantities, limits?: Quantities},
 *   volumes?: {name: string, persistentVolumeClaim?: {claimName: string}, ephemeral?: object}[]}} PodSpec
 * @typedef {KubeObject & {spec: PodSpec, status?: Cause & {phase?: string, podIP?: string, conditions?: Condition[],
 *   containerStatuses?: ContainerStatus[], initContainerStatuses?: ContainerStatus[]}}} Pod
 * @typedef {{labels?: Record<string, string>, annotations?: Record<string, string>}} TemplateMetadata
 * @typedef {{metadata?: TemplateMetadata, spec?: PodSpec}} Template
 * @typedef {{replicas?: number, paused?: boolean, suspend?: boolean, schedule?: string, template?: Template,
 *   selector?: {matchLabels?: Record<string, string>},
 *   jobTemplate?: {metadata?: TemplateMetadata, spec?: {template?: Template}},
 *   updateStrategy?: {type?: string, rollingUpdate?: {partition?: number}}}} WorkloadSpec
 * @typedef {{replicas?: number, readyReplicas?: number, updatedReplicas?: number, desiredNumberScheduled?: number,
 *   currentNumberScheduled?: number, updatedNumberScheduled?: number, numberReady?: number}} Counts
 * @typedef {KubeObject & {spec?: WorkloadSpec, status?: Counts & {conditions?: Condition[], active?: unknown,
 *   lastScheduleTime?: string, lastSuccessfulTime?: string}}} Workload
 * @typedef {KubeObject & {type?: string, reason?: string, message?: string, count?: number, lastTimestamp?: string,
 *   involvedObject: {kind?: string, name?: string, uid?: string}}} KubeEvent
 */

/** @type {Record<string, string | undefined>} */
const DELETED_WITH = { Namespace: 'all objects in it', CustomResourceDefinition: 'all objects of its kind' };

/**
 * Returns the URL of an object on a page. The parameter `ns` is the object's namespace, while `namespace` filters
 * lists.
 * @param {string} page @param {Kind | string} kind
 * @param {Named} object
 */
export function objectHref(page, kind, { name, namespace }) {
  return href(page, { resource: typeof kind === 'string' ? kind : qualify(kind), ns: namespace, name });
}

/** @param {Parameters<typeof objectHref>} target */
export const objectLink = (...target) => html`<a href=${objectHref(...target)}>${target[2].name}</a>`;

/**
 * Draws a button that leads to the same object on another page.
 * @param {'objects' | 'history' | 'workloads'} page
 * @param {Kind | string} kind @param {Named} object
 */
export function pageButton(page, kind, object) {
  const text = { objects: 'YAML', history: 'History', workloads: 'Workload' }[page];
  return html`<a class="button" href=${objectHref(page, kind, object)}>${icon(page)}${text}</a>`;
}

/** Draws the breadcrumb navigation above an object. @param {string} title @param {string} url @param {...View} steps */
export function breadcrumbs(title, url, ...steps) {
  return html`<nav class="breadcrumbs" aria-label="Breadcrumbs">
    <a href=${url}>${title}</a>${steps.filter(Boolean).map((step) => html`${icon('chevron')}<span>${step}</span>`)}
  </nav>`;
}

/** @param {Kind} kind @param {Named} object */
export function missingState(kind, object) {
  const link = html`<a href=${objectHref('history', kind, object)}>its history</a>`;
  return emptyState(`No such ${kind.kind}`, html`If it was deleted recently, ${link} says by whom, and can undo it.`);
}

/** @template T @param {(row: T) => KubeObject} objectOf @returns {import('./table.js').Column<T>} */
export function createdColumn(objectOf) {
  const created = (/** @type {T} */ row) => objectOf(row).metadata.creationTimestamp;
  return { title: 'Created', cell: (row) => time(created(row)), sort: created, width: '7rem', wide: true };
}

/** @param {KubeObject} object */
export function labelList({ metadata }) {
  const labels = Object.entries(metadata.labels ?? {}).map(([key, value]) => html`<li>${key}=${value}</li>`);
  return labels.length > 0 ? html`<ul class="labels">${labels}</ul>` : '–';
}

/** Draws a checkbox that switches a parameter of the URL. @param {string} label @param {string} parameter */
export function checkbox(label, parameter) {
  const isOn = Boolean(route.params[parameter]);
  return html`<label class="switch row">
    <input type="checkbox" .checked=${live(isOn)} @change=${() => setParams({ [parameter]: !isOn })}>${label}
  </label>`;
}

/**
 * Returns the field selector for a name. It is escaped, since names of roles can have a selector's special characters.
 * @param {string} name
 */
export const selectName = (name) => `metadata.name=${name.replace(/[\\,=]/g, '\\$&')}`;

/** @param {string} verb @param {Kind} kind @param {Named} object @param {...(string | false)} more */
export function kubectl(verb, kind, { name, namespace }, ...more) {
  return shell('kubectl', ...verb.split(' '), `${qualify(kind)}/${name}`, ...flags({ namespace }), ...more);
}

/** @param {string} verb @param {Kind} kind @param {Named} object */
export function may(verb, kind, { name, namespace }, subresource = '') {
  const resource = subresource ? `${kind.resource}/${subresource}` : kind.resource;
  return kind.verbs?.includes(verb) !== false && can(verb, { ...kind, resource }, namespace, name);
}

/** Sends a merge patch, which is safe to repeat. @param {Kind} kind @param {Named} object @param {object} body */
export function patch(kind, { name, namespace }, body, suffix = '') {
  const path = `${resourcePath(kind, namespace, name)}${suffix}?fieldManager=quilt-console`;
  return request(path, { method: 'PATCH', contentType: 'application/merge-patch+json', body });
}

/** @param {Kind} kind @param {KubeObject} object */
export function deleteButton(kind, { metadata }) {
  const { name, namespace, uid, ownerReferences } = metadata;
  const owner = ownerReferences?.find(({ controller }) => controller);
  const ask = () =>
    openDialog({
      title: `Delete ${kind.kind} ${name}`,
      intro: html`<p>This deletes the ${kind.kind} and ${DELETED_WITH[kind.kind] ?? 'the objects that it owns'}.
        ${owner && `Its ${owner.kind} ${owner.name} may create a new one.`}</p>`,
      plan: kind.kind === 'Namespace' ? (_, signal) => drawClaims(name, signal) : undefined,
      show: (claims) => claims,
      command: () => kubectl('delete', kind, metadata),
      confirm: 'Delete',
      danger: true,
      run: async () => {
        const body = { preconditions: { uid }, propagationPolicy: 'Background' };
        await request(resourcePath(kind, namespace, name), { method: 'DELETE', body });
        return `Deleted ${kind.kind} ${name}`;
      },
    });

  return may('delete', kind, metadata) ? button('Delete', ask, { kind: 'danger', icon: 'trash' }) : nothing;
}

/**
 * Draws a warning about the volume claims that are deleted with a namespace.
 * @param {string} namespace @param {AbortSignal} signal @returns {Promise<View>}
 */
async function drawClaims(namespace, signal) {
  const path = clusterPath(`/api/v1/namespaces/${namespace}/persistentvolumeclaims`);
  /** @type {{items: KubeObject[]} | undefined} */
  const list = await request(path, { signal }).catch(() => undefined);

  if (!list) return notice('warn', 'Its claims cannot be listed. If it has any, they are deleted too.');
  if (list.items.length === 0) return nothing;
  const names = list.items.map(({ metadata }) => metadata.name).join(', ');
  return notice('warn', `Its claims are deleted too, and the data of their volumes may go with them: ${names}.`);
}
