// The page Apply, which applies a manifest with any objects. The server first checks each object in a dry run, whose
// result is shown before anything changes.

import { diffView } from '../lib/changes.js';
import { openDialog } from '../lib/dialog.js';
import { count, flags, plural, shell } from '../lib/format.js';
import { typeFields } from '../lib/kinds.js';
import { objectLink } from '../lib/kubernetes.js';
import { splitManifest } from '../lib/manifest.js';
import { badge, button, meter, notice, pageHeader } from '../lib/parts.js';
import { go, href, route } from '../lib/router.js';
import { session } from '../lib/session.js';
import { html, memo, nothing, redraw } from '../lib/view.js';
import { toYaml } from '../lib/yaml.js';
import { FIELD_MANAGER, Run } from './apply/run.js';
import { yamlEditor } from './objects/editor.js';

/** @import { Result } from './apply/run.js' */

/** @type {Record<Result['state'], [tone: import('../lib/parts.js').Tone, planned: string, done: string]>} */
const STATES = {
  created: ['ok', 'To create', 'Created'],
  changed: ['info', 'To change', 'Changed'],
  unchanged: ['idle', 'Unchanged', 'Unchanged'],
  written: ['info', 'To apply', 'Applied'],
  deferred: ['info', 'To apply', 'Applied'],
  refused: ['bad', 'Refused', 'Failed'],
};

/**
 * The text in the editor. It stays in memory, since it can have the values of Secrets. If `text` equals `base`, the
 * user has no unapplied changes.
 */
const draft = { author: '', text: '', base: '' };

addEventListener('beforeunload', (event) => {
  if (draft.text && draft.text !== draft.base) event.preventDefault();
});

/** Clears the draft if another user has logged in to this tab. */
function claimDraft() {
  const author = JSON.stringify([session.user, session.keyName]);
  if (draft.author !== author) Object.assign(draft, { author, text: '', base: '' });
}

/** @param {string[]} texts */
const joinDocuments = (texts) => texts.map((text) => (text.endsWith('\n') ? text : `${text}\n`)).join('---\n');

/** Puts a text into the editor, after any text that the user has typed and not applied. @param {string} text */
function addText(text) {
  claimDraft();
  if (draft.text.trim() && draft.text !== draft.base) draft.text = joinDocuments([draft.text, text]);
  else draft.text = draft.base = text;
  redraw();
}

/**
 * Opens this page with the skeleton of a new object.
 * @param {import('../lib/kinds.js').Kind} kind @param {string} [namespace]
 */
export function startObject(kind, namespace) {
  addText(toYaml({ ...typeFields(kind), metadata: { name: 'example', namespace } }));
  go(href('apply'));
}

/** @param {{target: HTMLInputElement}} event */
async function readFiles({ target }) {
  const texts = await Promise.all(Array.from(target.files ?? [], (file) => file.text()));
  target.value = '';
  // A text area has no carriage returns.
  addText(joinDocuments(texts).replace(/\r\n?/g, '\n'));
}

export function render() {
  claimDraft();

  const namespace = route.namespace || 'default';
  const open = html`<input id="files" type="file" accept=".yaml,.yml,.json" multiple hidden @change=${readFiles}>
    ${button('Open files', () => document.getElementById('files')?.click(), { icon: 'objects' })}`;
  const subtitle = `Paste YAML or JSON with objects of any kinds. Those that name no namespace go into ${namespace}.`;
  return [pageHeader('Apply', subtitle, open), yamlEditor(draft, () => review(namespace), !draft.text.trim())];
}

/** @param {Result} result */
const isRefused = ({ state }) => state === 'refused';

/** @param {string} namespace */
function review(namespace) {
  const documents = splitManifest(draft.text);
  // kubectl refuses a --namespace that differs from the namespace of a document.
  const option = documents.every((one) => [namespace, ''].includes(one.namespace)) && namespace;
  const hint = 'Without this, the server refuses to change a field that kubectl, Helm or a controller has set.';

  openDialog({
    title: `Apply ${plural(documents.length, 'object')}`,
    wide: true,
    fields: [{ name: 'force', label: 'Take over conflicting fields', type: 'checkbox', hint }],
    plan: ({ force }, signal) => new Run({ namespace, force: Boolean(force), isDry: true, signal }).applyAll(documents),
    show: (results) => memo('dry run', [results], () => drawResults(results, false)),
    ready: (results) => !results.every(isRefused),
    // A document can fail in a dry run only because it needs another one, as a Pod needs its ServiceAccount.
    warn: (results) => (results.some(isRefused) && !results.every(isRefused) ? 'Apply anyway' : undefined),
    command: ({ force }) => {
      const options = flags({ 'field-manager': FIELD_MANAGER, 'force-conflicts': Boolean(force), namespace: option });
      return shell('kubectl', 'apply', '--server-side', ...options, '-f', 'FILE');
    },
    confirm: 'Apply',
    run: async ({ force }, _plan, progress, signal) => {
      const report = (/** @type {number} */ done) =>
        progress(html`<p>If you close this dialog, the remaining objects are not applied.</p>
          ${meter(done / documents.length, 'Objects applied')}`);
      const results = await new Run({ namespace, force: Boolean(force), isDry: false, signal }).applyAll(
        documents,
        report,
      );
      if (!results.some(isRefused)) draft.base = draft.text;
      return drawResults(results, true);
    },
  });
}

/** @param {Result[]} results @param {boolean} isDone */
function drawResults(results, isDone) {
  const [refused, accepted] = [results.filter(isRefused), results.filter((result) => !isRefused(result))];
  const all = plural(results.length, 'object');
  const summary = isDone
    ? `Applied ${count(accepted.length)} of ${all}.`
    : `The dry run has refused ${refused.length || 'none'} of ${all}. Nothing has been changed yet.`;

  /** @param {Result} result @param {number} index */
  const drawResult = ({ document, state, notes, kind, named = document, difference }, index) => {
    const [tone, planned, done] = STATES[state];
    const name = isDone && kind ? objectLink('objects', kind, named) : document.name;
    const place = `${named.namespace ? `in ${named.namespace}, ` : ''}line ${document.line}`;
    return html`<li>
      <div class="spread">
        <p>${document.kind || 'Document'} ${name} <span class="muted">${place}</span></p>
        ${badge(tone, isDone ? done : planned)}
      </div>
      <p class="reasons small">${notes.join('\n')}</p>
      ${difference && !isDone ? diffView(...difference, `Difference of object ${index + 1}`) : nothing}
    </li>`;
  };

  return html`${notice(refused.length > 0 ? 'warn' : 'ok', summary)}
    <ul class="entries" aria-label="Objects">${[...refused, ...accepted].map(drawResult)}</ul>`;
}
