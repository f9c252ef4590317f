// Tests how the console parses quantities, and adds up a Pod's requests.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import test from 'node:test';
import { parseQuantity, sumRequests, sumUsage } from '../../../src/server/console/lib/quantity.js';

/** @import { PodSpec } from '../../../src/server/console/lib/kubernetes.js' */

test('every number goes with every suffix', () => {
  const decimal = {
    n: 1e-9,
    u: 1e-6,
    m: 1e-3,
    '': 1,
    k: 1e3,
    M: 1e6,
    G: 1e9,
    T: 1e12,
    P: 1e15,
    E: 1e18,
    E3: 1e3,
    'e-2': 0.01,
  };
  const binary = { Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60 };

  for (const [suffix, factor] of Object.entries({ ...decimal, ...binary })) {
    for (const digits of ['0', '250', '1.5', '.5', '2.', '+3', '-4']) {
      assert.equal(parseQuantity(digits + suffix).toPrecision(12), (Number(digits) * factor).toPrecision(12));
    }
  }

  for (const text of [undefined, '', 'Mi', '1K', '1 Gi', '1.2.3']) assert.equal(parseQuantity(text), 0, text);
});

test('a Pod requests what the server reserves for it', () => {
  /** @type {{name: string, spec: PodSpec, resource: string, expected: string}[]} */
  const cases = JSON.parse(readFileSync(new URL('requests.json', import.meta.url), 'utf8'));
  const metadata = { name: '', uid: '', resourceVersion: '', creationTimestamp: '' };

  assert(cases.length > 0);
  for (const { name, spec, resource, expected } of cases) {
    assert.equal(sumRequests({ metadata, spec }, resource), parseQuantity(expected), name);
  }
});

test('usage is the sum of what was measured', () => {
  const usage = { cpu: '250000000n' };
  assert.equal(
    sumUsage([{ usage }, undefined, { containers: ['a', 'b'].map((name) => ({ name, usage })) }], 'cpu'),
    0.75,
  );
  assert.equal(sumUsage([undefined, { containers: [] }], 'cpu'), undefined);
});
