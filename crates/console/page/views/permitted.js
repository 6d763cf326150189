// Lists the keys that a user can read. A user without the role `root` often cannot see the list of
// all keys, and needs a place to begin.

import { fromBase64, prefixEnd, show } from '../parts/bytes.js';
import { el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import * as session from '../parts/session.js';

/** The prefixes and single keys that the user's roles allow to read. */
async function readable(store, signal) {
  const { roles = [] } = await call(
    'auth/user/get',
    { name: session.user(store) },
    { store, signal },
  );
  const found = await Promise.all(
    roles.map((role) => call('auth/role/get', { role }, { store, signal })),
  );
  const permissions = found
    .flatMap(({ perm = [] }) => perm)
    .filter(({ permType }) => permType !== 'WRITE');
  return permissions.map(({ key, range_end: end }) => {
    const [first, last] = [fromBase64(key), fromBase64(end)];
    return { key: first, keys: last ? 1 : 0, isWhole: !last || last === prefixEnd(first) };
  });
}

/** Links to the keys that the user can read. `link(row)` returns the address of a row. */
export async function permitted(store, signal, link) {
  const found = session.user(store) ? await readable(store, signal) : [];
  const rows = found.filter(({ isWhole }) => isWhole);
  if (!rows.length) return '';
  return el(
    'div',
    { class: 'notice' },
    el('p', null, 'Your roles allow you to read:'),
    el(
      'ul',
      { class: 'plain' },
      rows.map((row) =>
        el('li', null, el('a', { class: 'key', href: link(row) }, show(row.key), row.keys && '…')),
      ),
    ),
  );
}
