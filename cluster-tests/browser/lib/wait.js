// Waits for a condition by polling. No test depends on speed, so the time limit is generous.

import { setTimeout as sleep } from 'node:timers/promises';

export const TIMEOUT_MS = 1000 * Number(process.env.BROWSER_TIMEOUT_SECONDS ?? 90);

/**
 * Calls `check` until it neither throws nor returns a falsy value.
 * @template T @param {string} what @param {() => Promise<T> | T} check @returns {Promise<NonNullable<T>>}
 */
export async function until(what, check) {
  const end = Date.now() + TIMEOUT_MS;
  let cause;
  while (Date.now() < end) {
    try {
      const value = await check();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
    await sleep(100);
  }

  throw new Error(`timed out waiting for ${what}`, { cause });
}
