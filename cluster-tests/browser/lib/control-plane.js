// Starts and controls a `quiltd dev` with three replicas for the tests: its API, its command line and its processes.

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, openSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { setDefaultCACertificates } from 'node:tls';
import { promisify } from 'node:util';
import { until } from './wait.js';

/** @import { ChildProcess } from 'node:child_process' */
/** @typedef {{id: number, pid: number, argv: string[], api: string, http: string, log: string}} Replica */

export class ControlPlane {
  /** @type {ChildProcess[]} */
  #children = [];
  /** @type {Set<number>} */
  #down = new Set();
  /** @type {Replica[]} */
  replicas = [];
  adminKey = '';
  /** The API key of the tenant `default`. */
  tenantKey = '';

  /** @param {string} directory */
  constructor(directory) {
    this.directory = directory;
    this.ca = join(directory, 'dev/ca.crt');
    this.program = process.env.QUILTD_BIN ?? assert.fail('set QUILTD_BIN to the quiltd under test');
  }

  /** @param {string[]} flags The flags of `quiltd dev`. */
  async start(flags) {
    const log = join(this.directory, 'dev.log');
    const ports = ['--api-port=0', '--http-port=0', '--peer-port=0'];
    const dev = this.#spawn(['dev', `--dir=${this.directory}/dev`, ...ports, ...flags], log);

    await until('quiltd dev', () => dev.exitCode !== null || /^ready$/m.test(readFileSync(log, 'utf8')));
    assert.equal(dev.exitCode, null, readFileSync(log, 'utf8'));
    this.readManifest();
  }

  /** Waits until all replicas know each other's origins, and issue tokens. */
  async waitForConsole() {
    const login = { method: 'POST', body: '{}', headers: { authorization: `Bearer ${this.adminKey}` } };
    for (const { id, api } of this.replicas) {
      await until(`the console of replica ${id}`, async () => {
        const { ready, replicas } = await (await fetch(`${api}/api/console/info`)).json();
        return (
          ready && replicas.length === 3 && (await (await fetch(`${api}/api/console/session`, login)).json()).token
        );
      });
    }
  }

  /** @returns {Promise<number>} */
  findLeader() {
    return until('a leader', async () => (await this.get('/api/admin/status')).leader);
  }

  readManifest() {
    setDefaultCACertificates([readFileSync(this.ca, 'utf8')]);
    const manifest = JSON.parse(readFileSync(join(this.directory, 'dev/dev.json'), 'utf8'));
    [this.replicas, this.adminKey, this.tenantKey] = [manifest.replicas, manifest.admin_token, manifest.api_key];
  }

  /** @param {string[]} args @param {string} log @param {NodeJS.ProcessEnv} env */
  #spawn(args, log, env = process.env) {
    const output = openSync(log, 'a');
    const child = spawn(this.program, args, { stdio: ['pipe', output, output], env });
    this.#children.push(child);
    return child;
  }

  async stop() {
    for (const child of this.#children) {
      if (child.kill()) await once(child, 'exit');
    }
  }

  /** @param {number} id */
  async kill(id) {
    const { pid } = this.replicas[id - 1];
    this.#down.add(id);
    process.kill(pid, 'SIGKILL');
    await until(`the end of replica ${id}`, () => !existsSync(`/proc/${pid}`));
  }

  /** Freezes a replica until it is killed. @param {number} id */
  pause(id) {
    this.#down.add(id);
    process.kill(this.replicas[id - 1].pid, 'SIGSTOP');
  }

  /** Starts the killed replicas again, and waits until all are ready. */
  async recover() {
    if (this.#down.size === 0) return;
    for (const replica of this.replicas.filter(({ id }) => this.#down.has(id))) {
      replica.pid = this.#spawn(replica.argv.slice(1), replica.log).pid ?? assert.fail('the replica did not start');
    }
    this.#down.clear();
    await this.waitForConsole();
  }

  /**
   * Sends a request to a replica that runs, and repeats it while there is no leader.
   * @param {string} method @param {string} path @param {unknown} [body]
   */
  send(method, path, body, key = this.adminKey) {
    const isApply = path.includes('fieldManager=');
    const isMerge = method === 'PATCH' && /^\/(api\/v1|apis|clusters)\//.test(path);
    const headers = {
      authorization: `Bearer ${key}`,
      'content-type': `application/${isApply ? 'apply-patch+yaml' : isMerge ? 'merge-patch+json' : 'json'}`,
      'idempotency-key': crypto.randomUUID(),
    };

    return until(`${method} ${path}`, async () => {
      const replica = this.replicas.findLast(({ id }) => !this.#down.has(id));
      const response = await fetch(`${replica?.api}${path}`, { method, headers, body: JSON.stringify(body) });
      const text = await response.text();
      assert(![429, 503, 504].includes(response.status), text);
      return { status: response.status, text };
    });
  }

  /**
   * Sends a request that must succeed, and returns the parsed answer.
   * @param {string} method @param {string} path @param {unknown} [body]
   */
  async call(method, path, body, key = this.adminKey) {
    const { status, text } = await this.send(method, path, body, key);
    assert(status < 300, `${method} ${path}: ${status} ${text}`);
    return text && JSON.parse(text);
  }

  /** @param {string} path */
  get(path, key = this.adminKey) {
    return this.call('GET', path, undefined, key);
  }

  /** @param {string} path */
  async isGone(path) {
    return (await this.send('GET', path)).status === 404;
  }

  /** Creates or changes an object. @param {import('./objects.js').Manifest} object */
  apply(object, { key = this.adminKey, cluster = 'default' } = {}) {
    const { apiVersion, kind, metadata } = object;
    const group = apiVersion === 'v1' ? 'api/v1' : `apis/${apiVersion}`;
    const scope = metadata.namespace ? `/namespaces/${metadata.namespace}` : '';
    const resource = `${kind.toLowerCase()}${kind.endsWith('s') ? 'es' : 's'}`;
    const path = `/clusters/${cluster}/${group}${scope}/${resource}/${encodeURIComponent(metadata.name)}`;
    return this.call('PATCH', `${path}?fieldManager=kubectl&force=true`, object, key);
  }

  get #environment() {
    return {
      HOME: this.directory,
      PATH: `${this.directory}/dev/bin:${dirname(process.env.QUILTD_KUBECTL ?? '/usr/bin/kubectl')}:${process.env.PATH}`,
      KUBECONFIG: join(this.directory, 'dev/admin.kubeconfig'),
      QUILTD_ADDRESS: this.replicas.map(({ api }) => api).join(),
      QUILTD_CA: this.ca,
      QUILTD_TOKEN_FILE: join(this.directory, 'dev/admin.key'),
    };
  }

  /** Runs a command in the shell of an operator, and returns its output. @param {string} command */
  async run(command) {
    const options = { env: this.#environment, cwd: this.directory };
    return (await promisify(execFile)('sh', ['-c', command], options)).stdout.trim();
  }

  /** Starts `quiltd ui`, and returns the URL that it prints. */
  startUi() {
    const log = join(this.directory, 'ui.log');
    this.#spawn(['ui', '--no-open', '--listen=127.0.0.1:0'], log, this.#environment);
    return until('the URL of quiltd ui', () => readFileSync(log, 'utf8').match(/^(http:\S+)\n/m)?.[1]);
  }
}
