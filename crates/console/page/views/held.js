// The view of leases, locks and watches: who holds what, since when, and who waits.

import { write } from '../parts/address.js';
import { fromBase64, prefixEnd, show } from '../parts/bytes.js';
import { keepCurrent } from '../parts/current.js';
import { button, el } from '../parts/dom.js';
import { wayToStart } from '../parts/problem.js';
import { call, now } from '../parts/request.js';
import { table, update } from '../parts/table.js';
import { count, leaseId, moment, some, span } from '../parts/units.js';

const SECONDS = 3;
const KEYS = 5;
const TABS = { leases: 'Leases', locks: 'Locks and elections', watches: 'Watches' };

const since = (time) =>
  Number(time ?? 0) ? el('span', { title: moment(time) }, span(now() - Number(time))) : 'unknown';

/** A time that can be longer than the members know. */
const atLeast = (time, isLonger) => (isLonger && time ? ['at least ', since(time)] : since(time));

/** The client that last granted or renewed a lease, or `null` if the page does not know it. */
function clientOf(client) {
  if (!client?.address && !client?.user) return null;
  const { address, user, last_seen_ms: seen } = client;
  return el(
    'span',
    { class: 'key', title: `Last grant or renewal of the lease: ${moment(seen)}` },
    [user, address].filter(Boolean).join(' at '),
  );
}

const keyLink = (store, key) =>
  el('a', { class: 'key', href: write({ view: 'keys', store, key }) }, show(key));

const leaseLink = (store, id) =>
  el('a', { class: 'key', href: write({ view: 'held', store, lease: id }) }, leaseId(id));

/** A lease is attached to these keys. Its end deletes all of them. */
function leaseKeys(store, lease) {
  const keys = (lease.keys ?? []).map(fromBase64);
  const more = Number(lease.key_count ?? 0) - keys.length;
  if (!keys.length) return more ? some(more, 'key') : 'nothing';
  return [
    el(
      'ul',
      { class: 'plain' },
      keys.map((key) => el('li', null, keyLink(store, key))),
    ),
    more > 0 &&
      el(
        'a',
        { href: write({ view: 'held', store, lease: lease.id }) },
        `and ${some(more, 'more key', 'more keys')}`,
      ),
  ].filter(Boolean);
}

function leases(address) {
  const { store, lease } = address;
  return {
    method: 'leases',
    request: { id: lease, keys_limit: lease ? 1000 : KEYS },
    rows: 'leases',
    title: lease ? `Lease ${leaseId(lease)}` : 'Leases',
    empty: lease
      ? 'This lease does not exist. It has ended, or it belongs to another store.'
      : 'This store has no leases that your user may see.',
    columns: [
      { title: 'Lease', cell: (row) => leaseLink(store, row.id) },
      { title: 'Last used by', cell: (row) => clientOf(row.client) ?? 'unknown' },
      {
        title: 'Exists for',
        isNumber: true,
        cell: ({ client }) => atLeast(client?.first_seen_ms, !client?.grant_seen),
      },
      {
        title: 'Ends in',
        isNumber: true,
        cell: (row) => (row.ttl === undefined ? 'unknown' : span(row.ttl * 1000)),
      },
      {
        title: 'Each renewal gives',
        isNumber: true,
        cell: (row) => span((row.granted_ttl ?? 0) * 1000),
      },
      { title: 'Its end deletes', cell: (row) => leaseKeys(store, row) },
    ],
  };
}

function locks({ store }) {
  const holder = ({ key, value, client }) => {
    const href = write({ view: 'keys', store, key: fromBase64(key) });
    const [proclaimed, who] = [show(fromBase64(value)), clientOf(client)];
    const link = el('a', { class: 'key', href }, proclaimed || (who ?? 'unknown client'));
    return proclaimed && who ? [link, ' from ', who] : [link];
  };
  return {
    method: 'locks',
    request: { waiting_limit: 10 },
    rows: 'locks',
    title: TABS.locks,
    empty: 'Nobody holds a lock or leads an election.',
    columns: [
      { title: 'Name', cell: (row) => el('span', { class: 'key' }, show(fromBase64(row.name))) },
      { title: 'Held by', cell: (row) => holder(row.owner ?? {}) },
      {
        title: 'Held for',
        isNumber: true,
        cell: (row) => atLeast(row.held_since_ms, row.held_longer),
      },
      { title: 'Lease', cell: (row) => leaseLink(store, row.owner?.lease) },
      { title: 'Fencing token', isNumber: true, cell: (row) => row.owner?.create_revision ?? '–' },
      {
        title: 'Waiting',
        cell: (row) => {
          const waiting = row.waiting ?? [];
          const more = (row.waiting_count ?? 0) - waiting.length;
          if (!row.waiting_count) return 'nobody';
          return [
            el(
              'ol',
              { class: 'plain' },
              waiting.map((client) =>
                el('li', null, ...holder(client), ' for ', since(client.since_ms)),
              ),
            ),
            more > 0 && `and ${count(more)} more`,
          ].filter(Boolean);
        },
      },
    ],
  };
}

/** The watched keys, in words. */
function range(store, row) {
  const [key, end] = [fromBase64(row.key), fromBase64(row.range_end)];
  if (!end) return keyLink(store, key);
  const prefix = (name) =>
    el(
      'a',
      { class: 'key', href: write({ view: 'keys', store, prefix: name }) },
      show(name) || 'all keys',
    );
  if (end === '\0' && (key === '' || key === '\0')) return prefix('');
  if (end === prefixEnd(key)) return [prefix(key), '…'];
  return el(
    'span',
    { class: 'key' },
    end === '\0' ? `from ${show(key)}` : `from ${show(key)} to ${show(end)}`,
  );
}

function watches({ store, members }) {
  return {
    method: 'watches',
    request: {},
    rows: 'watches',
    title: TABS.watches,
    empty: 'No client watches keys that your user may see.',
    columns: [
      { title: 'Keys', cell: (row) => range(store, row) },
      { title: 'Client', cell: (row) => el('span', { class: 'key' }, row.client || 'unknown') },
      { title: 'Open for', isNumber: true, cell: (row) => since(row.created_ms) },
      {
        title: 'Behind',
        cell: (row) => (Number(row.lag ?? 0) ? some(row.lag, 'revision') : 'up to date'),
      },
      {
        title: 'Member',
        cell: (row) => members.get(row.member_id) ?? BigInt(row.member_id ?? 0).toString(16),
      },
    ],
  };
}

export function open({ main, address, store, signal }) {
  const chosen = address.lease ? 'leases' : address.tab in TABS ? address.tab : 'leases';
  const members = new Map();
  const view = { leases, locks, watches }[chosen]({ ...address, store, members });
  const tabs = Object.entries(TABS).map(([tab, name]) =>
    el(
      'a',
      {
        href: write({ view: 'held', store: address.store, tab }),
        'aria-current': tab === chosen && 'true',
      },
      name,
    ),
  );
  const status = el('p', { role: 'status' });
  const rows = table(view);
  let pages = 1;
  const load = async () => {
    let [found, page, answer, silent] = [[], '', {}, new Set()];
    for (let number = 0; number < pages && (number === 0 || page); number += 1) {
      answer = await call(`console/${view.method}`, { ...view.request, page }, { store, signal });
      found = found.concat(answer[view.rows] ?? []);
      page = answer.next_page ?? '';
      for (const name of answer.silent_members ?? []) silent.add(name);
    }
    if (found.some(({ member_id: id }) => id && !members.has(id))) {
      const listed = await call('cluster/member/list', {}, { store, signal });
      for (const member of listed.members ?? []) members.set(member.ID, member.name);
    }
    rows.show(found);
    more.hidden = !page;
    const total =
      page &&
      answer.count &&
      `The first ${count(found.length)} of ${some(answer.count, 'lease')}. `;
    const missing = silent.size && `▲ No answer from ${[...silent].join(', ')}. `;
    update(status, [total, missing].filter(Boolean));
  };
  const more = button('Show more', () => {
    pages += 1;
    return refresh();
  });
  more.hidden = true;
  const trouble = el('div');
  const parts = [status, rows.element, more];
  main.append(
    el('h1', null, 'Who holds what'),
    el('nav', { class: 'tabs', 'aria-label': 'Kind' }, tabs),
    trouble,
    ...parts,
  );
  const way = wayToStart(address);
  const refresh = keepCurrent({ store, signal, seconds: SECONDS, trouble, parts, way }, load);
}
