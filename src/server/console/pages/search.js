// The page Search: finds objects of all kinds by name, label and host name. They are read once, and typing only filters
// them.

import { patiently, request, toError, withQuery } from '../lib/client.js';
import { isAllowed, resourcePath } from '../lib/data.js';
import { count, plural } from '../lib/format.js';
import { hasHosts, listHosts } from '../lib/hosts.js';
import { findKind, qualify, useKinds, WORKLOAD_KINDS } from '../lib/kinds.js';
import { objectLink } from '../lib/kubernetes.js';
import { button, card, emptyState, loaded, loadingState, notice, pageHeader } from '../lib/parts.js';
import { route } from '../lib/router.js';
import { filterBox, filtered, table } from '../lib/table.js';
import { html, nothing, redraw, use } from '../lib/view.js';

/**
 * @import { Kind } from '../lib/kinds.js'
 * @typedef {{kind: Kind, name: string, namespace: string, hosts: string, labels?: Record<string, string>}} Row
 */

const ONLY_METADATA = 'application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json';
const READERS = 4;
const PAGE_LENGTH = 2000;
/** Once this many objects are read, only the first page of each further kind is read. */
const OBJECTS_MAX = 50_000;
const SHORT_PAGE_LENGTH = 100;

/** @param {Kind} kind */
const pageOf = (kind) => (findKind(WORKLOAD_KINDS, qualify(kind)) ? 'workloads' : 'objects');

/** @type {import('../lib/table.js').Column<Row>[]} */
const COLUMNS = [
  { title: 'Name', cell: (row) => objectLink(pageOf(row.kind), row.kind, row), sort: ({ name }) => name },
  { title: 'Kind', cell: ({ kind }) => kind.kind, sort: ({ kind }) => kind.kind },
  { title: 'Namespace', cell: ({ namespace }) => namespace, sort: ({ namespace }) => namespace, wide: true },
  { title: 'Hosts', cell: ({ hosts }) => hosts, wide: true },
];

class Index {
  /** @type {Row[]} */
  rows = [];
  /** A message for each kind that could not be read completely. @type {string[]} */
  gaps = [];
  refused = 0;

  /** @param {Kind[]} kinds @param {string} namespace @param {AbortSignal} signal */
  constructor(kinds, namespace, signal) {
    // Events, and metrics, which have no watch, only repeat the names of other objects.
    const queue = kinds.filter(
      ({ kind, verbs, namespaced }) => kind !== 'Event' && verbs?.includes('watch') && (namespaced || !namespace),
    );
    this.left = queue.length;

    const work = async () => {
      for (let kind = queue.pop(); kind && !signal.aborted; kind = queue.pop()) {
        try {
          if (await isAllowed('list', kind, namespace)) await this.read(kind, namespace, signal);
          else this.refused += 1;
        } catch (error) {
          this.gaps.push(`${kind.kind}: ${toError(error).message}`);
        }
        this.left -= 1;
      }
      redraw();
    };

    for (let reader = 0; reader < READERS; reader += 1) void work();
  }

  /** @param {Kind} kind @param {string} scope @param {AbortSignal} signal */
  async read(kind, scope, signal) {
    const resource = qualify(kind);
    const accept = hasHosts(resource) ? undefined : ONLY_METADATA;

    let next = '';
    do {
      const limit = this.rows.length < OBJECTS_MAX ? PAGE_LENGTH : SHORT_PAGE_LENGTH;
      const path = withQuery(resourcePath(kind, scope), { limit, continue: next });
      /** @type {{items?: import('../lib/data.js').KubeObject[], metadata: {continue?: string}}} */
      const page = await patiently(() => request(path, { accept, signal }), signal);
      const rows = page.items?.map((object) => {
        const { name, namespace = '', labels } = object.metadata;
        return { kind, name, namespace, labels, hosts: listHosts(resource, object).join(', ') };
      });

      if (rows?.length) this.rows = this.rows.concat(rows);
      next = page.metadata.continue ?? '';
    } while (next && this.rows.length < OBJECTS_MAX);

    if (next) this.gaps.push(`${kind.kind}: there are too many objects. The page Objects lists all of one kind.`);
  }
}

export function render() {
  const place = route.namespace ? `the namespace ${route.namespace}` : 'this cluster';
  const box = filterBox('Search objects', 'Name, kind, host, label=value');
  return [pageHeader('Search', `Objects of every kind in ${place}`, box), loaded(useKinds(), drawResults)];
}

/** @param {Kind[]} kinds */
function drawResults(kinds) {
  const key = `search ${route.cluster} ${route.namespace}`;
  const state = use(key, () => ({ reads: 0 }));
  if (route.params.q) state.reads ||= 1;
  if (state.reads === 0)
    return card('', emptyState('Type to search', 'For example: web, secret tls, shop.example, or app=web', 'search'));

  const index = use(`${key} ${state.reads}`, (signal) => new Index(kinds, route.namespace, signal));
  const rows = filtered(
    index.rows,
    ({ kind, name, namespace, hosts }) => `${name} ${kind.kind} ${namespace} ${hosts}`,
    ({ labels }) => labels,
  );

  const keyOf = (/** @type {Row} */ { kind, name, namespace }) => `${qualify(kind)}/${namespace}/${name}`;
  const list = table({ label: 'Results', rows, key: keyOf, columns: COLUMNS, sortBy: 'Name' });
  const refresh = () => {
    state.reads += 1;
    redraw();
  };

  const gaps = html`<p>The search is incomplete.</p><p class="reasons small">${index.gaps.join('\n')}</p>`;
  return html`${index.left > 0 && rows.length === 0 ? loadingState() : list}
    ${index.gaps.length > 0 ? notice('warn', gaps) : nothing}
    <div class="spread">
      <p class="muted small" aria-busy=${index.left > 0}>
        ${count(rows.length)} of ${plural(index.rows.length, 'object')}.
        ${index.left > 0 ? `Reading ${plural(index.left, 'more kind')}.` : nothing}
        ${index.refused > 0 ? `You may not list ${plural(index.refused, 'kind')}.` : nothing}</p>
      ${button('Refresh', refresh, { icon: 'restart', disabled: index.left > 0 })}
    </div>`;
}
