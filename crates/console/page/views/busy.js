// The view "Busy": the page of one store. It says why the store is slow or full, and which stores
// cause the load.

import { write } from '../parts/address.js';
import { keepCurrent } from '../parts/current.js';
import { el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { table } from '../parts/table.js';
import { rate } from '../parts/units.js';
import { report } from './report.js';

const SECONDS = 3;

export function open({ main, address, store, signal }) {
  const own = report({ address, store, signal });
  const stores = table({
    title: 'Stores',
    empty: 'No requests in the last minute, or your user may not see the stores.',
    columns: [
      {
        title: 'Store',
        cell: (row) => el('a', { href: write({ view: 'busy', store: row.store }) }, row.store),
      },
      { title: 'Reads/s', isNumber: true, cell: (row) => rate(row.reads_per_second ?? 0) },
      { title: 'Writes/s', isNumber: true, cell: (row) => rate(row.writes_per_second ?? 0) },
    ],
  });
  own.grid.append(stores.element);
  const trouble = el('div');
  main.append(el('h1', null, `Store ${store}`), trouble, own.element);
  keepCurrent({ store, signal, seconds: SECONDS, trouble, parts: [own.element] }, async () => {
    const asked = await own.refresh();
    stores.show((await call('console/busy', {}, { store: asked, signal })).stores ?? []);
  });
}
