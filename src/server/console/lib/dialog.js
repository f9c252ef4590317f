// The dialog with which a user carries out an action. It has input fields, a preview of the effect (the plan), the
// equivalent shell command, and a button to confirm.

import { hasStatus, sleep, toError } from './client.js';
import { reloadAll } from './data.js';
import { DURATION_PATTERN } from './format.js';
import { clearToasts, command, errorNotice, loadingState, toast, toastList } from './parts.js';
import { drawNow, html, keyed, nothing } from './view.js';

export { toast };

/** @import { View } from './view.js' */
/** @typedef {Record<string, string>} Values The inputs by the name of their field. A checkbox is `on` or empty. */
/**
 * @typedef {{name: string, label: string, type?: 'text' | 'number' | 'checkbox', options?: string[][], value?: string,
 *   hint?: string, placeholder?: string, required?: boolean, pattern?: string}} Field An option is `[value, label]`.
 */
/**
 * @template P
 * @typedef {object} Action
 * @property {string} title
 * @property {View} [intro]
 * @property {Field[]} [fields]
 * @property {(values: Values, signal: AbortSignal) => Promise<P>} [plan] Called again when the fields change.
 * @property {(plan: P, values: Values) => View} [show]
 * @property {(plan: P) => boolean} [ready] Whether the plan can be confirmed.
 * @property {(values: Values) => string} command Returns the equivalent shell command.
 * @property {string} confirm
 * @property {boolean} [danger]
 * @property {(plan: P) => string | undefined} [warn] Replaces `confirm`, in red, if the plan is dangerous.
 * @property {boolean} [wide]
 * @property {(values: Values, plan: P, progress: (view: View) => void, signal: AbortSignal) => Promise<View>} run
 *   A template stays in the dialog as the result. A string closes it, and is shown for a moment.
 */

const TYPING_PAUSE_MS = 300;

/** @type {{draw(): View, close(): void} | undefined} */
let current;

/** Draws the open dialog and the toasts. A modal dialog covers everything else, so it shows the toasts itself. */
export const dialogRegion = () => html`${keyed(current, current?.draw())}${toastList(!current)}`;

export const closeDialog = () => current?.close();

/** @template P @param {Action<P>} action */
export function openDialog(action) {
  closeDialog();
  clearToasts();

  const dialog = new Dialog(action);
  current = dialog;
  drawNow();
  document.querySelector('dialog')?.showModal();
  void dialog.makePlan(0);
}

/** @template P */
class Dialog {
  /** @type {'incomplete' | 'planning' | 'planned' | 'running' | 'done'} */
  phase = 'incomplete';
  /** @type {P | undefined} */
  plan;
  /** @type {Error | undefined} */
  error;
  /** The progress, and then the result. @type {View} */
  output;
  work = new AbortController();

  /** @param {Action<P>} action */
  constructor(action) {
    this.action = action;
    const { fields = [] } = action;
    /** @type {Values} */
    this.values = Object.fromEntries(
      fields.map(({ name, value, options }) => [name, value ?? options?.[0]?.[0] ?? '']),
    );
  }

  /** @param {Partial<Dialog<P>>} change */
  update(change) {
    Object.assign(this, change);
    drawNow();
  }

  close() {
    this.work.abort();
    if (current !== this) return;

    current = undefined;
    document.querySelector('dialog')?.close();
    drawNow();
    if (document.activeElement === document.body) document.querySelector('main')?.focus({ preventScroll: true });
  }

  /** @param {number} delayMs @param {Error} [error] The conflict that has outdated the last plan. */
  async makePlan(delayMs, error) {
    this.work.abort();
    this.work = new AbortController();
    const { signal } = this.work;
    if (!this.action.plan) return this.update({ phase: 'planned', error });

    const isValid = document.querySelector('dialog form:valid') !== null;
    this.update({ phase: isValid ? 'planning' : 'incomplete', error });
    await sleep(delayMs, signal);
    if (!isValid || signal.aborted) return;

    try {
      const plan = await this.action.plan(this.values, signal);
      if (!signal.aborted) this.update({ phase: 'planned', plan });
    } catch (error) {
      if (!signal.aborted) this.update({ phase: 'incomplete', error: toError(error) });
    }
  }

  /** @param {Event & {target: HTMLInputElement}} event */
  onInput = ({ target }) => {
    const value = target.type === 'checkbox' && !target.checked ? '' : target.value.trim();
    this.values = { ...this.values, [target.name]: value };
    void this.makePlan(TYPING_PAUSE_MS);
  };

  /** @param {Event} event */
  onSubmit = async (event) => {
    event.preventDefault();
    const { signal } = this.work;
    this.update({ phase: 'running', error: undefined });

    try {
      const plan = /** @type {P} */ (this.plan);
      const output = await this.action.run(this.values, plan, (output) => this.update({ output }), signal);
      if (typeof output === 'string') toast(output);
      if (typeof output === 'object') this.update({ phase: 'done', output });
      else this.close();
    } catch (error) {
      this.update({ phase: 'planned', error: toError(error), output: undefined });
      if (signal.aborted && error !== signal.reason) toast(toError(error).message, 'bad');
    }

    // Restore the focus, which was lost when its button was disabled during the action.
    if (!signal.aborted) document.querySelector('dialog footer')?.querySelector('button')?.focus();
    if (!signal.aborted && hasStatus(this.error, 409)) void this.makePlan(0, this.error);
    reloadAll();
  };

  drawPlan() {
    if (this.phase === 'incomplete') return nothing;
    if (this.phase === 'planning') return loadingState();
    return this.action.show?.(/** @type {P} */ (this.plan), this.values);
  }

  draw() {
    const { action, phase } = this;
    const isReady = phase === 'planned' && (action.ready?.(/** @type {P} */ (this.plan)) ?? true);
    const warning = this.plan && action.warn?.(this.plan);

    const question = html`${action.intro ? html`<div class="stack">${action.intro}</div>` : nothing}
      <fieldset class="stack" ?hidden=${!action.fields?.length} ?disabled=${phase === 'running'} @input=${this.onInput}>
        ${action.fields?.map(drawField)}
      </fieldset>
      ${this.output ?? this.drawPlan()}
      <div><p class="caption">As a command</p>${command(action.command(this.values))}</div>`;

    return html`<dialog class=${action.wide ? 'large' : ''} aria-labelledby="dialog-title" @close=${() => this.close()}>
      <form @submit=${this.onSubmit}>
        <h2 id="dialog-title">${action.title}</h2>
        <div class="stack dialog-body">${phase === 'done' ? this.output : question}</div>
        ${this.error && errorNotice(this.error)}
        <footer class="row">
          <button type="button" class="button" ?autofocus=${!action.fields?.length} @click=${() => this.close()}>
            ${phase === 'running' || phase === 'done' ? 'Close' : 'Cancel'}
          </button>
          <button class="button ${action.danger || warning ? 'danger' : 'primary'}" ?hidden=${phase === 'done'}
            ?disabled=${!isReady} aria-busy=${phase === 'running'}>${warning || action.confirm}</button>
        </footer>
      </form>
      ${toastList()}
    </dialog>`;
  }
}

/**
 * Returns the field `ttl` for a time to live, whose value `parseDuration` reads.
 * @param {string} label @returns {Field}
 */
export function ttlField(label, value = '') {
  return { name: 'ttl', label, value, pattern: DURATION_PATTERN, hint: 'Such as 30m or 48h. Empty means never.' };
}

/** @param {Field} field */
function drawField({ name, label, type = 'text', options, value, hint, placeholder, required, pattern }) {
  const [id, hintId] = [`field-${name}`, hint ? `hint-${name}` : nothing];
  const isBox = type === 'checkbox';
  const control = options
    ? html`<select id=${id} name=${name} aria-describedby=${hintId} ?required=${required}>
        ${options.map(([key, text]) => html`<option value=${key} ?selected=${key === value}>${text}</option>`)}
      </select>`
    : html`<input id=${id} name=${name} type=${type} value=${isBox ? 'on' : value} ?checked=${isBox && value}
        placeholder=${placeholder ?? nothing} pattern=${pattern ?? nothing} min=${type === 'number' ? 0 : nothing}
        ?required=${required} aria-describedby=${hintId} autocomplete="off" autocapitalize="off" spellcheck="false">`;
  return html`<div class="field ${isBox ? 'checkbox' : ''}">
    <label for=${id}>${label}</label>${control}${hint && html`<p id=${hintId} class="muted small">${hint}</p>`}
  </div>`;
}
