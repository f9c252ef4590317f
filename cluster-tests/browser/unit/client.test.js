// Tests the console's client against scripted replicas, for failures at moments that real replicas cannot be made to
// hit.

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { beforeEach, test } from 'node:test';

const replicas = [1, 2].map((id) => ({ id, origin: `https://replica-${id}.invalid` }));
const sockets = new EventEmitter();
const dead = new Set();
/** @type {(url: URL, headers: Headers) => Response} */
let serve;

class Socket extends EventTarget {
  /** @param {string} url */
  constructor(url) {
    super();
    this.url = new URL(url);
    setImmediate(() => {
      this.dispatchEvent(new Event('open'));
      sockets.emit('open', this);
    });
  }

  /** @param {string} type @param {object} object */
  receive(type, object) {
    this.dispatchEvent(new MessageEvent('message', { data: JSON.stringify({ type, object }) }));
  }

  /** Never fires `close`, like a socket to a replica that hangs. */
  close() {}
}

Object.assign(globalThis, {
  location: { origin: replicas[0].origin, hash: '' },
  document: { createTreeWalker() {} },
  addEventListener() {},
  requestAnimationFrame() {},
  WebSocket: Socket,
  CloseEvent: Event,
  /** @param {string} text @param {RequestInit} options */
  async fetch(text, { headers }) {
    const url = new URL(text);
    if (dead.has(url.origin)) throw new TypeError('connection refused');
    const isProbe = url.pathname === '/api/console/info';
    return isProbe ? Response.json({ ready: true, replicas }) : serve(url, new Headers(headers));
  },
});

const { request } = await import('../../../src/server/console/lib/client.js');
const { checkConnection, connection } = await import('../../../src/server/console/lib/connection.js');
const { LiveList } = await import('../../../src/server/console/lib/watch.js');

beforeEach(() => {
  dead.clear();
  return checkConnection();
});

/** Makes the replica die after it has received the next request. Returns the idempotency keys of all requests. */
function loseFirstAnswer() {
  /** @type {(string | null)[]} */
  const keys = [];
  serve = ({ origin }, headers) => {
    if (keys.push(headers.get('Idempotency-Key')) > 1) return Response.json('done');
    dead.add(origin);
    throw new TypeError('connection reset');
  };
  return keys;
}

test('a write whose answer is lost goes to the next replica under the same key', async () => {
  const keys = loseFirstAnswer();
  assert.equal(await request('/write', { method: 'POST' }), 'done');
  await request('/write', { method: 'POST' });
  assert.deepEqual([keys.length, keys[0] === keys[1], keys[1] === keys[2]], [3, true, false]);
});

test('a write with once is not repeated, and its outcome is reported as unknown', async () => {
  const keys = loseFirstAnswer();
  await assert.rejects(request('/write', { method: 'POST', once: true }), { status: 0, hint: /took effect/ });
  assert.equal(keys.length, 1);
});

test('a list is read in pages, resumed on the next replica, and read again after 410', async ({ signal }) => {
  const pod = (name = '', resourceVersion = '1') => ({ metadata: { name, resourceVersion } });
  serve = ({ searchParams }) =>
    searchParams.get('continue') === 'next'
      ? Response.json({ metadata: { resourceVersion: '5' }, items: [pod('b')] })
      : Response.json({ metadata: { resourceVersion: '5', continue: 'next' }, items: [pod('a')] });
  /** @type {InstanceType<typeof LiveList<ReturnType<typeof pod>>>} */
  const list = new LiveList('/pods', false, signal);

  /** @param {string} version @param {string} names @returns {Promise<Socket>} */
  const expectWatch = async (version, names) => {
    const [socket] = await once(sockets, 'open');
    assert.equal(socket.url.searchParams.get('resourceVersion'), version);
    assert.equal(list.value?.map(({ metadata }) => metadata.name).join(), names);
    return socket;
  };
  void list.follow(async () => true, '');

  const first = await expectWatch('5', 'a,b');
  first.receive('DELETED', pod('a', '6'));
  first.receive('ADDED', pod('c', '7'));
  first.receive('BOOKMARK', pod('', '9'));
  dead.add(connection.origin);
  await checkConnection();
  first.receive('ADDED', pod('from a replica that was given up', '10'));

  const second = await expectWatch('9', 'b,c');
  assert.notEqual(second.url.host, first.url.host);

  serve = () => Response.json({ metadata: { resourceVersion: '20' }, items: [pod('d')] });
  second.receive('ERROR', { code: 410 });
  second.dispatchEvent(new Event('close'));
  await expectWatch('20', 'd');
});
