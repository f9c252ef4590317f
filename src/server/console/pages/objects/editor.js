// Editing YAML. The server checks it in a dry run, whose difference is shown before anything is saved. A draft outlives
// refusals, changes by others and visits to other pages.

import { diffView, readYaml, tidyYaml, YAML } from '../../lib/changes.js';
import { hasStatus, request, toError, withQuery } from '../../lib/client.js';
import { resourcePath } from '../../lib/data.js';
import { openDialog } from '../../lib/dialog.js';
import { findMarker, merge, splitLines } from '../../lib/diff.js';
import { kubectl, objectHref } from '../../lib/kubernetes.js';
import { button, notice } from '../../lib/parts.js';
import { go, setParams } from '../../lib/router.js';
import { session } from '../../lib/session.js';
import { drawNow, html, live, memo, nothing, redraw } from '../../lib/view.js';
import { readMetadata, removeBookkeeping, setResourceVersion } from '../../lib/yaml.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Named } from '../../lib/kubernetes.js'
 */

/** Only in memory, since they can have the values of Secrets. @type {Map<string, Draft>} */
const drafts = new Map();

addEventListener('beforeunload', (event) => {
  if ([...drafts.values()].some(({ text, base }) => text !== base)) event.preventDefault();
});

/** @param {Kind} kind @param {Named} object */
const keyOf = (kind, { name, namespace }) =>
  JSON.stringify([session.user, session.keyName, resourcePath(kind, namespace, name)]);

/** @param {Kind} kind @param {Named} object */
export const findDraft = (kind, object) => drafts.get(keyOf(kind, object));

export class Draft {
  /** @param {Kind} kind @param {Named} object A new one has no name. @param {string} yaml */
  constructor(kind, object, yaml) {
    this.kind = kind;
    this.object = object;
    this.key = keyOf(kind, object);
    /** The version that the text is a change of. */
    this.base = this.toEditable(yaml);
    this.text = this.base;
    drafts.set(this.key, this);
  }

  /** Without what controllers keep changing, which is therefore no conflict. @param {string} yaml */
  toEditable(yaml) {
    return removeBookkeeping(yaml, !this.kind.hasStatus);
  }

  focus() {
    drawNow();
    const editor = document.querySelector('textarea');
    editor?.setSelectionRange(0, 0);
    editor?.focus();
  }

  discard() {
    if (this.text !== this.base && !confirm('Discard your changes?')) return;
    drafts.delete(this.key);
    setParams({ create: '' });
    document.querySelector('main')?.focus();
  }

  /** @param {string} latest */
  mergeWith(latest) {
    [this.text, this.base] = [merge(this.base, this.text, latest), latest];
    this.focus();
  }

  /** @param {boolean} isDryRun @param {AbortSignal} signal @returns {Promise<{stored: string, warnings: string[]}>} */
  async write(isDryRun, signal, retries = 3) {
    const { kind, object } = this;
    let [body, namespace] = [this.text, object.namespace];
    if (object.name) {
      const latest = await readYaml(kind, object, signal);
      if (this.toEditable(latest) !== this.base) {
        throw new Error('The server has a newer version. Your text is kept: close this dialog to merge the two.');
      }
      body = setResourceVersion(body, readMetadata(latest, 'resourceVersion'));
    } else {
      namespace = /[a-z0-9-]+/.exec(readMetadata(body, 'namespace'))?.[0] ?? namespace;
    }
    const query = { dryRun: isDryRun && 'All', fieldValidation: 'Strict', fieldManager: 'quilt-console' };
    const path = withQuery(resourcePath(kind, namespace, object.name), query);
    const [method, once] = object.name ? ['PUT', false] : ['POST', !isDryRun];
    /** @type {string[]} */
    const warnings = [];
    const onWarning = warnings.push.bind(warnings);
    try {
      const answer = String(await request(path, { method, body, contentType: YAML, accept: YAML, once, onWarning }));
      return { stored: this.toEditable(tidyYaml(kind, answer)), warnings };
    } catch (error) {
      // Perhaps only the status has changed since the read.
      if (object.name && hasStatus(error, 409) && retries > 0) return this.write(isDryRun, signal, retries - 1);
      throw this.renumber(toError(error), body);
    }
  }

  /** Has a syntax error name the editor's line: `body` can have one more. @param {Error} error @param {string} body */
  renumber(error, body) {
    const [sent, shown] = [body, this.text].map(splitLines);
    const same = sent.findIndex((line, index) => line !== shown[index]);
    const correct = (line = '') => String(Number(line) - (Number(line) > same ? sent.length - shown.length : 0));
    error.message = error.message.replace(/(?<=YAML: line )\d+/, correct);
    return error;
  }

  review() {
    const { kind, object } = this;
    const before = object.name && this.base;
    openDialog({
      title: object.name ? `Save ${kind.kind} ${object.name}` : `Create ${kind.kind}`,
      wide: true,
      plan: (_, signal) => this.write(true, signal),
      show: ({ stored, warnings }) => html`<p>The server has accepted this in a dry run.</p>
        ${warnings.map((text) => notice('warn', text))}${memo('review', [stored], () => diffView(before, stored))}`,
      ready: ({ stored }) => stored !== before,
      command: () => (object.name ? kubectl('edit', kind, object) : 'kubectl create -f FILE'),
      confirm: 'Save',
      run: async (_values, _plan, _progress, signal) => {
        const { stored } = await this.write(false, signal);
        const [name, namespace] = ['name', 'namespace'].map((field) => readMetadata(stored, field));
        drafts.delete(this.key);
        if (!object.name && !signal.aborted) go(objectHref('objects', kind, { name, namespace }));
        return `Saved ${kind.kind} ${name}`;
      },
    });
  }

  /** @param {string} latest */
  drawConflict(latest) {
    if (latest === this.base) return nothing;
    const { kind, object } = this;
    const deleted = html`This ${kind.kind} was deleted while you edited. Your text is kept, and can be saved
      after an undo in <a href=${objectHref('history', kind, object)}>its history</a>.`;
    const changed = html`<div class="spread">
      <p>This ${kind.kind} was changed while you edited. Merge these changes into your text to go on.</p>
      ${button('Merge', () => this.mergeWith(latest))}
    </div>`;
    return html`<div role="alert">${notice('warn', latest ? changed : deleted)}</div>
      ${latest && diffView(this.base, latest, String, 'Changes on the server')}`;
  }

  /** @param {string} [yaml] The object as it is now. */
  draw(yaml) {
    const marker = findMarker(this.text);
    const disabled = marker > 0 || yaml === '' || (this.text === this.base && Boolean(this.object.name));
    /** @param {{target: HTMLTextAreaElement}} event */
    const onInput = ({ target }) => {
      this.text = target.value;
      redraw();
    };
    /** @param {KeyboardEvent} event */
    const onKey = (event) => {
      if (event.key !== 'Enter' || !(event.ctrlKey || event.metaKey) || disabled) return;
      event.preventDefault();
      this.review();
    };
    const numbers = this.text.split('\n').map((_, index) => index + 1);
    const both = `Both have changed the same lines. At line ${marker}, keep what you want and remove the markers.`;
    const drawConflict = () => (yaml === undefined ? nothing : this.drawConflict(this.toEditable(yaml)));
    return html`${memo('conflict', [this, yaml, this.base], drawConflict)}
      ${marker > 0 ? html`<div role="alert">${notice('warn', both)}</div>` : nothing}
      <div class="editor">
        <pre aria-hidden="true">${numbers.join('\n')}</pre>
        <textarea aria-label="YAML" wrap="off" spellcheck="false" autocapitalize="off" autocomplete="off"
          rows=${numbers.length + 2} .value=${live(this.text)} @input=${onInput} @keydown=${onKey}></textarea>
      </div>
      <div class="row">
        ${button('Review changes', () => this.review(), { kind: 'primary', disabled })}
        ${button('Discard', () => this.discard())}
        <p class="muted small wide">Nothing is saved before you have seen the difference. Ctrl+Enter shows it.</p>
      </div>`;
  }
}
