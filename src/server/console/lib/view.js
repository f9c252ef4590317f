// Draws the console with lit-html. The whole console is one function of the URL and of resources. A resource, such as a
// watch or a timer, is created by `use` and lives for as long as each draw asks for it.

import { Directive, directive } from '../vendor/lit-html/directive.js';
import { noChange, render } from '../vendor/lit-html/lit-html.js';

export { keyed } from '../vendor/lit-html/directives/keyed.js';
export { live } from '../vendor/lit-html/directives/live.js';
export { createRef, ref } from '../vendor/lit-html/directives/ref.js';
export { repeat } from '../vendor/lit-html/directives/repeat.js';
export { html, nothing, svg } from '../vendor/lit-html/lit-html.js';

/** @typedef {object | string | number | symbol | null | undefined} View Templates, or text, which is never markup. */

/** @type {Map<string, {value: unknown, owner: AbortController, usedIn: number}>} */
const resources = new Map();
/** @type {() => View} */
let root = () => undefined;
let draws = 0;
let isScheduled = false;

/** Draws `view` now, on request, and each second so that ages stay current. @param {() => View} view */
export function mount(view) {
  root = view;
  drawNow();
  setInterval(redraw, 1000);
}

/** Draws everything again before the next frame. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(drawNow);
}

export function drawNow() {
  isScheduled = false;
  draws += 1;
  render(root(), document.body);

  for (const [key, resource] of resources) {
    if (resource.usedIn === draws) continue;
    resources.delete(key);
    resource.owner.abort();
  }
}

/**
 * Returns the resource with this key, which `start` creates. Its signal aborts after the first draw that does not ask
 * for it.
 * @template T @param {string} key @param {(signal: AbortSignal) => T} start @returns {T}
 */
export function use(key, start) {
  let resource = resources.get(key);
  if (!resource) {
    const owner = new AbortController();
    resource = { value: start(owner.signal), owner, usedIn: draws };
    resources.set(key, resource);
  }

  resource.usedIn = draws;
  return /** @type {T} */ (resource.value);
}

/**
 * Returns the cached result of `compute`, which runs again when one of `inputs` has changed.
 * @template T @param {string} key @param {unknown[]} inputs @param {() => T} compute @returns {T}
 */
export function memo(key, inputs, compute) {
  const last = use(`memo ${key}`, () => ({ inputs, value: compute() }));
  if (inputs.length !== last.inputs.length || inputs.some((input, index) => input !== last.inputs[index])) {
    Object.assign(last, { inputs, value: compute() });
  }
  return last.value;
}

class Style extends Directive {
  /** @param {Record<string, string>} _properties */
  render(_properties) {
    return noChange;
  }

  /** @override @param {import('../vendor/lit-html/directive.js').ElementPart} part @param {[object]} values */
  update(part, [properties]) {
    const element = /** @type {HTMLElement} */ (part.element);
    for (const [name, value] of Object.entries(properties)) element.style.setProperty(name, String(value));
    return noChange;
  }
}

/** Sets CSS properties, as in `<i ${style({ width })}>`. The Content Security Policy forbids the attribute `style`. */
export const style = directive(Style);
