// Single sign-on: the authorization code flow of OpenID Connect, with PKCE. A replica redeems the code.

import { base64url, randomText } from './client.js';
import { replaceUrl, withQuery } from './router.js';
import { logIn } from './session.js';

/** @typedef {{issuer: string, state: string, nonce: string, code_verifier: string, page: string}} Attempt */

const STORED_ATTEMPT = 'quilt-sign-on';
const REDIRECT_URI = `${location.origin}/ui/`;

/**
 * Starts the sign-on by navigating to the login page of the issuer.
 * @param {import('./connection.js').Provider} provider
 */
export async function startSignOn({ issuer, authorization_endpoint, client_id, scope }) {
  const [state, nonce, code_verifier] = [randomText(), randomText(), randomText()];
  sessionStorage.setItem(STORED_ATTEMPT, JSON.stringify({ issuer, state, nonce, code_verifier, page: location.hash }));

  const digest = await crypto.subtle.digest('SHA-256', new TextEncoder().encode(code_verifier));
  const challenge = { code_challenge: base64url(new Uint8Array(digest)), code_challenge_method: 'S256' };
  const query = { response_type: 'code', client_id, scope, redirect_uri: REDIRECT_URI, state, nonce, ...challenge };
  location.assign(withQuery(authorization_endpoint, query));
}

/** @param {URLSearchParams} answer The query with which the issuer has sent the user back. */
export async function finishSignOn(answer) {
  const attempt = /** @type {Partial<Attempt>} */ (JSON.parse(sessionStorage.getItem(STORED_ATTEMPT) ?? '{}'));
  const { state, page = '', ...proof } = attempt;
  sessionStorage.removeItem(STORED_ATTEMPT);
  replaceUrl(REDIRECT_URI + page);

  if (answer.get('state') !== state || (answer.has('iss') && answer.get('iss') !== proof.issuer)) {
    throw new Error('This sign-on was not started in this tab. Try again.');
  }

  const code = answer.get('code');
  if (!code) throw new Error(`The sign-on was refused: ${answer.get('error_description') ?? answer.get('error')}`);
  await logIn({ oidc: { ...proof, code, redirect_uri: REDIRECT_URI } });
}
