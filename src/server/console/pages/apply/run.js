// One pass over the documents of a manifest with server-side apply, as a dry run or for real.

import { readManifest } from '../../lib/changes.js';
import { patiently, randomText, request, sleep, toError, withQuery } from '../../lib/client.js';
import { isAllowed, resourcePath } from '../../lib/data.js';
import { maskSecret, removeBookkeeping } from '../../lib/fields.js';
import { loadKinds, qualify, typeFields } from '../../lib/kinds.js';
import { renumber } from '../../lib/manifest.js';
import { parseExactly, toYaml } from '../../lib/yaml.js';

/**
 * @import { Kind } from '../../lib/kinds.js'
 * @import { Named } from '../../lib/kubernetes.js'
 * @import { Document } from '../../lib/manifest.js'
 * @import { Manifest } from '../../lib/yaml.js'
 * @typedef {object} Outcome
 * @property {'created' | 'changed' | 'unchanged' | 'written' | 'deferred' | 'refused'} state It is `written` if the
 *   user may not read what was there before.
 * @property {string[]} notes
 * @property {Kind} [kind]
 * @property {Named} [named]
 * @property {[texts: string[], shown: string[]]} [difference]
 * @typedef {Outcome & {document: Document}} Result
 */

export const FIELD_MANAGER = 'quilt-console';
const DISCOVERY_PAUSE_MS = 500;
const DISCOVERY_ATTEMPTS = 20;

/** Whether other documents can depend on this one, so that it has to be applied first. @param {Document} document */
const comesFirst = ({ kind, defines }) => kind === 'Namespace' || Boolean(defines);

export class Run {
  #command = { id: randomText(), name: 'console apply' };
  /** @type {Kind[]} */
  #kinds = [];
  /** @type {Set<string | undefined>} */
  #newNamespaces = new Set();
  /** The kinds that this manifest defines, as `GROUP/KIND`. @type {Set<string | undefined>} */
  #newKinds = new Set();

  /** @param {{namespace: string, force: boolean, isDry: boolean, signal: AbortSignal}} options */
  constructor(options) {
    this.options = options;
  }

  /**
   * Applies all documents, and returns their results. A refused document does not stop the run.
   * @param {Document[]} documents @param {(done: number) => void} [report]
   */
  async applyAll(documents, report) {
    const { signal } = this.options;
    this.#kinds = await loadKinds(signal);

    /** @type {Result[]} */
    const results = [];
    for (const document of documents.toSorted((a, b) => Number(comesFirst(b)) - Number(comesFirst(a)))) {
      report?.(results.length);
      try {
        const outcome = await patiently(() => this.#apply(document), signal);
        if (outcome.state === 'created' && document.kind === 'Namespace') this.#newNamespaces.add(document.name);
        if (outcome.state !== 'unchanged' && document.defines) this.#newKinds.add(document.defines);
        results.push({ ...outcome, document });
      } catch (thrown) {
        signal.throwIfAborted();
        const { message, hint } = /** @type {Error & {hint?: string}} */ (toError(thrown));
        results.push({
          document,
          state: 'refused',
          notes: [document.fault ?? renumber(message, document.line), hint ?? ''],
        });
      }
    }

    return results;
  }

  /**
   * Finds the kind of a document. Returns undefined in a dry run if the kind's definition is in the same manifest.
   * @param {Document} document
   */
  async #findKind({ apiVersion, kind }) {
    const { isDry, signal } = this.options;
    const key = `${apiVersion.split('/')[0]}/${kind}`;
    for (let attempt = 0; attempt < DISCOVERY_ATTEMPTS; attempt += 1) {
      const found = this.#kinds.find((known) => known.kind === kind && typeFields(known).apiVersion === apiVersion);
      if (found) return found;
      if (!this.#newKinds.has(key)) break;
      if (isDry) return undefined;
      await sleep(attempt && DISCOVERY_PAUSE_MS, signal);
      this.#kinds = await loadKinds(signal);
    }

    this.#newKinds.delete(key);
    const others = this.#kinds.filter((known) => known.kind === kind).map((known) => typeFields(known).apiVersion);
    throw new Error(
      `This cluster serves no ${kind} in ${apiVersion}${others.length > 0 ? `, only in ${others.join(', ')}` : ''}.`,
    );
  }

  /** @param {Document} document @returns {Promise<Outcome>} */
  async #apply(document) {
    if (document.fault) throw new Error(document.fault);
    const { isDry, force, signal } = this.options;
    const kind = await this.#findKind(document);
    if (!kind) return { state: 'deferred', notes: ['The server can check it only when its kind is defined.'] };

    const { name, text: body } = document;
    const namespace = kind.namespaced ? document.namespace || this.options.namespace : undefined;
    const named = { name, namespace };
    if (isDry && this.#newNamespaces.has(namespace)) {
      return { state: 'deferred', named, notes: ['The server can check it only when its namespace exists.'] };
    }

    const may = async (/** @type {string} */ verb) =>
      (await isAllowed(verb, kind, namespace)) || isAllowed(verb, kind, namespace, name);
    const isReadable = name && (await may('get'));
    const before = isReadable ? await readManifest(kind, named, signal) : undefined;

    // An apply needs a name, and the right to patch even for a new object.
    const isApply = Boolean(name) && (await may('patch'));
    if (!isApply && (before || !(await may('create')))) {
      throw new Error(
        `You may not ${before ? 'patch' : 'create'} ${kind.resource}${namespace ? ` in ${namespace}` : ''}.`,
      );
    }

    const query = {
      dryRun: isDry && 'All',
      fieldValidation: 'Strict',
      fieldManager: FIELD_MANAGER,
      force: isApply && force,
    };
    const path = withQuery(resourcePath(kind, namespace, isApply ? name : ''), query);
    const [method, contentType] = isApply ? ['PATCH', 'application/apply-patch+yaml'] : ['POST', 'application/yaml'];
    /** @type {string[]} */
    const notes = [];
    const options = {
      method,
      contentType,
      body,
      asText: true,
      command: this.#command,
      once: !isApply && !isDry,
      onWarning: notes.push.bind(notes),
    };

    signal.throwIfAborted();
    /** @type {Manifest & {metadata: Named}} */
    const after = parseExactly(await request(path, options));

    const outcome = { kind, named: after.metadata, notes };
    if (!before) return { ...outcome, state: isReadable || !isApply ? 'created' : 'written' };

    const versions = [before, after].map((version) => removeBookkeeping(version, !kind.hasStatus));
    const texts = versions.map(toYaml);
    if (texts[0] === texts[1]) return { ...outcome, state: 'unchanged' };
    const shown = qualify(kind) === 'secrets' ? versions.map(maskSecret).map(toYaml) : texts;
    return { ...outcome, state: 'changed', difference: [texts, shown] };
  }
}
