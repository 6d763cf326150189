// The view "Cluster": the nodes, the stores on them, moves, transactions across stores and the last
// back-ups.

import { write } from '../parts/address.js';
import { fromBase64, show } from '../parts/bytes.js';
import { copyButton } from '../parts/copy.js';
import { keepCurrent } from '../parts/current.js';
import { button, el } from '../parts/dom.js';
import { call, now } from '../parts/request.js';
import { table, tableText, update } from '../parts/table.js';
import { byName, count, moment, size, some, span } from '../parts/units.js';
import { addNode, changeMoves, drain, reducedWarning, resume } from './nodes.js';

const SECONDS = 3;

const nameOf = (node) => node.name || BigInt(node.id ?? 0).toString(16);

function stateOf(node) {
  if (node.lost) return el('span', { class: 'bad' }, '✕ Lost');
  if (!node.name) return el('span', { class: 'warn' }, '○ Not started');
  const draining = node.draining && (node.replicas ? 'Draining' : 'Drained');
  if (node.isDown) {
    const text = draining ? `✕ Down, ${draining.toLowerCase()}` : '✕ Down';
    return el('span', { class: 'bad', title: node.error }, text);
  }
  if (draining) return el('span', { class: 'warn' }, `${node.replicas ? '▲' : '○'} ${draining}`);
  return '● Active';
}

/**
 * The nodes, and whether they are down. The list of nodes needs a leader, so it is old or missing
 * if most nodes are down. The states of the members need no leader.
 */
function withStates({ nodes, members }) {
  const byId = new Map(members.map((member) => [member.id, member]));
  return (nodes ?? members).map((node) => {
    const member = byId.get(node.id);
    const isSilent = member ? !member.state : node.leaders === undefined;
    const isDown = Boolean(node.name) && isSilent;
    return { ...node, isListed: Boolean(nodes), isDown, error: member?.error };
  });
}

const countIfKnown = (node, field) => (node.isListed ? count(node[field]) : '–');

/** `mayChange()` says whether the user can change the cluster. */
function nodeTable(reload, mayChange) {
  const moving = ({ arriving, leaving }) =>
    [arriving && `${count(arriving)} arriving`, leaving && `${count(leaving)} leaving`]
      .filter(Boolean)
      .join(', ') || '–';
  return table({
    title: 'Nodes',
    empty: '',
    columns: [
      { title: 'Node', cell: (node) => el('strong', null, nameOf(node)) },
      { title: 'State', cell: stateOf },
      { title: 'Zone', cell: (node) => node.zone || '–' },
      { title: 'Weight', isNumber: true, cell: (node) => countIfKnown(node, 'weight') },
      { title: 'Replicas', isNumber: true, cell: (node) => countIfKnown(node, 'replicas') },
      { title: 'Moves', cell: moving },
      {
        title: 'Leads',
        isNumber: true,
        cell: (node) => (node.leaders === undefined ? '–' : some(node.leaders, 'store')),
      },
      {
        title: 'Action',
        cell: (node) => {
          if (!mayChange()) return '–';
          const [label, action] = node.draining ? ['Use again…', resume] : ['Drain…', drain];
          return button(label, () => action(node).then(reload), {
            class: 'quiet',
            'aria-label': `${label} ${nameOf(node)}`,
          });
        },
      },
    ],
  });
}

/** A used amount as a part of its limit. The cluster decides whether this is a problem. */
function part(used, all, isProblem) {
  const text = `${Math.round((100 * used) / all)} % of ${size(all)}`;
  return isProblem ? el('span', { class: 'warn' }, `▲ ${text}`) : text;
}

/** A column with a figure that a silent node does not report. */
const figure = (title, field, format) => ({
  title,
  isNumber: true,
  cell: (room) => (room[field] === undefined ? '–' : format(Number(room[field]), room)),
});

/** `has(room, kind)` says whether a node has a problem of this kind. */
const roomTable = (has) =>
  table({
    title: 'Room',
    empty: '',
    columns: [
      { title: 'Node', cell: (room) => el('strong', null, nameOf(room)) },
      { title: 'Pool', cell: (room) => room.pool || 'default' },
      figure('Data', 'stores_bytes', size),
      figure('Disk', 'disk_used_bytes', (used, room) =>
        part(used, used + Number(room.disk_free_bytes), has(room, 'disk')),
      ),
      figure('Memory', 'memory_used_bytes', (used, room) => {
        const limit = Number(room.memory_limit_bytes ?? 0);
        return limit ? part(used, limit, has(room, 'memory')) : size(used);
      }),
      figure('Load', 'load', (load) => load.toFixed(2)),
    ],
  });

/** What a node does for a store: a symbol and a word. */
function cell(store, { id, isDown }) {
  const is = (list) => (list ?? []).includes(id);
  if (isDown && is(store.nodes)) return ['✕', 'down'];
  if (store.leader_id === id) return ['★', is(store.leaving) ? 'leads, leaves' : 'leads'];
  if (is(store.arriving)) return ['→', 'arrives'];
  if (is(store.leaving)) return ['←', 'leaves'];
  return is(store.nodes) ? ['●', 'replica'] : ['', ''];
}

/** The stores as rows, and the nodes as columns. */
function picture(nodes, stores) {
  const row = (store) =>
    el(
      'tr',
      null,
      el(
        'th',
        { scope: 'row' },
        el('a', { class: 'key', href: write({ view: 'busy', store: store.name }) }, store.name),
        store.state && store.state !== 'active' && el('small', null, ` ${store.state}`),
      ),
      nodes.map((node) => {
        const [symbol, word] = cell(store, node);
        return el(
          'td',
          {
            class: word && `held ${word.split(',')[0]}`,
            title: word && `${store.name} on ${nameOf(node)}: ${word}`,
          },
          el('span', { 'aria-hidden': 'true' }, symbol),
          el('span', { class: 'offscreen' }, word),
        );
      }),
    );
  return el(
    'table',
    { class: 'picture' },
    el(
      'thead',
      null,
      el(
        'tr',
        null,
        el('th', null, 'Store'),
        nodes.map((node) => el('th', { scope: 'col' }, nameOf(node))),
      ),
    ),
    el('tbody', null, stores.map(row)),
  );
}

const transactions = () =>
  table({
    title: 'Transactions that wait for their outcome',
    empty: 'None. Transactions across stores usually finish within milliseconds.',
    columns: [
      { title: 'Store', cell: (part) => part.store },
      { title: 'Waits for', isNumber: true, cell: (part) => span(part.prepared_ms ?? 0) },
      { title: 'Decided by', cell: (part) => part.decided_by },
      { title: 'Locks', isNumber: true, cell: (part) => count(part.locks) },
      {
        title: 'First key',
        cell: (part) => el('span', { class: 'key' }, show(fromBase64(part.first_key)) || '–'),
      },
      { title: 'Transaction', cell: (part) => el('span', { class: 'key' }, part.transaction) },
    ],
  });

const backups = () =>
  table({
    title: 'Back-ups',
    empty: 'No member makes scheduled back-ups.',
    columns: [
      { title: 'Member', cell: nameOf },
      {
        title: 'Last back-up',
        cell: ({
          state: {
            backups: { saved_ms: saved, overdue },
          },
        }) =>
          [
            overdue && el('span', { class: 'warn' }, '▲ Overdue: '),
            saved
              ? el('span', { title: moment(saved) }, `${span(now() - Number(saved))} ago`)
              : 'none since the start',
          ].filter(Boolean),
      },
      {
        title: 'Failed since the start',
        isNumber: true,
        cell: ({ state }) =>
          state.backups.failed
            ? el('span', { class: 'bad' }, `✕ ${count(state.backups.failed)}`)
            : '0',
      },
    ],
  });

/** The elements of a panel that show its answer. */
const contentOf = (panel) => panel.querySelectorAll(':scope > :not(header), header button');

export function open({ main, signal }) {
  let pages = 1;
  let isStopped = false;
  let isRoot = false;
  const known = { nodes: null, members: [], problems: [], stores: null };
  const reload = () => Promise.all([loadNodes(), loadStores()]);
  const room = roomTable(({ id }, wanted) =>
    known.problems.some(({ kind, member_id: member }) => kind === wanted && member === id),
  );
  const nodes = nodeTable(reload, () => isRoot);
  const down = el('p', { class: 'notice bad', role: 'status', hidden: true });
  const moves = el('p', { role: 'status' });
  const toggle = button('', () => changeMoves(!isStopped).then(reload));
  const drawn = el('div', { class: 'scroll' });
  const legend = el(
    'p',
    { class: 'hint' },
    '★ leads   ● has a replica   → arrives   ← leaves   ✕ is down. The store default has a replica on every node.',
  );
  const more = button('Show more stores', () => {
    pages += 1;
    return loadStores();
  });
  more.hidden = true;
  const heading = el('h2', null, 'Stores on nodes');
  const [prepared, saved] = [transactions(), backups()];
  const add = button('Add a node…', () => addNode().then(reload));
  const actions = el('div', { class: 'actions', hidden: true }, add, toggle);
  const copy = copyButton('Copy as text', () => tableText(drawn.querySelectorAll('tr')));
  const header = el('header', null, heading, copy);
  const placement = el('section', { class: 'panel' }, header, drawn, more, legend);
  const silent = el('p', { role: 'status', hidden: true });
  prepared.element.append(silent);
  main.append(
    el('header', { class: 'section' }, el('h1', null, 'Cluster'), actions),
    down,
    moves,
    nodes.element,
    room.element,
    placement,
    prepared.element,
    saved.element,
  );

  const draw = () => {
    const all = withStates(known);
    nodes.show(all);
    const names = all.filter((node) => node.isDown).map(nameOf);
    down.hidden = !names.length;
    const advice = el('a', { href: write({ view: 'now' }) }, 'See what to do.');
    update(down, [`▲ No answer from ${names.join(', ')}. `, advice]);
    if (!known.stores) return;
    update(
      drawn,
      known.stores.length
        ? picture(all, known.stores)
        : el('p', { class: 'empty' }, 'The cluster has only the store default.'),
    );
  };
  /** Each panel waits and fails alone, so the other panels keep working. */
  const follow = (panel, { parts = contentOf(panel), forget }, load) => {
    const trouble = el('div');
    panel.querySelector('header').after(trouble);
    return keepCurrent(
      { store: 'default', signal, seconds: SECONDS, trouble, parts, forget },
      load,
    );
  };
  const forgetNodes = () => {
    known.nodes = null;
    isRoot = false;
    draw();
  };
  const forgetMembers = () => {
    known.members = [];
    known.problems = [];
    draw();
  };
  // Without the list of nodes, the table still shows the states of the members.
  const ofNodes = { parts: [actions, moves], forget: forgetNodes };
  const loadNodes = follow(nodes.element, ofNodes, async () => {
    const listed = await call('nodes/list', {}, { signal });
    // The user can have changed, because each call can ask for a login.
    isRoot = Boolean((await call('console/caller', {}, { signal })).is_root);
    actions.hidden = !isRoot;
    isStopped = Boolean(listed.moves_stopped);
    toggle.textContent = isStopped ? 'Resume the moves' : 'Stop the moves';
    const moving = listed.nodes.reduce((sum, node) => sum + (node.arriving ?? 0), 0);
    const progress = isStopped
      ? `▲ The moves are stopped. ${some(moving, 'replica')} would move.`
      : moving
        ? `${some(moving, 'replica')} must still move.`
        : '';
    moves.textContent =
      `${progress} ${reducedWarning(listed)}`.trim() || 'All replicas are in their places.';
    known.nodes = byName(listed.nodes);
    draw();
  });
  follow(room.element, {}, async () => {
    const { list, rooms = [] } = await call('room/survey', {}, { signal });
    room.show(byName(rooms.map((figures, at) => ({ ...figures, name: list.nodes[at].name }))));
  });
  const loadStores = follow(placement, {}, async () => {
    let [stores, page, total] = [[], '', 0];
    for (let number = 0; number < pages && (number === 0 || page); number += 1) {
      const answer = await call('console/placement', { page }, { signal });
      stores = stores.concat(answer.stores ?? []);
      [page, total] = [answer.next_page ?? '', answer.count];
    }
    more.hidden = !page;
    heading.textContent = `Stores on nodes${page ? `: ${count(stores.length)} of ${count(total)}` : ''}`;
    known.stores = stores;
    draw();
  });
  follow(prepared.element, {}, async () => {
    const answer = await call('transactions/list', {}, { signal });
    prepared.show(answer.parts ?? []);
    const names = answer.silent_members ?? [];
    silent.hidden = !names.length;
    update(silent, `▲ No answer from ${names.join(', ')}. The stores that they lead are missing.`);
  });
  follow(saved.element, { forget: forgetMembers }, async () => {
    const { members, problems = [] } = await call('console/now', {}, { signal });
    known.members = byName(members);
    known.problems = problems;
    saved.show(known.members.filter((member) => member.state?.backups));
    draw();
  });
}
