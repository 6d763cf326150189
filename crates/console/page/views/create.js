// Creates a key.

import { write } from '../parts/address.js';
import { parse, show } from '../parts/bytes.js';
import { el } from '../parts/dom.js';
import { editor } from './editor.js';
import { propose } from './write.js';

export function createKey({ address, store, signal }) {
  const { edit, ...plain } = address;
  const input = el('input', {
    spellcheck: 'false',
    autocapitalize: 'none',
    value: show(address.prefix ?? ''),
  });
  let created = '';
  const review = async (next) => {
    const key = parse(input.value);
    input.setCustomValidity(key ? '' : 'Enter the name of the key.');
    if (!input.reportValidity()) return false;
    const seen = { revision: '0', value: null };
    if ((await propose({ store, key, seen, next, signal })) !== 'written') return false;
    created = key;
    return true;
  };
  const cancel = () => {
    location.hash = write({ ...plain, key: created });
  };
  const element = el(
    'article',
    null,
    el(
      'header',
      null,
      el('a', { class: 'back', href: write(plain) }, '‹ All keys'),
      el('h2', null, 'New key'),
    ),
    el('label', { class: 'name' }, 'Name', input),
    el(
      'p',
      { class: 'hint' },
      'Write \\n for a new line, \\\\ for a backslash and \\xff for the byte ff.',
    ),
    editor({ name: `${store} `, value: '', keyField: input, review, cancel }),
  );
  return { element };
}
