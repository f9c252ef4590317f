// Logs a user in with the code flow, as a browser and kubectl's login plugins do, and prints the ID token. Its arguments are
// the URL of the provider, the client and the user. With a nonce after them, it prints what the console sends instead.

import { createHash, randomBytes } from 'node:crypto';

const [issuer, client, user, nonce] = process.argv.slice(2);
const cookies = new Map();

async function send(url, form) {
  const headers = { cookie: [...cookies].map((cookie) => cookie.join('=')).join('; ') };
  const body = form && new URLSearchParams(form);
  const response = await fetch(url, { method: form ? 'POST' : 'GET', headers, body, redirect: 'manual' });
  for (const cookie of response.headers.getSetCookie()) {
    const [, name, value] = cookie.match(/^([^=]+)=([^;]*)/);
    cookies.set(name, value);
  }
  return response;
}

const document = await (await send(`${issuer}/.well-known/openid-configuration`)).json();
const verifier = randomBytes(32).toString('base64url');
const redirect = 'http://127.0.0.1/callback';
const parameters = new URLSearchParams({
  client_id: client,
  response_type: 'code',
  scope: 'openid groups',
  redirect_uri: redirect,
  code_challenge: createHash('sha256').update(verifier).digest('base64url'),
  code_challenge_method: 'S256',
  ...(nonce && { nonce }),
});
let url = `${document.authorization_endpoint}?${parameters}`;
while (!url.startsWith(redirect)) {
  let response = await send(url);
  if (response.status === 200) {
    // The page asks for the password or for consent.
    const prompt = (await response.text()).match(/name="prompt" value="(\w+)"/)[1];
    response = await send(url, { prompt, login: user, password: 'any' });
  }
  url = new URL(response.headers.get('location'), issuer).href;
}
const grant = { code: new URL(url).searchParams.get('code'), code_verifier: verifier, redirect_uri: redirect };
if (nonce) {
  process.stdout.write(JSON.stringify({ issuer, nonce, ...grant }));
} else {
  const exchange = { grant_type: 'authorization_code', client_id: client, ...grant };
  const answer = await (await send(document.token_endpoint, exchange)).json();
  if (!answer.id_token) throw new Error(`no ID token: ${JSON.stringify(answer)} ${url}`);
  process.stdout.write(answer.id_token);
}
