// An OpenID Connect provider for the tests. It knows one user and one public client, and requires PKCE.

import { createHash, generateKeyPairSync, randomUUID, sign } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:https';
import { text } from 'node:stream/consumers';

export const CLIENT = 'console';

/** Starts the provider, and returns the URL of the issuer. @param {import('node:https').ServerOptions} tls */
export async function startProvider(tls) {
  const server = createServer(tls).listen(0, '127.0.0.1').unref();
  server.on('secureConnection', (socket) => socket.unref());
  await once(server, 'listening');
  const issuer = `https://127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (server.address()).port}`;

  const { publicKey, privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
  /** The authorization request of each unused code. @type {Map<string, Record<string, string>>} */
  const codes = new Map();

  /** @param {string} nonce */
  function signToken(nonce) {
    const iat = Math.floor(Date.now() / 1000);
    const claims = { iss: issuer, aud: CLIENT, sub: 'on-call', nonce, iat, exp: iat + 300 };
    const parts = [{ alg: 'RS256', kid: '1' }, claims];
    const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
    return `${signed}.${sign('sha256', Buffer.from(signed), privateKey).toString('base64url')}`;
  }

  /**
   * The handlers by path. Each returns an HTML page, a JSON value, or undefined to refuse the request.
   * @type {Record<string, (query: Record<string, string>) => unknown>}
   */
  const routes = {
    '/.well-known/openid-configuration': () => ({
      issuer,
      authorization_endpoint: `${issuer}/authorize`,
      token_endpoint: `${issuer}/token`,
      jwks_uri: `${issuer}/keys`,
    }),
    '/keys': () => ({ keys: [{ ...publicKey.export({ format: 'jwk' }), kid: '1', alg: 'RS256', use: 'sig' }] }),
    '/authorize': (query) => {
      const isValid = query.client_id === CLIENT && query.response_type === 'code' && /\bopenid\b/.test(query.scope);
      if (!isValid || query.code_challenge_method !== 'S256') return undefined;

      const code = randomUUID();
      codes.set(code, query);
      const back = `${query.redirect_uri}?state=${query.state}`;
      return `<a href="${back}&code=${code}">Allow</a> <a href="${back}&error=access_denied">Deny</a>`;
    },
    '/token': ({ code, code_verifier = '', redirect_uri }) => {
      const asked = codes.get(code);
      codes.delete(code);
      const challenge = createHash('sha256').update(code_verifier).digest('base64url');
      if (asked?.code_challenge !== challenge || asked.redirect_uri !== redirect_uri) return undefined;
      return { token_type: 'Bearer', access_token: randomUUID(), id_token: signToken(asked.nonce) };
    },
  };

  server.on('request', async (request, response) => {
    const { pathname, search } = new URL(request.url ?? '', issuer);
    const answer = routes[pathname]?.(Object.fromEntries(new URLSearchParams(search || (await text(request)))));
    const isPage = typeof answer === 'string';
    response.writeHead(answer ? 200 : 400, { 'content-type': isPage ? 'text/html' : 'application/json' });
    response.end(isPage ? answer : JSON.stringify(answer ?? { error: 'invalid_request' }));
  });

  return issuer;
}
