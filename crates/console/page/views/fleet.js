// The view "Stores": the health and the usage of all stores.

import { write } from '../parts/address.js';
import { findEndpoints } from '../parts/commands.js';
import { keepCurrent } from '../parts/current.js';
import { button, el } from '../parts/dom.js';
import { call, readOnce } from '../parts/request.js';
import { table, update } from '../parts/table.js';
import { count, micros, rate, size, some, span } from '../parts/units.js';
import { fill, noVerdict, problemCard, verdict, withNotes } from './now.js';

const SECONDS = 3;
/** The page shows this many rows and problems until the user asks for all. */
const ROWS = 100;
const PROBLEMS = 3;
/** Maximum number of stores that a problem names. The table shows all of them. */
const NAMES = 5;
const HEALTH = {
  well: { rank: 0, colour: 'good', symbol: '✓' },
  unknown: { rank: 1, colour: 'hint', symbol: '?' },
  warning: { rank: 2, colour: 'warn', symbol: '▲' },
  critical: { rank: 3, colour: 'bad', symbol: '✕' },
};

const names = new Intl.Collator('en', { numeric: true });
const number = (field) => (row) => Number(row[field] ?? 0);
const share = (row) => (row.quota_bytes ? (row.size_bytes ?? 0) / row.quota_bytes : 0);
const words = (row) =>
  [...(row.problems ?? []), ...(row.is_following ? ['following'] : [])].join(', ') || row.health;

const time = (field) => (row) =>
  row[field] >= 1e-5
    ? [`${micros(row[field] * 1e6)}/s `, el('small', null, row[`${field}_resource`])]
    : '–';

/** The columns by their names in the address. The highest `value` comes first. */
const COLUMNS = {
  name: {
    title: 'Store',
    cell: ({ name }) => el('a', { href: write({ view: 'busy', store: name }) }, name),
  },
  health: {
    title: 'Health',
    value: (row) => HEALTH[row.health].rank,
    cell: (row) => {
      const { colour, symbol } = HEALTH[row.health];
      return el('span', { class: colour }, `${symbol} ${words(row)}`);
    },
  },
  size: { title: 'Size', value: number('size_bytes'), cell: fill },
  quota: {
    title: 'Quota',
    value: share,
    cell: (row) => (row.quota_bytes ? `${Math.round(share(row) * 100)} %` : '–'),
  },
  memory: {
    title: 'Memory',
    about: 'on the member where the store uses most',
    value: number('memory_bytes'),
    cell: (row) => size(row.memory_bytes),
  },
  requests: {
    title: 'Requests/s',
    value: number('requests_per_second'),
    cell: (row) => rate(row.requests_per_second ?? 0),
  },
  refused: {
    title: 'Refused/s',
    value: number('refusals_per_second'),
    cell: (row) => rate(row.refusals_per_second ?? 0),
  },
  work: {
    title: 'Work',
    about: 'how long the store occupies shared resources in each second',
    value: number('work'),
    cell: time('work'),
  },
  waiting: {
    title: 'Waiting',
    about: 'how long the store waits for shared resources in each second',
    value: number('waiting'),
    cell: time('waiting'),
  },
  archive: {
    title: 'Archive',
    about: 'the time since the archive last had all changes',
    value: (row) => Number(row.archive_lag_seconds ?? -1),
    cell: ({ archive_lag_seconds: lag }) => (lag === undefined ? '–' : span(lag * 1000)),
  },
};

/** Stores with equal values are ordered by their work, and then by their names. */
function sorted(rows, sort) {
  const [{ value }, work] = [COLUMNS[sort], COLUMNS.work.value];
  return rows.toSorted(
    (a, b) =>
      (value && (value(b) - value(a) || work(b) - work(a))) || names.compare(a.name, b.name),
  );
}

function headline({ problems = [], stores = [], unknown_count: unknown }) {
  const { colour, symbol } = HEALTH[problems[0]?.severity ?? 'well'];
  const ill = stores.filter((row) => row.problems).length;
  const most = (sort) => {
    const [{ value }, [first]] = [COLUMNS[sort], sorted(stores, sort)];
    if (stores.length < 2 || value(first) < 1e-3) return null;
    return [` Most ${sort}: `, COLUMNS.name.cell(first), '.'];
  };
  const title = problems.length ? some(problems.length, 'problem') : 'All is well';
  return verdict(colour, symbol, title, [
    some(stores.length, 'store'),
    ill > 0 && `, ${count(ill)} with a problem`,
    unknown > 0 && `, ${count(unknown)} without a report`,
    '.',
    ['work', 'memory', 'waiting'].map(most),
  ]);
}

function card({ stores = [], store_count: all = 0, cause, ...problem }) {
  const named = stores.slice(0, NAMES);
  const more = all > named.length ? ` and ${count(all - named.length)} more` : '';
  const who = named.length ? named.join(', ') + more : some(all, 'store');
  return problemCard({ ...problem, what: all ? `${who}: ${cause}` : cause });
}

/** Finds the store to ask. A tenant cannot use `default`, and sees only its own store. */
async function source(store) {
  const failure = await readOnce('console/caller').then(
    (caller) => caller.needs_login && !caller.user && { kind: 'login' },
    (error) => error,
  );
  if (!failure || failure.kind === 'waiting') return 'default';
  if (store !== 'default' || failure.kind === 'login') return store;
  const own = await readOnce('console/fleet', null).catch(() => ({}));
  return own.stores?.[0].name ?? store;
}

export function open({ main, address, store, signal }) {
  let fleet = null;
  let [rowsMax, problemsMax] = [ROWS, PROBLEMS];
  const view = { ...address };
  const sort = () => (Object.hasOwn(COLUMNS, view.sort) ? view.sort : 'health');
  // The address changes without an event, so that the search field keeps the focus.
  const change = (parameters) => {
    history.replaceState(null, '', write(Object.assign(view, parameters)));
    show();
  };
  const columns = Object.entries(COLUMNS).map(([name, column], at) => {
    const choose = () => change({ sort: name, reverse: name === sort() && !view.reverse && '1' });
    const heading = button(column.title, choose, { class: 'quiet', title: column.about });
    return { ...column, name, heading, isNumber: at > 1 };
  });
  const summary = el('div', null, el('h1', null, 'Asking the members …'));
  const problems = el('ul', { class: 'problems' });
  const stores = table({ title: 'Stores', columns, empty: 'No store matches.' });
  const label = 'Search by name or health';
  const search = el('input', {
    type: 'search',
    value: view.search,
    placeholder: label,
    'aria-label': label,
    oninput: () => change({ search: search.value }),
  });
  const order = el(
    'select',
    { 'aria-label': 'Order', onchange: () => change({ sort: order.value, reverse: null }) },
    columns.map(({ name }) => el('option', { value: name }, `Sort by ${name}`)),
  );
  const [allRows, allProblems] = [() => (rowsMax = Infinity), () => (problemsMax = Infinity)].map(
    (lift) => button('', () => lift() && show(), { hidden: true }),
  );
  stores.element.classList.add('fleet');
  const controls = el('div', { class: 'search' }, search, order);
  const trouble = el('div');
  main.append(summary, trouble, problems, allProblems, controls, stores.element, allRows);

  function show() {
    if (!fleet) return;
    const text = search.value.trim().toLowerCase();
    const matches = (row) => [row.name, row.health, words(row)].some((of) => of.includes(text));
    const rows = sorted((fleet.stores ?? []).filter(matches), sort());
    if (view.reverse) rows.reverse();
    const found = new Set(rows.map(({ name }) => name));
    const cards = withNotes(fleet).filter(
      (problem) => !text || !problem.stores || problem.stores.some((name) => found.has(name)),
    );
    update(summary, headline(fleet));
    update(problems, cards.slice(0, problemsMax).map(card));
    stores.element.classList.toggle('no-archive', !fleet.archived_count);
    stores.show(rows.slice(0, rowsMax));
    allRows.hidden = rows.length <= rowsMax;
    update(allRows, `Show all ${some(rows.length, 'store')}`);
    allProblems.hidden = cards.length <= problemsMax;
    update(allProblems, `Show all ${count(cards.length)}`);
    order.value = sort();
    for (const { name, heading, value } of columns) {
      const direction = Boolean(value) === Boolean(view.reverse) ? 'ascending' : 'descending';
      heading.parentElement.ariaSort = name === sort() ? direction : null;
    }
  }

  let asked = null;
  const forget = () => {
    fleet = null;
    asked = null;
    update(summary, noVerdict());
  };
  const parts = [problems, allProblems, stores.element, allRows];
  keepCurrent({ store, signal, seconds: SECONDS, trouble, parts, forget }, async () => {
    asked ??= await source(store);
    signal.throwIfAborted();
    if (asked !== 'default' && asked !== store) {
      return location.replace(write({ ...view, store: asked }));
    }
    fleet = await call('console/fleet', {}, { store: asked, signal });
    await findEndpoints();
    return show();
  });
}
