// Measures how fast the console is, and prints the figures. It asserts nothing, and needs an idle machine.

import { createIdlePods, idlePod } from './lib/objects.js';
import { openConsole, plane, setUp, test } from './lib/suite.js';

/** @import { Tab } from './lib/tab.js' */

setUp(['--agents=0']);

/** @param {string} what @param {number[]} samples In milliseconds. */
function report(what, samples) {
  const sorted = samples.toSorted((a, b) => a - b);
  const [median, high, most] = [0.5, 0.95, 1].map((share) => sorted[Math.ceil(share * sorted.length) - 1].toFixed(1));
  console.log(`${what}: median ${median} ms, 95% ${high} ms, longest ${most} ms, ${samples.length} samples`);
}

/** Runs in the page. Logs the time after the first frame that has such an element. @param {string} selector */
function markPaint(selector) {
  const look = () => {
    if (document.querySelector(selector)) setTimeout(() => console.info('painted', Date.now(), performance.now()));
    else requestAnimationFrame(look);
  };
  requestAnimationFrame(look);
}

/** @param {Tab} tab */
async function waitForPaint({ page }) {
  const message = await page.waitForEvent('console', (message) => message.text().startsWith('painted'));
  const [, at, sinceNavigation] = message.text().split(' ').map(Number);
  return { at, sinceNavigation };
}

/** @param {string} what @param {string} route @param {string} selector @param {boolean} isCold */
async function measureLoads(what, route, selector, isCold, count = 15) {
  const tab = await openConsole(route);
  const debug = await tab.page.context().newCDPSession(tab.page);
  await tab.page.addInitScript(markPaint, selector);

  const samples = [];
  while (samples.length < count) {
    if (isCold) await debug.send('Network.clearBrowserCache');
    samples.push((await Promise.all([waitForPaint(tab), tab.page.reload()]))[0].sinceNavigation);
    await tab.settle();
  }

  report(what, samples);
}

/**
 * Measures the time from sending a write to one replica until a page on another replica has drawn it.
 * @param {string} what @param {string} route
 */
async function measureWrites(what, route) {
  const tab = await openConsole(route);

  const samples = [];
  while (samples.length < 40) {
    const name = `new-${crypto.randomUUID()}`;
    await tab.page.evaluate(markPaint, `a[href*="${name}"]`);
    const sentAt = Date.now();
    samples.push((await Promise.all([waitForPaint(tab), plane.apply(idlePod(name))]))[0].at - sentAt);
    await plane.call('DELETE', `/api/v1/namespaces/default/pods/${name}`);
    await tab.find('link', name).waitFor({ state: 'detached' });
  }

  report(what, samples);
}

/** Scrolls three rows in each frame. At 60 Hz a frame has 16.7 ms. @param {string} what @param {string} route */
async function measureFrames(what, route) {
  const tab = await openConsole(route);
  const times = await tab.page.locator('.table-scroll').evaluate(async (scroller) => {
    const times = [];
    while (times.length <= 600) {
      scroller.scrollTop += 120;
      times.push(await new Promise(requestAnimationFrame));
    }
    return times;
  });

  const frames = times.slice(1).map((time, index) => time - times[index]);
  report(what, frames);
}

test('empty cache', () => measureLoads('Overview, first useful paint, empty cache', 'overview', '#health', true));
test('reload', () => measureLoads('Overview, first useful paint, reload', 'overview', '#health', false));
test('writes', () => measureWrites('workloads, empty, write to screen', 'workloads'));
test('10,000 Pods', () => createIdlePods(plane, 10_000));
for (const page of ['workloads', 'objects']) {
  test(`loads of ${page}`, () => measureLoads(`${page}, 10,000 Pods, first rows`, page, 'td a', false, 5));
  test(`frames of ${page}`, () => measureFrames(`${page}, 10,000 Pods, frame while scrolling`, page));
  test(`writes to ${page}`, () => measureWrites(`${page}, 10,000 Pods, write to screen`, page));
}
