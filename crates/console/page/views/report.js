// The report about one store: why it is slow or full. `conclave store show` prints the same answer.

import { write } from '../parts/address.js';
import { fromBase64, show } from '../parts/bytes.js';
import { copyButton } from '../parts/copy.js';
import { el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { table, update } from '../parts/table.js';
import { count, micros, rate, size, some } from '../parts/units.js';
import { fill, problemCard } from './now.js';

const code = (text) => el('span', { class: 'key' }, text);
const text = (title, field) => ({ title, cell: (row) => row[field] || '–' });

/** A column of numbers. The answer leaves out each field with the value 0. */
const number = (title, field, format) => ({
  title,
  isNumber: true,
  cell: (row) => format(Number(row[field] ?? 0)),
});
const bytes = (value) => size(Math.round(value));
const time = (value) => (value ? micros(value) : '–');
const share = (seconds) => `${micros(seconds * 1e6)}/s`;

const TRAFFIC = [
  number('Reads/s', 'reads_per_second', rate),
  number('Writes/s', 'writes_per_second', rate),
  number('Read/s', 'read_bytes_per_second', bytes),
  number('Written/s', 'written_bytes_per_second', bytes),
];
const SIZES = [number('Live', 'live_bytes', size), number('History', 'history_bytes', size)];

/** The tables. `rows` finds the rows of a table in the report. */
function tables(store) {
  const link = (title, field, parameter) => ({
    title,
    cell: (row) => {
      const key = fromBase64(row[field] ?? '');
      const href = write({ view: 'keys', store, [parameter]: key });
      return el('a', { class: 'key', href }, show(key) || 'all keys');
    },
  });
  return [
    {
      title: 'Calls',
      empty: 'No calls for keys in the last minute.',
      rows: (report) => report.calls,
      columns: [
        text('Call', 'call'),
        number('Calls/s', 'per_second', rate),
        number('Failed/s', 'failed_per_second', rate),
        number('Median', 'p50_us', time),
        number('99 %', 'p99_us', time),
        number('Arrival', 'arrival_us', time),
        number('Quorum', 'quorum_us', time),
        number('Answer', 'answer_us', time),
      ],
    },
    {
      title: 'Shared resources',
      empty: 'No work in the last seconds.',
      rows: (report) => report.resources,
      columns: [
        text('Resource', 'resource'),
        number('Work', 'work', share),
        number('Waiting', 'waiting', share),
      ],
    },
    {
      title: 'Prefixes',
      empty: 'No calls in the last minute for keys that your user may read.',
      rows: (report) => report.prefixes,
      columns: [link('Keys', 'prefix', 'prefix'), ...TRAFFIC],
    },
    {
      title: 'Clients',
      empty: 'No clients in the last minute, or your user may not see them.',
      rows: (report) => report.clients,
      columns: [{ title: 'Client', cell: (row) => code(row.client || 'unknown') }, ...TRAFFIC],
    },
    {
      title: 'Size by prefix',
      empty: 'The sizes are not known yet.',
      rows: ({ sizes }) => sizes && [sizes.total ?? {}, ...(sizes.prefixes ?? [])],
      columns: [link('Prefix', 'key', 'prefix'), number('Keys', 'key_count', count), ...SIZES],
    },
    {
      title: 'Largest keys',
      empty: 'No keys that your user may read.',
      rows: (report) => report.sizes?.largest_keys,
      columns: [link('Key', 'key', 'key'), ...SIZES],
    },
    {
      title: 'Replicas',
      empty: 'No replica is known.',
      rows: (report) => report.replicas,
      columns: [
        text('Member', 'member'),
        text('Role', 'role'),
        number('Revision', 'revision', (revision) => (revision ? count(revision) : '–')),
        number('Size', 'size_bytes', size),
        number('Sync 99 %', 'sync_p99_us', time),
        text('Sickness', 'sickness'),
      ],
    },
    {
      title: 'Watches that lag',
      empty: 'No watch lags.',
      rows: (report) => report.lagging_watches,
      columns: [
        link('Keys', 'key', 'prefix'),
        text('Client', 'client'),
        text('Member', 'member'),
        number('Revisions', 'lag', count),
        { title: 'Reads', cell: (row) => (row.is_stalled ? '▲ no' : 'yes') },
      ],
    },
  ];
}

function summary({ health = {}, pool, watch_count: watches, refusing_limits: limits }) {
  return [
    `Leader: ${health.leader || 'none'}. Pool: ${pool}. `,
    `${some(health.keys, 'key')}, ${some(watches, 'watch', 'watches')}. Size: `,
    fill(health),
    limits ? ` Limits that refuse calls: ${limits.join(', ')}.` : '',
  ];
}

/** The findings, and then the problems that no finding repeats. */
function cards({ findings = [], problems = [], missing }) {
  const found = findings.map(({ kind, cause, remedy, command }) => {
    const severity = problems.find((problem) => problem.kind === kind)?.severity ?? 'warning';
    const card = problemCard({ severity, what: cause, remedy });
    const copy = copyButton('Copy the command', () => command);
    card.append(el('p', null, el('code', { class: 'key' }, command), ' ', copy));
    return card;
  });
  const others = problems
    .filter((problem) => !findings.some(({ cause }) => cause.startsWith(problem.cause)))
    .map((problem) => problemCard({ ...problem, what: problem.cause }));
  const none = `No finding: nothing${missing ? ' in these figures' : ''} slows or fills the store.`;
  return [found.length ? found : el('li', { class: 'notice unfound' }, none), others];
}

/**
 * Returns the `element`, its `grid` of tables, and `refresh()`. This function shows a new answer,
 * and returns the store that has given it.
 */
export function report({ address, store, signal }) {
  const lead = el('p', { class: 'lead' }, 'Asking the members …');
  const findings = el('ul', { class: 'problems' });
  const missing = el('div', { role: 'status' });
  const panels = tables(address.store).map((about) => ({ ...about, ...table(about) }));
  const grid = el(
    'div',
    { class: 'columns' },
    panels.map((panel) => panel.element),
  );
  let isOutside = false;

  async function ask() {
    if (isOutside) return call('console/report', { store }, { signal });
    try {
      return await call('console/report', {}, { store, signal });
    } catch (failure) {
      if (failure.kind !== 'denied' || store === 'default') throw failure;
      // A viewer cannot enter the store. `default` gives it the report without keys and clients.
      const answer = await call('console/report', { store }, { signal }).catch(() => null);
      if (!answer) throw failure;
      isOutside = true;
      return answer;
    }
  }

  async function refresh() {
    const answer = await ask();
    update(lead, summary(answer));
    update(findings, cards(answer));
    update(
      missing,
      (answer.missing ?? []).map((gap) => el('p', null, `▲ ${gap}`)),
    );
    for (const panel of panels) panel.show(panel.rows(answer) ?? []);
    return isOutside ? 'default' : store;
  }

  const element = el('div', { class: 'report' }, lead, findings, missing, grid);
  return { element, grid, refresh };
}
