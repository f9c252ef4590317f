// Uses the Pod `server` with the official JavaScript client, and with plain WebSockets as a browser does. Takes its port.

import assert from 'node:assert';
import { on, once } from 'node:events';
import { PassThrough } from 'node:stream';
import { text } from 'node:stream/consumers';
import * as k8s from '@kubernetes/client-node';
import WebSocket from 'ws';

const config = new k8s.KubeConfig();
config.loadFromDefault();
const port = Number(process.argv[2]);

const [request, answer] = [new PassThrough(), new PassThrough()];
const forward = await new k8s.PortForward(config).portForward('default', 'server', [port], answer, null, request);
request.write('GET /numbers HTTP/1.0\r\n\r\n');
forward.on('close', () => answer.end());
assert.match(await text(answer), /^HTTP\/1.0 200.*\n99999\n100000\n$/s);

// The size of a terminal arrives after its command has started.
const screen = Object.assign(new PassThrough(), { rows: 33, columns: 101 });
const waits = ['sh', '-c', 'until [ "$(stty size)" = "33 101" ]; do sleep 0.1; done; echo resized; read -r line'];
const terminal = await new k8s.Exec(config).exec('default', 'server', 'main', waits, screen, null, new PassThrough(), true);
assert.match(String(await once(screen, 'data')), /resized/);
terminal.close();
assert.equal((await once(terminal, 'close'))[0], 1000);

/** The first `count` messages. A browser cannot set headers, and sends its token as a subprotocol. */
async function receive(path, protocol, count) {
    const options = {};
    await config.applyToHTTPSOptions(options);
    const token = options.headers.Authorization.replace('Bearer ', '');
    const protocols = [`base64url.bearer.authorization.k8s.io.${Buffer.from(token).toString('base64url')}`, protocol];
    const url = `${config.getCurrentCluster().server.replace('https', 'wss')}/api/v1/namespaces${path}`;
    const socket = new WebSocket(url, protocols, { ca: options.ca });
    const messages = [];
    for await (const [message] of on(socket, 'message', { close: ['close'] })) {
        if (messages.push(String(message)) === count) break;
    }
    assert.equal(socket.protocol, protocol);
    socket.close();
    return messages;
}

const events = (await receive('?watch=true', 'base64.binary.k8s.io', 2)).map((event) => JSON.parse(event));
assert.deepEqual(events.map((event) => `${event.type} ${event.object.kind}`), ['ADDED Namespace', 'ADDED Namespace']);
const log = await receive('/default/pods/server/log?follow=true', 'base64.binary.k8s.io', 2);
assert.equal(log[0], '');
assert.match(Buffer.from(log[1], 'base64').toString(), /^Serving HTTP/);
const output = await receive('/default/pods/server/exec?command=echo&command=hi&stdout=true', 'base64.channel.k8s.io', 2);
assert.deepEqual(output, ['1', `1${btoa('hi\n')}`]);
console.log('done');
