// Compares the shown value of a key with its value at another revision.

import { write } from '../parts/address.js';
import { fromBase64 } from '../parts/bytes.js';
import { changes } from '../parts/changes.js';
import { el } from '../parts/dom.js';
import { changeBefore } from './history.js';
import { readKey } from './read-key.js';

function choice({ address, history, chosen }, against) {
  const others = history.changes.filter((change) => change.revision !== chosen);
  // The list has only the changes that the page has loaded.
  if (!others.some((change) => change.revision === against)) others.push({ revision: against });
  const options = others.map(({ revision, deleted }) => {
    const name = `revision ${revision}${deleted ? ' (deleted)' : ''}`;
    return el('option', { value: revision, selected: revision === against }, name);
  });
  const select = el('select', { id: 'against' }, options);
  select.addEventListener('change', () => {
    location.hash = write({ ...address, against: select.value });
  });
  return el('label', { class: 'against' }, 'From ', select, ` to revision ${chosen}`);
}

/** The differences to the revision that the address names, or else to the previous one. */
export async function comparison(shown) {
  const { address, store, history, chosen, kv, value, signal } = shown;
  const { key } = address;
  const against =
    address.against ?? (await changeBefore({ store, key, revision: chosen, signal }))?.revision;
  if (!against) {
    const why =
      kv.version === '1'
        ? 'The key did not exist before.'
        : 'Older values have been removed by a compaction.';
    return el('div', null, el('p', { class: 'empty' }, why), await changes(null, value));
  }
  const { compacted } = history;
  const old = await readKey({ store, key, revision: against, compacted, signal });
  const before = old ? fromBase64(old.value) : null;
  return el('div', null, choice(shown, against), await changes(before, value));
}
