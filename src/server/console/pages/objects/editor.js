// Editing YAML. The server checks it in a dry run, whose difference is shown before anything is saved. A draft outlives
// refusals, changes by others and visits to other pages.

import { diffView, readManifest } from '../../lib/changes.js';
import { hasStatus, request, toError, withQuery } from '../../lib/client.js';
import { resourcePath } from '../../lib/data.js';
import { openDialog } from '../../lib/dialog.js';
import { findMarker, merge, splitLines } from '../../lib/diff.js';
import { decodeSecret, removeBookkeeping } from '../../lib/fields.js';
import { qualify } from '../../lib/kinds.js';
import { kubectl, objectHref } from '../../lib/kubernetes.js';
import { button, notice } from '../../lib/parts.js';
import { session } from '../../lib/session.js';
import { setResourceVersion, UnreadableYaml } from '../../lib/typed-yaml.js';
import { drawNow, html, live, memo, nothing, redraw } from '../../lib/view.js';
import { parseExactly, toYaml } from '../../lib/yaml.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Named } from '../../lib/kubernetes.js'
 * @import { Manifest } from '../../lib/yaml.js'
 */

const YAML = 'application/yaml';
const SECRET_HELP = 'Write values as plain text under stringData. Binary values are under data, in base64.';

/** The open drafts. They stay in memory, since they can have the values of Secrets. @type {Map<string, Draft>} */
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
  /** @param {Kind} kind @param {Named} object @param {Manifest} manifest */
  constructor(kind, object, manifest) {
    this.kind = kind;
    this.isSecret = qualify(kind) === 'secrets';
    this.object = object;
    this.key = keyOf(kind, object);
    /** The version of the object that the user started to edit. */
    this.base = this.toEditable(manifest);
    this.text = this.base;
    drafts.set(this.key, this);
  }

  /**
   * Returns an object's YAML without the fields that controllers keep changing, so that those cause no conflict.
   * @param {Manifest | null} manifest
   */
  toEditable(manifest) {
    const editable = manifest && removeBookkeeping(manifest, !this.kind.hasStatus);
    return toYaml(editable && this.isSecret ? decodeSecret(editable) : editable);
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
    document.querySelector('main')?.focus();
  }

  /** @param {string} latest */
  mergeWith(latest) {
    [this.text, this.base] = [merge(this.base, this.text, latest), latest];
    this.focus();
  }

  /** @param {boolean} isDryRun */
  pathOfWrite(isDryRun) {
    const query = { dryRun: isDryRun && 'All', fieldValidation: 'Strict', fieldManager: 'quilt-console' };
    return withQuery(resourcePath(this.kind, this.object.namespace, this.object.name), query);
  }

  /**
   * Returns the text with a precondition, so that it can replace only this version of the object.
   * @param {string} version @param {AbortSignal} signal
   */
  async toConditional(version, signal) {
    const { text } = this;
    try {
      return setResourceVersion(text, version);
    } catch (error) {
      if (!(error instanceof UnreadableYaml)) throw error;
      // The server explains a syntax error better. Without a precondition the text may only go into a dry run.
      const options = { method: 'PUT', body: text, contentType: YAML, signal };
      const answer = await request(this.pathOfWrite(true), options).catch(toError);
      throw hasStatus(answer, 400) ? answer : error;
    }
  }

  /**
   * @param {boolean} isDryRun @param {AbortSignal} signal
   * @returns {Promise<{stored: string, warnings: string[]}>}
   */
  async write(isDryRun, signal, retries = 3) {
    const { kind, object } = this;
    const latest = await readManifest(kind, object, signal);
    if (!latest?.metadata.resourceVersion || this.toEditable(latest) !== this.base) {
      throw new Error('The server has a newer version. Your text is kept: close this dialog to merge the two.');
    }

    const body = await this.toConditional(latest.metadata.resourceVersion, signal);
    /** @type {string[]} */
    const warnings = [];
    const onWarning = warnings.push.bind(warnings);

    try {
      const options = { method: 'PUT', body, contentType: YAML, asText: true, onWarning };
      /** @type {Manifest} */
      const answer = parseExactly(await request(this.pathOfWrite(isDryRun), options));
      return { stored: this.toEditable(answer), warnings };
    } catch (error) {
      // Perhaps only the status has changed since the read.
      if (hasStatus(error, 409) && retries > 0) return this.write(isDryRun, signal, retries - 1);
      throw this.renumber(toError(error), body);
    }
  }

  /**
   * Corrects the line number in a syntax error to the editor's, since the sent `body` can have one more line.
   * @param {Error} error @param {string} body
   */
  renumber(error, body) {
    const [sent, shown] = [body, this.text].map(splitLines);
    const same = sent.findIndex((line, index) => line !== shown[index]);
    const correct = (line = '') => String(Number(line) - (Number(line) > same ? sent.length - shown.length : 0));
    error.message = error.message.replace(/(?<=YAML: line )\d+/, correct);
    return error;
  }

  review() {
    const { kind, object } = this;
    const before = this.base;
    openDialog({
      title: `Save ${kind.kind} ${object.name}`,
      wide: true,
      plan: (_, signal) => this.write(true, signal),
      show: ({ stored, warnings }) => html`<p>The server has accepted this in a dry run.</p>
        ${warnings.map((text) => notice('warn', text))}${memo('review', [stored], () => diffView([before, stored]))}`,
      ready: ({ stored }) => stored !== before,
      command: () => kubectl('edit', kind, object),
      confirm: 'Save',
      run: async (_values, _plan, _progress, signal) => {
        await this.write(false, signal);
        drafts.delete(this.key);
        return `Saved ${kind.kind} ${object.name}`;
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
      ${latest && diffView([this.base, latest], undefined, 'Changes on the server')}`;
  }

  /** @param {Manifest | null} [current] The object as it is now, or null if it was deleted. */
  draw(current) {
    const marker = findMarker(this.text);
    const disabled = marker > 0 || current === null || this.text === this.base;
    const both = `Both have changed the same lines. At line ${marker}, keep what you want and remove the markers.`;
    const drawConflict = () => (current === undefined ? nothing : this.drawConflict(this.toEditable(current)));

    return html`${memo('conflict', [this, current, this.base], drawConflict)}
      ${marker > 0 ? html`<div role="alert">${notice('warn', both)}</div>` : nothing}
      ${this.isSecret ? notice('info', SECRET_HELP) : nothing}
      ${yamlEditor(
        this,
        () => this.review(),
        disabled,
        button('Discard', () => this.discard()),
      )}`;
  }
}

/**
 * Draws a text area with line numbers, and the buttons below it.
 * @param {{text: string}} draft @param {() => void} review @param {boolean} disabled Disables the review.
 * @param {import('../../lib/view.js').View} [buttons]
 */
export function yamlEditor(draft, review, disabled, buttons) {
  /** @param {{target: HTMLTextAreaElement}} event */
  const onInput = ({ target }) => {
    draft.text = target.value;
    redraw();
  };
  /** @param {KeyboardEvent} event */
  const onKey = (event) => {
    if (event.key !== 'Enter' || !(event.ctrlKey || event.metaKey) || disabled) return;
    event.preventDefault();
    review();
  };

  const numbers = draft.text.split('\n').map((_, index) => index + 1);
  return html`<div class="editor">
      <pre aria-hidden="true">${numbers.join('\n')}</pre>
      <textarea aria-label="YAML" wrap="off" spellcheck="false" autocapitalize="off" autocomplete="off"
        rows=${numbers.length + 2} .value=${live(draft.text)} @input=${onInput} @keydown=${onKey}></textarea>
    </div>
    <div class="row">
      ${button('Review changes', review, { kind: 'primary', disabled })}${buttons}
      <p class="muted small wide">Nothing is saved before you have seen the difference. Ctrl+Enter shows it.</p>
    </div>`;
}
