// Checks that the console's third-party files are those of the npm packages in the lock file, and have the checksums
// that are recorded beside them. With UPDATE=1 it copies them.

import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';

const VENDOR = join(import.meta.dirname, '../../src/server/console/vendor');
const DIRECTIVES = ['keyed', 'live', 'ref', 'repeat'].map((name) => `directives/${name}.js`);

/**
 * The npm packages with their files. The console imports `modules`, so each of those gets a file with its types for
 * tsc.
 */
const PACKAGES = [
  {
    name: 'lit-html',
    modules: ['lit-html.js', 'directive.js', ...DIRECTIVES],
    others: ['async-directive.js', 'directive-helpers.js'],
  },
  { name: '@xterm/xterm', modules: ['lib/xterm.mjs'], others: ['css/xterm.css'] },
  { name: 'js-yaml', modules: ['dist/browser/js-yaml.esm.min.mjs'], others: [] },
];

/** @type {Map<string, string>} */
const expected = new Map();
let [checksums, versions] = ['', ''];
for (const { name, modules, others } of PACKAGES) {
  /** @param {string} file */
  const read = (file) => readFileSync(join(import.meta.dirname, 'node_modules', name, file), 'utf8');
  const { version, license } = JSON.parse(read('package.json'));
  versions += `${name} v${version}: ${license}\n`;

  for (const file of ['LICENSE', ...modules, ...others]) {
    const path = join(name.replace('@xterm/', ''), file.replace(/^(lib|css|dist\/browser)\//, ''));
    expected.set(path, read(file));
    checksums += `${createHash('sha256').update(read(file)).digest('hex')}  ${path}\n`;
    if (modules.includes(file)) {
      const types = file.endsWith('.mjs') ? name : `${name}/${file}`;
      expected.set(path.replace(/\.(m?)js$/, '.d.$1ts'), `export * from '${types}';\n`);
    }
  }
}
expected.set('SHA256SUMS', checksums).set('VERSIONS', versions);

const errors = [];
for (const [name, text] of expected) {
  const path = join(VENDOR, name);
  if (process.env.UPDATE) {
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, text);
  } else if (!existsSync(path) || readFileSync(path, 'utf8') !== text) {
    errors.push(`${path} does not match its npm package: run UPDATE=1 cargo xtask javascript`);
  }
}

for (const entry of readdirSync(VENDOR, { recursive: true, withFileTypes: true })) {
  const path = join(entry.parentPath, entry.name);
  if (entry.isFile() && !expected.has(relative(VENDOR, path))) {
    errors.push(`${path} belongs to no package: remove it, or add it to ${import.meta.filename}`);
  }
}

if (errors.length > 0) {
  console.error(errors.join('\n'));
  process.exitCode = 1;
}
