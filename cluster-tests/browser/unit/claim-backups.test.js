// Tests how the console judges the backups of a volume claim.

import assert from 'node:assert/strict';
import test from 'node:test';
import { judgeBackups, readVolumeStatus } from '../../../src/server/console/lib/claim-backups.js';

const NOW = 1_000_000;

test('a backup is overdue after two periods and 30 s', () => {
  for (const [every, limit] of Object.entries({ '10s': 50, '1h30m': 10_830, '0.5h': 3630, daily: 630, '1s': 630 })) {
    const tones = [limit, limit + 1].map((age) => judgeBackups(every, { backed_up_at: NOW - age }, NOW).tone);
    assert.deepEqual(tones, ['ok', 'bad'], every);
  }
});

test('failures and damage are named', () => {
  const failed = { is_failed: true, message: 'why' };
  /** @type {[string, Parameters<typeof judgeBackups>[1], string][]} */
  const cases = [
    ['1h', {}, 'No good backup yet'],
    ['1h', { backed_up_at: NOW, backup: failed }, 'Last backup failed'],
    ['1h', { backed_up_at: NOW, maintenance: failed }, 'Verification failed'],
    ['off', { maintenance: failed }, 'Not scheduled'],
    ['off', { is_damaged: true }, 'Damaged'],
  ];
  for (const [every, status, text] of cases) assert.equal(judgeBackups(every, status, NOW).text, text);
});

test('a status that cannot be read has no backup', () => {
  for (const text of ['{', 'null', '{"backed_up_at": "soon"}']) {
    const volume = /** @type {any} */ ({ metadata: { annotations: { 'volumes.quilt.sh/status': text } } });
    assert.equal(readVolumeStatus(volume).backed_up_at, undefined, text);
  }
});
