// The links and columns with which Ingresses, Services and claims appear in lists.

import { count } from '../../lib/format.js';
import { needsAttention } from '../../lib/health.js';
import { findKind, qualify, useKinds } from '../../lib/kinds.js';
import { objectLink } from '../../lib/kubernetes.js';
import { notice } from '../../lib/parts.js';
import { href, route } from '../../lib/router.js';
import { html, nothing } from '../../lib/view.js';
import { healthBadge } from '../workloads/parts.js';

/**
 * @import { Health } from '../../lib/health.js'
 * @import { Kind } from '../../lib/kinds.js'
 * @import { View } from '../../lib/view.js'
 * @typedef {{object: import('../../lib/data.js').KubeObject, health: Health}} Judged
 */

const LINKS_MAX = 5;

/** @param {View[]} items */
const joinWithCommas = (items) => items.map((item, index) => [index > 0 ? ', ' : '', item]);

/**
 * Draws links to objects of one namespace, or a dash if there are none.
 * @param {'objects' | 'workloads'} page @param {Kind} kind @param {string | undefined} namespace
 * @param {string[]} names
 */
export function linkList(page, kind, namespace, names) {
  const links = names.slice(0, LINKS_MAX).map((name) => objectLink(page, kind, { name, namespace }));
  const rest = names.length > LINKS_MAX ? ` and ${count(names.length - LINKS_MAX)} more` : nothing;
  return names.length > 0 ? [joinWithCommas(links), rest] : '–';
}

/** Returns the first columns of a list. @param {Kind} kind @returns {import('../../lib/table.js').Column<Judged>[]} */
export function healthColumns(kind) {
  const namespaceOf = (/** @type {Judged} */ { object }) => object.metadata.namespace ?? '';
  /** @param {Judged} row */
  const drawHealth = ({ health }) => html`<span title=${health.message ?? nothing}>${healthBadge(health)}</span>`;

  return [
    {
      title: 'Name',
      cell: ({ object }) => objectLink('objects', kind, object.metadata),
      sort: ({ object }) => object.metadata.name,
    },
    ...(route.namespace ? [] : [{ title: 'Namespace', cell: namespaceOf, sort: namespaceOf, wide: true }]),
    {
      title: 'Health',
      cell: drawHealth,
      sort: ({ health }) => `${needsAttention(health) ? 0 : 1} ${health.text}`,
      width: '10.5rem',
    },
  ];
}

/** @param {Health | undefined} health */
export const healthNotice = (health) =>
  health?.message ? notice(health.tone, html`<p class="reasons">${health.message}</p>`) : nothing;

/** Draws links to the lists of those kinds that the cluster serves. @param {string[]} resources */
export function relatedKinds(resources) {
  const kinds = resources.flatMap((resource) => findKind(useKinds().value, resource) ?? []);
  const links = kinds.map((kind) => html`<a href=${href('objects', { resource: qualify(kind) })}>${kind.kind}</a>`);
  return html`<p class="muted small">Related kinds: ${joinWithCommas(links)}</p>`;
}
