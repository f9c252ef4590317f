// The logs of a Pod or of a whole workload, merged by time.

import { withQuery } from '../../lib/client.js';
import { can, resourcePath } from '../../lib/data.js';
import { selectLabels } from '../../lib/filter.js';
import { capitalize, count, flags, shell } from '../../lib/format.js';
import { judgeBranch, listStatuses } from '../../lib/health.js';
import { PODS } from '../../lib/kinds.js';
import { checkbox } from '../../lib/kubernetes.js';
import { mergeLines } from '../../lib/log-lines.js';
import { asWorkload } from '../../lib/owners.js';
import {
  button,
  card,
  command,
  emptyState,
  errorNotice,
  forbiddenState,
  loadingState,
  picker,
} from '../../lib/parts.js';
import { route, setParams } from '../../lib/router.js';
import { html, live, memo, nothing, repeat } from '../../lib/view.js';
import { askToDownload } from './log-download.js';
import { LINES_MAX, useLog } from './log-stream.js';
import { DEFAULT_CONTAINER } from './pod.js';

/**
 * @import { Pod } from '../../lib/kubernetes.js'
 * @import { Line } from '../../lib/log-lines.js'
 * @import { Branch } from '../../lib/owners.js'
 * @import { Source } from './log-stream.js'
 */

const ALL = '*';
/** The most logs that are followed at once. Each is a connection through a replica to a node. */
const STREAMS_MAX = 10;
/** The ANSI escape sequences with which programs colour their output. */
const ESCAPES = /\p{Cc}(?<![\t\r])\[[\d;?]*[A-Za-z]/gu;

/** @param {Branch} branch */
export function drawLogs(branch) {
  const { kind, object, pods } = branch;
  if (pods.length === 0) return card('', emptyState('No Pods', `This ${kind} has none at the moment.`));

  const pod = pods.find(({ metadata }) => kind === 'Pod' || metadata.name === route.params.pod);
  const chosen = pod ? [pod] : pods;
  const statuses = chosen.flatMap(listStatuses);
  const names = [...new Set(statuses.map(({ name }) => name))];
  const wanted = route.params.container ?? chosen[0].metadata.annotations?.[DEFAULT_CONTAINER];
  const container = names.find((name) => name === wanted);

  const hasRunBefore = statuses.some(({ name, lastState }) => name === (container ?? name) && lastState?.terminated);
  const [previous, timestamps] = [hasRunBefore && Boolean(route.params.previous), Boolean(route.params.timestamps)];
  const sources = memo('sources', [pods, pod, container, previous], () => listSources(chosen, container, previous));

  const { name, namespace } = object.metadata;
  const options = flags({ namespace, container, 'all-containers': !container, previous, timestamps });
  const asCommand = shell('kubectl', 'logs', ...(pod ? [pod.metadata.name] : selectPods(branch)), ...options);
  const isAllowed = can('get', { ...PODS, resource: 'pods/log' }, namespace, pod?.metadata.name);

  const download = () => askToDownload(`${pod?.metadata.name ?? name}.log`, sources, timestamps, asCommand);
  const controls = html`${checkbox('Timestamps', 'timestamps')}
    ${hasRunBefore ? checkbox('Previous run', 'previous') : nothing}
    <input type="search" aria-label="Filter lines" placeholder="Filter lines" .value=${live(route.params.find ?? '')}
      @input=${(/** @type {{target: HTMLInputElement}} */ event) => setParams({ find: event.target.value })}>
    ${button('Download', download, { icon: 'download' })}`;

  const drawBody = () => {
    if (!isAllowed) return isAllowed === false ? forbiddenState('You may not read these logs.') : loadingState();
    if (sources.length > 0) return [drawStreams(sources, timestamps), command(asCommand)];
    return card('', emptyState('No log yet', judgeBranch(branch).message ?? 'No container has started.'));
  };

  const podNames = pods.map(({ metadata }) => metadata.name);
  return html`<div class="spread">
      <div class="row">
        ${kind === 'Pod' ? nothing : choose('pod', podNames, pod?.metadata.name)}
        ${choose('container', names, container)}
      </div>
      <div class="row">${isAllowed && sources.length > 0 ? controls : nothing}</div>
    </div>
    ${drawBody()}`;
}

/** @param {string} parameter @param {string[]} names */
function choose(parameter, names, value = ALL) {
  const choices = [[ALL, 'All'], ...names.map((name) => [name, name])];
  return picker(capitalize(parameter), value, choices, (name) => setParams({ [parameter]: name }));
}

/** Returns the flags with which kubectl reads the logs of a workload's Pods. @param {Branch} branch */
function selectPods(branch) {
  const jobs =
    branch.kind === 'CronJob' && `job-name in (${branch.children.map(({ object }) => object.metadata.name)})`;
  const selector =
    jobs || selectLabels(asWorkload(branch)?.spec?.selector?.matchLabels ?? branch.pods[0].metadata.labels);
  return [...flags({ selector }), '--prefix', '--tail=-1'];
}

/**
 * Returns the containers that have a log. Containers that have completed come last; otherwise the newest Pods come
 * first.
 * @param {Pod[]} pods @param {string | undefined} container @param {boolean} previous @returns {Source[]}
 */
function listSources(pods, container, previous) {
  return pods
    .flatMap((pod) =>
      listStatuses(pod).map((status) => ({
        ...status,
        pod: pod.metadata,
        isDone: status.state?.terminated?.exitCode === 0,
      })),
    )
    .filter(({ name }) => name === (container ?? name))
    .filter(({ state, lastState }) => lastState?.terminated || (!previous && (state?.running || state?.terminated)))
    .sort(
      (a, b) => Number(a.isDone) - Number(b.isDone) || b.pod.creationTimestamp.localeCompare(a.pod.creationTimestamp),
    )
    .map(({ pod, name, state, restartCount }) => ({
      name: `${pod.name}/${name}`,
      path: withQuery(`${resourcePath(PODS, pod.namespace, pod.name)}/log`, { container: name, previous }),
      run: `${pod.uid} ${restartCount}`,
      grows: Boolean(state?.running) && !previous,
    }));
}

/** @param {Source[]} sources @param {boolean} timestamps */
function drawStreams(sources, timestamps) {
  const shown = sources.slice(0, STREAMS_MAX);
  const [logs, tail] = [shown.map(useLog), Math.floor(LINES_MAX / shown.length)];
  const [values, find] = [logs.map(({ value }) => value), route.params.find?.toLowerCase() ?? ''];

  const drawLine = (/** @type {Line} */ { source, stamp, text }) => {
    const prefix = shown.length > 1 ? html`<b>${source} </b>` : nothing;
    return html`<span>${prefix}${`${timestamps ? stamp : ''}${text.replace(ESCAPES, '')}\n`}</span>`;
  };
  const drawScreen = () => {
    const all = mergeLines(
      values.map((lines) => lines ?? []),
      tail,
    );
    const lines = all.filter(({ stamp, text }) => (timestamps ? stamp + text : text).toLowerCase().includes(find));
    const none = html`<i>${find ? 'No line matches.' : 'Nothing has been written.'}</i>`;
    return html`<div class="screen log" role="log" aria-label="Log" aria-live="off" tabindex="0">
      <pre>${lines.length > 0 ? repeat(lines, (line) => line, drawLine) : none}</pre>
    </div>`;
  };

  const errors = logs.flatMap(({ error, name }) =>
    error ? [errorNotice(new Error(`${name}: ${error.message}`))] : [],
  );
  if (!values.some(Boolean)) return errors.length > 0 ? errors : loadingState();

  const cut = `These are ${shown.length} of ${count(sources.length)} containers: choose a Pod, or download all.`;
  return html`${errors}${memo('log', [...values, find, timestamps], drawScreen)}
    <p class="muted small">${shown.some(({ grows }) => grows) ? 'Following' : 'This run has ended'}.
      At most the last ${count(tail)} lines of each container are shown.
      ${sources.length > shown.length ? cut : nothing}</p>`;
}
