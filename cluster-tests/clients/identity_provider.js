// An OpenID Connect provider with the users of a company. Its arguments are the files with its certificate and private
// key, and a file to which it writes its URL. It ends with its standard input.

import { generateKeyPairSync } from 'node:crypto';
import { readFileSync, renameSync, writeFileSync } from 'node:fs';
import https from 'node:https';
import Provider from 'oidc-provider';

const GROUPS = { ada: ['developers'], bob: [], eve: ['developers'] };

const [certificate, key, place] = process.argv.slice(2);
const signingKey = (type, options) => generateKeyPairSync(type, options).privateKey.export({ format: 'jwk' });
const client = (id, algorithm) => ({
  client_id: id,
  application_type: 'native',
  redirect_uris: ['http://127.0.0.1/callback'],
  token_endpoint_auth_method: 'none',
  id_token_signed_response_alg: algorithm,
});

process.stdin.on('end', () => process.exit()).resume();

const server = https.createServer({ cert: readFileSync(certificate), key: readFileSync(key) });
server.listen(0, '127.0.0.1', () => {
  const issuer = `https://127.0.0.1:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [client('kubernetes', 'RS256'), client('kubernetes-ec', 'ES256'), client('other', 'PS256')],
    claims: { openid: ['sub'], groups: ['groups'] },
    conformIdTokenClaims: false,
    cookies: { keys: ['of this test'] },
    enabledJWA: { idTokenSigningAlgValues: ['RS256', 'PS256', 'ES256'] },
    findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, groups: GROUPS[id] }) }),
    jwks: { keys: [signingKey('rsa', { modulusLength: 2048 }), signingKey('ec', { namedCurve: 'P-256' })] },
  });
  server.on('request', provider.callback());
  writeFileSync(`${place}.new`, issuer);
  renameSync(`${place}.new`, place);
});
