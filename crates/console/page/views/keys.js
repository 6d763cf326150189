// The view "Keys": a list of keys beside the chosen key.

import { write } from '../parts/address.js';
import { parse, show } from '../parts/bytes.js';
import { keepCurrent } from '../parts/current.js';
import { el } from '../parts/dom.js';
import { replace } from '../parts/focus.js';
import { createKey } from './create.js';
import { openKey } from './key.js';
import { keyList } from './key-list.js';

const SEPARATOR = '/';

/** The folder that contains a key or a folder. */
const parent = (name) => name.slice(0, name.slice(0, -1).lastIndexOf(SEPARATOR) + 1);

/** A link to each folder above the prefix. */
function path(prefix, link) {
  const links = [el('a', { href: link({ prefix: '' }) }, 'All keys')];
  for (let at = prefix.indexOf(SEPARATOR); at >= 0; at = prefix.indexOf(SEPARATOR, at + 1)) {
    const from = prefix.lastIndexOf(SEPARATOR, at - 1) + 1;
    const name = show(prefix.slice(at ? from : 0, at + 1));
    links.push(el('a', { href: link({ prefix: prefix.slice(0, at + 1) }) }, name));
  }
  return links;
}

export function open({ main, address: first, store, signal }) {
  let address = first;
  let list;
  let listed;
  let closing = new AbortController();
  let listing = new AbortController();
  const prefixOf = ({ prefix, key }) => prefix ?? (key ? parent(key) : '');
  const link = (changes) =>
    write({ view: 'keys', store: address.store, flat: address.flat, ...changes });

  const input = el('input', {
    type: 'search',
    spellcheck: 'false',
    autocapitalize: 'none',
    placeholder: 'Keys that begin with …',
    'aria-label': 'Prefix',
  });
  let typing;
  signal.addEventListener('abort', () => clearTimeout(typing));
  input.addEventListener('input', () => {
    clearTimeout(typing);
    // Replace the address, so that the button "Back" does not stop at every letter.
    typing = setTimeout(() => location.replace(link({ prefix: parse(input.value) })), 200);
  });
  input.addEventListener('keydown', (event) => {
    if (event.key !== 'ArrowDown') return;
    event.preventDefault();
    list.focus();
  });
  const search = (event) => {
    if (event.key !== '/' || event.target.closest('input, textarea, select, dialog')) return;
    event.preventDefault();
    input.focus();
  };
  document.addEventListener('keydown', search, { signal });
  const folders = el('input', {
    type: 'checkbox',
    onchange: () => {
      location.hash = link({ prefix: prefixOf(address), flat: folders.checked ? '' : '1' });
    },
  });
  const crumbs = el('nav', { class: 'path', 'aria-label': 'Folders above' });
  const place = el('div', { class: 'place' });
  const pane = el('div', { class: 'pane', tabindex: -1 });
  const create = el('a', { class: 'button' }, 'New key');
  const view = el(
    'div',
    { class: 'keys' },
    el(
      'section',
      { class: 'browser' },
      el('div', { class: 'finder' }, input, create),
      el('div', { class: 'finder' }, crumbs, el('label', { class: 'check' }, folders, 'Folders')),
      place,
    ),
    pane,
  );
  main.append(view);

  const showList = () => {
    const prefix = prefixOf(address);
    const wanted = `${address.flat ?? ''} ${prefix}`;
    if (listed === wanted) return list.refresh();
    listed = wanted;
    listing.abort();
    listing = new AbortController();
    list = keyList({
      store,
      prefix,
      separator: address.flat ? '' : SEPARATOR,
      signal: AbortSignal.any([signal, listing.signal]),
      link: ({ key, keys }) => (keys ? link({ prefix: key }) : link({ prefix, key })),
      isChosen: ({ key, keys }) => !keys && key === address.key,
    });
    // After Enter on a folder, the arrow keys go on in the folder.
    const hadFocus = place.contains(document.activeElement);
    replace(place, list.element);
    if (hadFocus) list.focus();
    if (document.activeElement !== input) input.value = show(prefix);
    replace(crumbs, ...path(prefix, link));
    create.href = link({ prefix, edit: '1' });
    folders.checked = !address.flat;
    return undefined;
  };

  const readPane = async (current) => {
    const common = { store, signal: current };
    if (address.key) {
      const whole = { ...address, prefix: prefixOf(address) };
      return (await openKey({ ...common, address: whole, reload: showPane })).element;
    }
    if (address.edit) return createKey({ ...common, address }).element;
    return el('p', { class: 'empty' }, 'Choose a key to see its value and its history.');
  };
  const showPane = () => {
    closing.abort();
    closing = new AbortController();
    const current = AbortSignal.any([signal, closing.signal]);
    view.classList.toggle('open', Boolean(address.key || address.edit));
    pane.ariaBusy = 'true';
    const put = (element) => {
      pane.ariaBusy = null;
      if (pane.firstChild !== element) replace(pane, element);
    };
    const href = link({ prefix: address.prefix, key: address.key });
    const way = (address.revision || address.against) && { label: 'Show the current state', href };
    const trouble = el('div');
    const forget = () => put(trouble);
    const refresh = keepCurrent({ store, signal: current, trouble, way, forget }, async () => {
      const element = await readPane(current);
      current.throwIfAborted();
      put(element);
      // The user may have just created or deleted the key.
      list.update();
    });
    return refresh();
  };

  /** Shows another address of the same store. */
  const move = (next) => {
    address = next;
    showList();
    return showPane();
  };
  move(first);
  return { move };
}
