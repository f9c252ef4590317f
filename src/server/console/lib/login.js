// The login page, and the three ways to log in: a one-time code from `quiltd ui`, a pasted key, or single sign-on.

import { toError } from './client.js';
import { connect, connection } from './connection.js';
import { finishSignOn, startSignOn } from './oidc.js';
import { button, command, errorNotice, loadingState, notice } from './parts.js';
import { replaceUrl } from './router.js';
import { logIn, resumeSession, session } from './session.js';
import { html, nothing, redraw, ref } from './view.js';

/** @type {Error | undefined} */
let failure;
let isBusy = false;
let isEntering = true;

/** @param {() => Promise<void>} step */
async function attempt(step) {
  [isBusy, failure, session.farewell] = [true, undefined, ''];
  redraw();
  await step().catch((/** @type {unknown} */ error) => (failure = toError(error)));
  isBusy = isEntering = false;
  redraw();
}

/** Logs in with a code from the URL, or with the token that this tab has stored. */
export function enter() {
  const code = new URLSearchParams(location.hash.slice(1)).get('code');
  const query = new URLSearchParams(location.search);
  if (code) replaceUrl('#/overview');

  // A link of `quiltd ui` that is pasted into this tab does not load the page by itself.
  addEventListener('hashchange', ({ newURL }) => {
    if (!new URL(newURL).hash.startsWith('#code=')) return;
    history.replaceState(null, '', newURL);
    location.reload();
  });

  return attempt(async () => {
    await connect();
    if (code) return logIn({ code });
    return query.has('state') ? finishSignOn(query) : resumeSession();
  });
}

/** @param {Event & {target: HTMLFormElement}} event */
function submitKey(event) {
  event.preventDefault();
  const key = event.target.querySelector('input')?.value.trim() ?? '';
  void attempt(async () => {
    if (!/^[!-~]+$/.test(key)) throw new Error('This is not a key. A key is one word, such as qa_… or qk_….');
    await logIn({}, key);
  });
}

/**
 * Focuses an element once it is drawn. `autofocus` would work only once in the life of a page.
 * @param {Element} [element]
 */
const focusSoon = (element) => queueMicrotask(() => element instanceof HTMLElement && element.focus());

export function loginPage() {
  document.title = 'Log in · Quilt';
  const providers = connection.info?.oidc ?? [];
  const signOn = providers.map((provider) => {
    const name = providers.length > 1 ? provider.issuer.replace('https://', '') : 'single sign-on';
    return button(`Log in with ${name}`, () => attempt(() => startSignOn(provider)));
  });

  const outage = {
    live: '',
    leaderless: 'There is no leader. An admin key still opens the Overview.',
    searching: 'No replica answers.',
  }[connection.state];

  const form = html`<form class="card" @submit=${submitKey}>
      <h1>Log in</h1>
      ${session.farewell && html`<div role="alert">${notice('info', session.farewell)}</div>`}
      ${outage ? notice('warn', outage) : nothing}
      <div class="field">
        <label for="key">Key</label>
        <input id="key" type="password" required ${ref(focusSoon)} autocomplete="off" aria-describedby="key-hint">
        <p id="key-hint" class="muted small">An admin key, an API key or a token. It is not stored.</p>
      </div>
      ${failure && errorNotice(failure)}
      <button class="button primary" ?disabled=${isBusy} aria-busy=${isBusy}>Log in</button>
      ${signOn}
    </form>
    <div><p class="caption">Or open the console from a shell, already logged in</p>${command('quiltd ui')}</div>`;
  return html`<main class="login stack">
    <p class="brand"><img src="/ui/logo.svg" alt="">Quilt</p>
    ${isEntering ? loadingState() : form}
  </main>`;
}
