// A browser tab with the console. It finds elements by role and name, as a screen reader does, and records every error.

import assert from 'node:assert/strict';
import axe from 'axe-core';
import { until } from './wait.js';

/** @import { Locator, Page } from 'playwright-core' */
/** @typedef {string | RegExp} Name */

/** The messages that Chromium itself logs about a request. A test can declare only these as expected. */
const NETWORK_MESSAGE = /^(Failed to load resource|WebSocket connection to|Access to fetch at)/;

/** The messages that Chromium logs when a replica dies, and while there is no leader. */
export const OUTAGE = [
  /net::ERR_(CONNECTION_(REFUSED|RESET|CLOSED|ABORTED)|SOCKET_NOT_CONNECTED|EMPTY_RESPONSE)/,
  /net::ERR_(INCOMPLETE_CHUNKED_ENCODING|HTTP2_PROTOCOL_ERROR)/,
  /Connection closed before receiving a handshake response/,
  /(status of|response code:) 50[234]/,
];

/** The messages that Chromium logs when a credential is refused. */
export const UNAUTHORIZED = /status of 401|HTTP Authentication failed/;

export class Tab {
  /** @type {string[]} */
  errors = [];
  /** @type {RegExp[]} */
  #expected = [];

  /** @param {Page} page */
  constructor(page) {
    this.page = page;
    this.main = page.getByRole('main');
    this.dialog = page.getByRole('dialog');
    this.connection = this.find('status', 'Connection');

    page.on('pageerror', (error) => this.errors.push(`uncaught: ${error.stack}`));
    page.on('crash', () => this.errors.push('the tab has crashed'));
    // Violations of the Content Security Policy are logged to the console too.
    page.on('console', (message) => {
      const text = `${message.text()} ${message.location().url}`;
      const isExpected = NETWORK_MESSAGE.test(text) && this.#expected.some((pattern) => pattern.test(text));
      if (message.type() === 'error' && !isExpected) this.errors.push(text);
    });
  }

  /** From now on, allows network messages about a fault that the case causes. @param {...RegExp} patterns */
  expectFailures(...patterns) {
    this.#expected.push(...patterns);
  }

  /** @param {Parameters<Page['getByRole']>[0]} role @param {Name} name @param {Page | Locator} within */
  find(role, name, within = this.page) {
    return within.getByRole(role, { name, exact: true });
  }

  /** @param {string} label */
  field(label) {
    return this.page.getByLabel(label, { exact: true }).and(this.page.locator('input, select, textarea')).last();
  }

  /** @param {string} table @param {Name} text */
  row(table, text) {
    return this.find('table', table).locator('tbody tr').filter({ hasText: text });
  }

  /** Waits until a part of the page has this text. @param {Name} text */
  see(text, within = this.main) {
    return within.filter({ hasText: text, visible: true }).first().waitFor();
  }

  /** @param {Name} name The name of the button to click. */
  press(name) {
    return this.find('button', name).click();
  }

  /** Confirms the open dialog, and returns the command that it showed. @param {string} verb */
  async confirm(verb) {
    const command = await this.readCommand();
    await this.find('button', verb, this.dialog).click();
    return command;
  }

  async readCommand() {
    const command = await this.dialog.locator('.command code').last().innerText();
    assert.match(command, /^(quiltd|kubectl) /);
    return command;
  }

  async closeDialog() {
    await this.page.keyboard.press('Escape');
    await this.dialog.waitFor({ state: 'detached' });
  }

  /** @param {string} key */
  async submitKey(key) {
    await this.field('Key').fill(key);
    await this.press('Log in');
  }

  /** @param {string} route Such as `nodes?cluster=default`. */
  async go(route) {
    await this.page.goto(new URL(`#/${route}`, this.page.url()).href);
    await this.page
      .locator('[aria-current]', { hasText: route.split('?')[0] })
      .or(this.find('heading', 'Not allowed'))
      .first()
      .waitFor();
    await this.settle();
  }

  /** Returns all values that the page has stored. */
  readStorage() {
    return this.page.evaluate(() => [sessionStorage, localStorage].flatMap(Object.values).join(' '));
  }

  /** Waits until nothing loads. */
  settle() {
    return until('the page to load', () =>
      this.page.evaluate(async () => {
        for (let frame = 0; frame < 3; frame += 1) await new Promise(requestAnimationFrame);
        return !document.querySelector('[aria-busy=true]');
      }),
    );
  }

  /**
   * Waits until the page is connected to a replica that is not among `others`, and returns that replica's ID.
   * @param {...number} others
   */
  findReplica(...others) {
    return until('a live connection', async () => {
      const id = Number((await this.connection.innerText()).match(/live, replica (\d)/)?.[1]);
      return others.includes(id) ? undefined : id;
    });
  }

  /**
   * Returns the violations that axe finds, with all its rules or only with `rules`. A page that is wider than the
   * screen counts too.
   * @param {string[]} [rules] @returns {Promise<string[]>}
   */
  async audit(rules) {
    // Code that the debugger evaluates is exempt from the Content Security Policy, so the policy can stay on.
    if (await this.page.evaluate(() => !('axe' in window))) await this.page.evaluate(axe.source);

    return this.page.evaluate(async (runOnly) => {
      const { violations } = await axe.run({ preload: false, resultTypes: ['violations'], runOnly });
      const found = violations.map(({ id, nodes: [node] }) => `${id}: ${node.target}: ${node.failureSummary}`);
      return document.documentElement.scrollWidth > innerWidth ? [...found, 'the page scrolls sideways'] : found;
    }, rules);
  }
}
