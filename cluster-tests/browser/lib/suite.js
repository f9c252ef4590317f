// Sets up each file of browser tests with its own control plane, and a Chromium that trusts that control plane's CA.

import assert from 'node:assert/strict';
import { execFileSync, spawnSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test as nodeTest } from 'node:test';
import { chromium } from 'playwright-core';
import { ControlPlane } from './control-plane.js';
import { Tab } from './tab.js';
import { TIMEOUT_MS } from './wait.js';

export const REPOSITORY = join(import.meta.dirname, '../../..');
const PROGRAMS = process.env.QUILTD_BROWSER ?? assert.fail('set QUILTD_BROWSER to what `cargo xtask browser` prints');

const directory = mkdtempSync(join(tmpdir(), 'quiltd-test-'));
export const plane = new ControlPlane(directory);

/** @type {import('playwright-core').Browser} */
let browser;
/** The tabs of the running test. @type {Tab[]} */
const tabs = [];
let keepsDirectory = true;

/**
 * @param {string[]} flags The flags of `quiltd dev`.
 * @param {() => Promise<unknown>} [fill] Creates what all cases need.
 */
export function setUp(flags, fill) {
  before(async () => {
    await plane.start(flags);
    browser = await launchBrowser();
    await plane.waitForConsole();
    await fill?.();
    keepsDirectory = false;
  });

  after(async () => {
    await Promise.all([browser?.close(), plane.stop()]);
    const panics = spawnSync('grep', ['-ra', '-A1', '--include=*.log', ' panicked at ', directory]);
    assert.equal(panics.stdout.toString(), '', 'a process has panicked');
    if (keepsDirectory) console.error(`logs and screenshots are kept in ${directory}`);
    else rmSync(directory, { recursive: true, force: true, maxRetries: 10 });
  });
}

function launchBrowser() {
  const database = join(directory, '.pki/nssdb');
  mkdirSync(database, { recursive: true });
  execFileSync(join(PROGRAMS, 'certutil'), ['-d', `sql:${database}`, '-A', '-t', 'C,,', '-n', 'ca', '-i', plane.ca]);

  const args = ['--disable-gpu', '--disable-software-rasterizer', '--font-render-hinting=none'];
  return chromium.launch({ executablePath: join(PROGRAMS, 'chromium'), args, env: { HOME: directory } });
}

/**
 * Defines a test. It also fails if one of its tabs has logged an error or has a cookie.
 * @param {string} name @param {() => Promise<void>} body
 */
export function test(name, body) {
  nodeTest(name, async (context) => {
    try {
      await body();
      for (const { page, errors } of tabs) {
        assert.deepEqual(await page.context().cookies(), []);
        assert.deepEqual(errors, []);
      }
    } catch (error) {
      keepsDirectory = true;
      for (const [index, { page, errors }] of tabs.entries()) {
        const path = join(directory, `${name.replace(/\W+/g, '-')}-${index}.png`);
        await page.screenshot({ path }).catch(String);
        const text = await page.locator('body').innerText().catch(String);
        context.diagnostic([page.url(), text.replace(/\s+/g, ' ').slice(-1500), ...new Set(errors)].join('\n'));
      }
      throw error;
    } finally {
      for (const { page } of tabs.splice(0)) await page.close();
      await plane.recover();
    }
  });
}

/** Opens a tab that shares no storage or connections with other tabs. */
export async function openTab(url = `${plane.replicas[0].api}/ui/`) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, reducedMotion: 'reduce' });
  page.setDefaultTimeout(TIMEOUT_MS);
  const tab = new Tab(page);
  tabs.push(tab);

  if (process.env.CONSOLE_FROM_TREE) {
    await page.route('**/ui/**/*.{js,mjs,css}', (route) => {
      const file = new URL(route.request().url()).pathname.replace('/ui/', '');
      return route.fulfill({ path: join(REPOSITORY, 'src/server/console', file) });
    });
  }

  await page.goto(url);
  return tab;
}

/** Follows a link into the console, and logs in. @param {string} route */
export async function openConsole(route, key = plane.adminKey, replica = 1) {
  const tab = await openTab(`${plane.replicas[replica - 1].api}/ui/#/${route}`);
  await tab.submitKey(key);
  await tab.findReplica();
  await tab.settle();
  return tab;
}
