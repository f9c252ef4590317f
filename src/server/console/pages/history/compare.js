// The difference between any two versions of an object.

import { diffView, readYaml, useMask } from '../../lib/changes.js';
import { useLoad } from '../../lib/data.js';
import { clock } from '../../lib/format.js';
import { card, loaded, notice, picker } from '../../lib/parts.js';
import { route, setParams } from '../../lib/router.js';
import { memo } from '../../lib/view.js';
import { removeBookkeeping } from '../../lib/yaml.js';

/**
 * @param {import('../../lib/kinds.js').Kind} kind @param {import('../../lib/kubernetes.js').Named} object
 * @param {import('../history.js').History} history Of the object, with at least one change.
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
  const texts = useLoad(key, (signal) => Promise.all([from, to].map((at) => readYaml(kind, object, signal, at))));
  const draw = (/** @type {string[]} */ both) => {
    const [before, after] = both.map((text) => removeBookkeeping(text, Boolean(status)));
    return diffView(before, after, mask.apply);
  };
  const difference = loaded(texts, (both) => memo('comparison', [both, status, mask.apply], () => draw(both)));
  return card('Compare versions', difference, controls);
}
