// The difference between any two versions of an object.

import { diffView, readManifest, useMask } from '../../lib/changes.js';
import { useLoad } from '../../lib/data.js';
import { removeBookkeeping } from '../../lib/fields.js';
import { clock } from '../../lib/format.js';
import { card, loaded, notice, picker } from '../../lib/parts.js';
import { route, setParams } from '../../lib/router.js';
import { memo } from '../../lib/view.js';
import { toYaml } from '../../lib/yaml.js';

/** @import { Manifest } from '../../lib/yaml.js' */

/**
 * @param {import('../../lib/kinds.js').Kind} kind @param {import('../../lib/kubernetes.js').Named} object
 * @param {import('../history.js').History} history The object's history, with at least one change.
 */
export function drawComparison(kind, object, { changes, oldest_revision }) {
  const versions = changes.map(({ revision, time }) => [
    `${revision}`,
    `${revision}${time ? ` at ${clock(time)}` : ''}`,
  ]);
  const first = changes[changes.length - 1];
  versions.push([String(first.revision - 1), `before ${first.action === 'create' ? 'its creation' : first.revision}`]);

  const { from = versions[1][0], to = versions[0][0], status } = route.params;
  const mask = useMask(kind, object);
  const controls = [
    picker('From', from, versions, (from) => setParams({ from, to })),
    picker('To', to, versions, (to) => setParams({ from, to })),
    mask.button,
  ];

  if (![from, to].every((revision) => Number(revision) >= oldest_revision)) {
    return card('Compare versions', notice('info', 'That version has left the history. Choose a later one.'), controls);
  }

  const key = JSON.stringify([route.cluster, kind, object, from, to]);
  const pair = useLoad(key, (signal) => Promise.all([from, to].map((at) => readManifest(kind, object, signal, at))));
  const draw = (/** @type {(Manifest | null)[]} */ both) => {
    const compared = both.map((version) => version && removeBookkeeping(version, Boolean(status)));
    const masked = compared.map((version) => version && mask.apply(version));
    return diffView(compared.map(toYaml), masked.map(toYaml));
  };
  const difference = loaded(pair, (both) => memo('comparison', [both, status, mask.apply], () => draw(both)));
  return card('Compare versions', difference, controls);
}
