// The view "Busy": which prefixes, clients and stores cause the load.

import { write } from '../parts/address.js';
import { fromBase64, show } from '../parts/bytes.js';
import { el } from '../parts/dom.js';
import { call, repeat } from '../parts/request.js';
import { table, update } from '../parts/table.js';
import { rate } from '../parts/units.js';

const SECONDS = 3;

const reads = (row) => row.reads_per_second ?? 0;
const writes = (row) => row.writes_per_second ?? 0;
const total = (row) => reads(row) + writes(row);

/** A table of loads. The bar shows the share of the busiest row. */
function loads(title, name, cell, empty) {
  let most = 1;
  const bar = (row) =>
    el('span', { class: 'bar', '--share': (total(row) / most).toFixed(3), 'aria-hidden': 'true' });
  const view = table({
    title,
    empty,
    columns: [
      { title: name, cell: (row) => [cell(row), bar(row)] },
      { title: 'Reads/s', isNumber: true, cell: (row) => rate(reads(row)) },
      { title: 'Writes/s', isNumber: true, cell: (row) => rate(writes(row)) },
    ],
  });
  const show = (rows = []) => {
    const sorted = rows.toSorted((a, b) => total(b) - total(a));
    most = Math.max(1, ...sorted.map(total));
    view.show(sorted);
  };
  return { element: view.element, show };
}

export function open({ main, address, store, signal }) {
  const prefixes = loads(
    'Prefixes',
    'Keys',
    (row) => {
      const prefix = fromBase64(row.prefix);
      return el(
        'a',
        { class: 'key', href: write({ view: 'keys', store: address.store, prefix }) },
        show(prefix) || 'all keys',
      );
    },
    'No requests for keys in the last minute.',
  );
  const clients = loads(
    'Clients',
    'Address',
    (row) => el('span', { class: 'key' }, row.address || 'Unix socket'),
    'No clients in the last minute, or your user may not see them.',
  );
  const stores = loads(
    'Stores',
    'Store',
    (row) => el('a', { href: write({ view: 'busy', store: row.store }) }, row.store),
    'No requests in the last minute, or your user may not see the stores.',
  );
  const silent = el('p', { role: 'status' });
  main.append(
    el('h1', null, 'What is busy'),
    el(
      'p',
      { class: 'lead' },
      `Estimates for the last minute. Prefixes and clients belong to the store ${store}.`,
    ),
    silent,
    el('div', { class: 'columns' }, prefixes.element, clients.element, stores.element),
  );
  return repeat(SECONDS, signal, async () => {
    const busy = await call('console/busy', {}, { store, signal });
    prefixes.show(busy.prefixes);
    clients.show(busy.clients);
    stores.show(busy.stores);
    const names = busy.silent_members ?? [];
    update(
      silent,
      names.length ? `▲ No answer from ${names.join(', ')}. Their requests do not count.` : '',
    );
  });
}
