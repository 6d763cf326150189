// The view "Now": whether everything is well, what is wrong, and what to do.

import { chart } from '../parts/chart.js';
import { findEndpoints, withCommands } from '../parts/commands.js';
import { keepCurrent } from '../parts/current.js';
import { el } from '../parts/dom.js';
import { wayToStart } from '../parts/problem.js';
import { call, now as nodeTime } from '../parts/request.js';
import { table, update } from '../parts/table.js';
import { byName, count, micros, moment, size, some, span } from '../parts/units.js';
import { write } from '../parts/address.js';

const SECONDS = 3;
const POINTS_MAX = 600;
const BADGES = {
  critical: ['bad', '✕ Critical'],
  warning: ['warn', '▲ Warning'],
  note: ['note', 'Note'],
};

/** The large line at the top of a view. */
export const verdict = (colour, symbol, title, details) =>
  el(
    'div',
    { class: `headline ${colour}` },
    el('span', { class: 'symbol', 'aria-hidden': 'true' }, symbol),
    el('div', null, el('h1', null, title), el('p', null, details)),
  );

/** Takes the place of the verdict while the page gets no answer. */
export const noVerdict = () =>
  verdict('hint', '?', 'The state is unknown', 'The page has no current report.');

function headline(now) {
  const silent = now.members.filter((member) => !member.state).length;
  const leaderId = now.members.find((member) => member.state?.leader_id)?.state.leader_id;
  const leader = now.members.find((member) => member.id === leaderId);
  const problems = now.problems?.length ?? 0;
  const severity = problems ? (BADGES[now.problems[0].severity]?.[0] ?? 'warn') : 'good';
  const symbol = { bad: '✕', warn: '▲', good: '✓' }[severity];
  const all = now.members.length;
  return verdict(severity, symbol, problems ? some(problems, 'problem') : 'All is well', [
    silent
      ? `${all - silent} of ${some(all, 'member')} answer. `
      : `${some(all, 'member')} ${all === 1 ? 'answers' : 'answer'}. `,
    leader ? `${nameOf(leader)} leads the store default.` : 'The store default has no leader.',
  ]);
}

/** The problems of an answer, and then its notes, which do not change the verdict. */
export const withNotes = ({ problems = [], notes = [] }) => [
  ...problems,
  ...notes.map((note) => ({ ...note, severity: 'note' })),
];

export function problemCard({ severity, what, remedy }) {
  const [kind, label] = BADGES[severity] ?? BADGES.warning;
  return el(
    'li',
    { class: `notice ${kind}` },
    el('span', { class: 'badge' }, label),
    el('p', null, el('strong', null, what)),
    remedy && el('p', null, withCommands(remedy)),
  );
}

const nameOf = (member) => member.name || `member ${BigInt(member.id).toString(16)}`;

/** The role of a member, with a symbol. */
function role(member) {
  if (!member.state) return el('span', { class: 'bad', title: member.error }, '✕ No answer');
  if (member.state.leader_id === member.id) return el('span', null, '★ Leader');
  if (member.is_learner) return el('span', null, '○ Learner');
  return member.state.leader_id
    ? el('span', null, '● Follower')
    : el('span', { class: 'bad' }, '✕ Knows no leader');
}

/** The size of data as a part of its quota. The cluster decides whether this is a problem. */
export function fill({ size_bytes: used, quota_bytes: quota, problems = [] }) {
  if (!quota) return size(used);
  const share = Number(used ?? 0) / Number(quota);
  return [
    `${size(used)} of ${size(quota)} `,
    el('meter', {
      value: share,
      high: problems.some((kind) => ['almost-full', 'full'].includes(kind)) && 0,
      optimum: 0,
      'aria-label': `${Math.round(share * 100)} %`,
    }),
  ];
}

/** Columns of the table. Members that do not answer have only a name and a role. */
function columns(answering) {
  const state = (title, cell, isNumber) => ({
    title,
    isNumber,
    cell: (member) => (member.state ? cell(member.state, member) : '–'),
  });
  return [
    {
      title: 'Member',
      cell: (member) =>
        [
          el('strong', null, nameOf(member)),
          member.id === answering() && el('small', null, ' this page'),
        ].filter(Boolean),
    },
    { title: 'Role', cell: role },
    state('Behind', ({ lag }) => (Number(lag ?? 0) ? some(lag, 'entry', 'entries') : 'up to date')),
    state('Log sync, 99 %', ({ sync_p99_us: time }) => (time ? micros(time) : '–'), true),
    state('Data', fill),
    state('Clients', ({ connections }) => count(connections), true),
    state('Watches', ({ watches }) => count(watches), true),
    state(
      'Runs for',
      ({ started_ms: from }) =>
        el('span', { title: `since ${moment(from)}` }, span(nodeTime() - Number(from))),
      true,
    ),
    state('Version', ({ version }) => version),
  ];
}

function charts() {
  const number = (name) => (point) => point[name] ?? 0;
  // A second without requests has no durations.
  const format = (time) => (time ? micros(time) : '–');
  const times = (title, lines) => chart({ title, lines, format, least: 100 });
  return [
    chart({
      title: 'Requests per second',
      least: 10,
      format: count,
      lines: [
        { name: 'reads', value: number('reads') },
        { name: 'writes', value: number('writes') },
        { name: 'errors', value: number('errors') },
      ],
    }),
    times('Duration of reads', [
      { name: '99 % within', value: number('read_p99_us') },
      { name: 'half within', value: number('read_p50_us') },
    ]),
    times('Duration of writes', [
      { name: '99 % within', value: number('write_p99_us') },
      { name: 'half within', value: number('write_p50_us') },
    ]),
    times('Log syncs and pauses', [
      { name: '99 % of syncs within', value: number('sync_p99_us') },
      { name: 'longest pause', value: (point) => (point.pause_ms ?? 0) * 1000 },
    ]),
  ];
}

export function open({ main, address: first, signal }) {
  let address = first;
  let answering;
  let charting = new AbortController();
  const summary = el('div', { role: 'status' }, el('h1', null, 'Asking the members …'));
  const problems = el('ul', { class: 'problems' });
  const members = table({ title: 'Members', columns: columns(() => answering), empty: '' });
  const drawings = charts();
  const choice = el('nav', { class: 'tabs', 'aria-label': 'Member of the charts' });
  const trouble = el('div');
  const troubleOfCharts = el('div');
  const grid = el(
    'div',
    { class: 'charts' },
    drawings.map(({ element }) => element),
  );
  const header = el('header', { class: 'section' }, el('h2', null, 'The last minutes'), choice);
  const parts = [problems, members.element, header, troubleOfCharts, el('div', null, grid)];
  main.append(summary, trouble, ...parts);

  const showMembers = async () => {
    const now = await call('console/now', {}, { signal });
    await findEndpoints();
    now.members = byName(now.members);
    answering = now.member_id;
    update(summary, headline(now));
    update(problems, withNotes(now).map(problemCard));
    members.show(now.members);
    const chosen = address.member ?? answering;
    update(
      choice,
      now.members.map((member) => {
        const current = member.id === chosen && 'true';
        return el(
          'a',
          { href: write({ ...address, member: member.id }), 'aria-current': current },
          nameOf(member),
        );
      }),
    );
  };
  const forget = () => update(summary, noVerdict());
  const common = { store: 'default', seconds: SECONDS };
  const refresh = keepCurrent({ ...common, signal, trouble, parts, forget }, showMembers);

  /** Shows the charts of another member. A member that does not answer delays only its charts. */
  const move = (next) => {
    address = next;
    charting.abort();
    charting = new AbortController();
    const own = { signal: AbortSignal.any([signal, charting.signal]) };
    const place = { trouble: troubleOfCharts, parts: [grid], way: wayToStart(address) };
    let points = [];
    for (const drawing of drawings) drawing.show(points);
    keepCurrent({ ...common, ...own, ...place }, async () => {
      const request = { member_id: next.member ?? '0', after_ms: String(points.at(-1)?.time ?? 0) };
      const { points: fresh = [] } = await call('console/series', request, own);
      points = [...points, ...fresh.map((point) => ({ ...point, time: Number(point.time_ms) }))];
      points = points.slice(-POINTS_MAX);
      for (const drawing of drawings) drawing.show(points);
    });
    refresh();
  };
  move(first);
  return { move };
}
