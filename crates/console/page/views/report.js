// The report about one store: why it is slow or full. `conclave store show` prints the same answer.

import { write } from '../parts/address.js';
import { fromBase64, show } from '../parts/bytes.js';
import { complete, findEndpoints } from '../parts/commands.js';
import { copyButton } from '../parts/copy.js';
import { button, el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import * as session from '../parts/session.js';
import { table, update } from '../parts/table.js';
import { count, micros, rate, size, some } from '../parts/units.js';
import { fill, problemCard } from './now.js';

/** If the store has given no first answer after this time, the page shows what `default` knows. */
const EARLY_MS = 2_000;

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

function summary({
  health = {},
  pool,
  replicas = [],
  watch_count: watches,
  refusing_limits: limits,
}) {
  const lead = `Leader: ${health.leader || 'none'}. Pool: ${pool}. `;
  if (replicas.every(({ role }) => role === 'silent')) return `${lead}No replica reports its keys.`;
  return [
    lead,
    `${some(health.keys, 'key')}, ${some(watches, 'watch', 'watches')}. Size: `,
    fill(health),
    limits ? ` Limits that refuse calls: ${limits.join(', ')}.` : '',
  ];
}

/** The findings, and then the problems that no finding explains. */
function cards({ findings = [], problems = [], missing }) {
  const found = findings.map(({ severity, cause, remedy, command }) => {
    const card = problemCard({ severity, what: cause, remedy });
    const line = complete(command);
    const copy = copyButton('Copy the command', () => line);
    card.append(el('p', null, el('code', { class: 'key' }, line), ' ', copy));
    return card;
  });
  const others = problems
    .filter((problem) => !findings.some((finding) => finding.problem === problem.kind))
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
  /** Why the store has not given the last answer itself, or `null`. */
  let refusal = null;
  const isLockedOut = () => ['login', 'denied'].includes(refusal?.kind);
  // A cancelled login leaves the report as it is.
  const logIn = button('Log in to see the keys', () => session.renew(store).catch(() => {}));
  logIn.hidden = true;
  const forgetRefusal = () => {
    refusal = null;
  };
  session.logins.addEventListener('change', forgetRefusal, { signal });

  /**
   * A viewer cannot enter the store, and nobody can if no replica runs. The store `default` then
   * gives the report without keys and clients.
   */
  async function fromOutside(failure) {
    // A store that is down cannot check a password, so only a login to `default` can help then.
    const isQuiet = failure.kind !== 'waiting' || Boolean(session.token(store));
    const asked = call('console/report', { store }, { signal, isQuiet });
    const answer = await asked.catch(() => null);
    refusal = answer && failure;
    return answer;
  }

  async function ask() {
    // The node logs each refusal, so the page tries to enter again only after a login.
    const answer = isLockedOut() && (await fromOutside(refusal));
    if (answer) return answer;
    refusal = null;
    const options = { store, signal, fromOutside: store === 'default' ? null : fromOutside };
    return call('console/report', {}, options);
  }

  let isShown = false;
  function display(answer) {
    isShown = true;
    update(lead, summary(answer));
    update(findings, cards(answer));
    update(
      missing,
      (answer.missing ?? []).map((gap) => el('p', null, `▲ ${gap}`)),
    );
    for (const panel of panels) panel.show(panel.rows(answer) ?? []);
  }

  /** A call to a store that is down fails only after several seconds. */
  async function showEarly() {
    const answer = await call('console/report', { store }, { signal, isQuiet: true });
    await findEndpoints();
    if (!isShown) display(answer);
  }
  if (store !== 'default') setTimeout(() => isShown || showEarly().catch(() => {}), EARLY_MS);

  async function refresh() {
    const answer = await ask();
    await findEndpoints();
    display(answer);
    logIn.hidden = refusal?.kind !== 'login';
    return refusal ? 'default' : store;
  }

  const element = el('div', { class: 'report' }, lead, findings, missing, logIn, grid);
  return { element, grid, refresh };
}
