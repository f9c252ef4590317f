// Saving the logs of many containers as one file.

import { patiently, request, toError, withQuery } from '../../lib/client.js';
import { openDialog } from '../../lib/dialog.js';
import { bytes, count, plural, shell } from '../../lib/format.js';
import { meter, notice } from '../../lib/parts.js';

/** The size limit of the file, which the browser holds in memory until it is saved. */
const BYTES_MAX = 256 * 1024 ** 2;
const READ_TIMEOUT_MS = 120_000;
const SAVE_TIMEOUT_MS = 60_000;

/**
 * @param {string} file @param {import('./log-stream.js').Source[]} sources @param {boolean} timestamps
 * @param {string} command Prints the same logs.
 */
export function askToDownload(file, sources, timestamps, command) {
  openDialog({
    title: `Download ${file}`,
    intro: `The file gets all that the nodes keep of ${plural(sources.length, 'log')}, up to ${bytes(BYTES_MAX)}.`,
    command: () => `${command} > ${shell(file)}`,
    confirm: 'Download',
    run: async (_values, _plan, progress, signal) => {
      /** @type {Blob[]} */
      const parts = [];
      let [limitBytes, failures] = [BYTES_MAX, 0];

      for (const { name, path } of sources) {
        if (limitBytes <= 0) break;
        progress(meter(parts.length / sources.length, 'Logs read'));
        const options = { signal, asText: true, timeoutMs: READ_TIMEOUT_MS };
        const read = () => request(withQuery(path, { timestamps, limitBytes }), options);
        const log = await patiently(read, signal).catch(toError);
        signal.throwIfAborted();
        if (log instanceof Error) failures += 1;

        const part = new Blob([sources.length > 1 ? `==> ${name} <==\n${log}\n` : `${log}`]);
        parts.push(part);
        limitBytes -= part.size;
      }

      save(file, new Blob(parts));
      if (limitBytes <= 0) return notice('warn', `The file is full. It ends within log ${count(parts.length)}.`);
      return failures > 0
        ? notice('warn', `${plural(failures, 'log')} could not be read. The file says why.`)
        : `Downloaded ${file}`;
    },
  });
}

/** @param {string} download The name of the file. @param {Blob} content */
function save(download, content) {
  const href = URL.createObjectURL(content);
  Object.assign(document.createElement('a'), { href, download }).click();
  setTimeout(() => URL.revokeObjectURL(href), SAVE_TIMEOUT_MS);
}
