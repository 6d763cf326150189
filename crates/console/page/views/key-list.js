// The list of keys with a prefix. It loads the keys page by page while the user scrolls.
//
// The list is live: every few seconds, it reads the rows around the visible ones again. It marks
// the rows that have changed since it was opened.

import { fromBase64, prefixEnd, show, toBase64 } from '../parts/bytes.js';
import { copyButton, rowsText } from '../parts/copy.js';
import { keepCurrent } from '../parts/current.js';
import { el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { Rows } from '../parts/rows.js';
import { update } from '../parts/table.js';
import { size, some } from '../parts/units.js';
import { permitted } from './permitted.js';

const PAGE = 1000;
/** Rows that are loaded before the user reaches them. */
const AHEAD = 500;
const SECONDS = 2;
/** An update reads this many rows, of which some are above the visible ones. */
const UPDATED = 200;
const ABOVE = 50;
/**
 * After an update, the list rests this many times as long as the update took. Counting a million
 * keys every two seconds would be a load for the store.
 */
const REST = 10;
const REST_MS_MAX = 20_000;

/** The number of keys in these rows. */
const keysIn = (items) => items.reduce((sum, item) => sum + (item.keys || 1), 0);

/** The page that begins at a key, in the newest revision. See `revision_and_key` in `paging.rs`. */
const pageAt = (key) =>
  `0.${toBase64(key).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')}`;

const isSame = (a, b) => ['key', 'keys', 'revision'].every((field) => a[field] === b?.[field]);

const detail = (item) => (item.keys ? some(item.keys, 'key') : size(item.bytes));

/**
 * Creates the list. `link(row)` returns the address of a row, and `isChosen(row)` says whether the
 * page shows this key now.
 */
export function keyList({ store, prefix, separator, signal, link, isChosen }) {
  let found = [];
  let page = '';
  let isComplete = false;
  let hasFailed = false;
  /** The number of rows that the list should load. */
  let needed = AHEAD;
  let passed = 0;
  let total = 0;
  /** The revision at which the list was opened. */
  let opened;
  let restsUntil = 0;
  const summary = el('p', { class: 'count', role: 'status' });
  const trouble = el('div');
  const alternatives = el('div');

  const row = (index) => {
    const item = found[index];
    if (!item) return el('div', { class: 'row waiting' }, '…');
    const name = show(item.key.slice(prefix.length)) || '(the prefix itself)';
    return el(
      'div',
      { class: `row${item.keys ? ' folder' : ''}${item.isChanged ? ' changed' : ''}` },
      el(
        'a',
        { href: link(item), 'aria-current': isChosen(item) && 'true', title: show(item.key) },
        name,
      ),
      item.isChanged && el('mark', null, item.keys ? 'changed' : `revision ${item.revision}`),
      el('span', null, detail(item)),
    );
  };
  const rows = new Rows({
    label: 'Keys',
    row,
    wanted: (last) => {
      needed = last + AHEAD;
      if (lacksRows() && !hasFailed) refresh();
    },
  });

  /**
   * The number of rows, as far as it is known. Keys in folders that are not loaded yet count too.
   */
  const expected = () => found.length + (isComplete || hasFailed ? 0 : Math.max(1, total - passed));
  const lacksRows = () => !isComplete && found.length < needed;

  const describe = () => {
    const folders = found.filter((item) => item.keys).length;
    const text = total
      ? `${some(total, 'key')}${folders && isComplete ? ` in ${some(folders, 'folder')}` : ''}`
      : 'No keys';
    // A screen reader announces each assignment.
    if (summary.textContent !== text) summary.textContent = text;
  };

  const read = async (from, limit) => {
    const request = { prefix: toBase64(prefix), separator: toBase64(separator), limit, page: from };
    const answer = await call('console/keys', request, { store, signal });
    opened ??= Number(answer.revision);
    const items = (answer.rows ?? []).map((item) => ({
      key: fromBase64(item.key),
      keys: Number(item.key_count ?? 0),
      bytes: Number(item.value_bytes ?? 0),
      revision: item.mod_revision,
      isChanged: Number(item.mod_revision) > opened,
    }));
    return { items, next: answer.next_page ?? '' };
  };
  const loadPage = async () => {
    const { items, next } = await read(page, PAGE);
    const from = found.length;
    found.push(...items);
    passed += keysIn(items);
    page = next;
    isComplete = !page;
    rows.show(expected(), from);
  };
  /** Replaces the rows around the visible ones by their present state. */
  const readAgain = async () => {
    const from = Math.max(0, Math.min(rows.top, found.length) - ABOVE);
    const fresh = [];
    let next = from ? pageAt(found[from].key) : '';
    do {
      const answer = await read(next, UPDATED - fresh.length);
      fresh.push(...answer.items);
      next = answer.next;
    } while (next && fresh.length < UPDATED);
    let to = next ? from : found.length;
    while (to < found.length && found[to].key <= fresh.at(-1).key) to += 1;
    const old = found.slice(from, to);
    if (old.length === fresh.length && old.every((item, at) => isSame(item, fresh[at]))) return;
    const before = new Map(old.map((item) => [item.key, item]));
    // A folder has no revision, so only its number of keys shows a change.
    for (const folder of fresh.filter((item) => item.keys)) {
      const known = before.get(folder.key);
      folder.isChanged = known ? known.isChanged || known.keys !== folder.keys : isComplete;
    }
    if (to === found.length) {
      page = next;
      isComplete = !page;
    }
    found.splice(from, old.length, ...fresh);
    passed += keysIn(fresh) - keysIn(old);
    const moved = (index) => {
      if (index < from) return index;
      if (index >= to) return index + fresh.length - old.length;
      return from + fresh.filter((item) => item.key < old[index - from].key).length;
    };
    rows.show(expected(), from, moved);
  };
  const countKeys = async () => {
    const range = {
      key: toBase64(prefix || '\0'),
      range_end: toBase64(prefixEnd(prefix)),
      count_only: true,
      serializable: true,
    };
    total = Number((await call('kv/range', range, { store, signal })).count ?? 0);
  };
  const load = async () => {
    if (lacksRows()) {
      if (!found.length) await countKeys();
      while (lacksRows()) await loadPage();
    } else if (hasFailed || performance.now() >= restsUntil) {
      const began = performance.now();
      await countKeys();
      await readAgain();
      restsUntil = performance.now() + Math.min(REST * (performance.now() - began), REST_MS_MAX);
    }
    if (hasFailed) {
      hasFailed = false;
      update(alternatives, null);
      rows.show(expected(), found.length);
    }
    describe();
  };
  /** The rows stay while the store is only out of reach. After a refusal, the list begins anew. */
  const forget = async ({ kind }) => {
    hasFailed = true;
    summary.textContent = '';
    if (kind !== 'waiting') {
      [found, page, isComplete, passed, opened] = [[], '', false, 0, undefined];
    }
    rows.show(found.length, found.length);
    if (kind !== 'denied') return;
    const links = await permitted(store, signal, link).catch(() => null);
    if (hasFailed) update(alternatives, links);
  };
  const refresh = keepCurrent({ store, signal, seconds: SECONDS, trouble, forget }, load);

  /** The loaded rows as text, with a tab between the cells. */
  const text = () => {
    const lines = found.map((item) => [show(item.key), detail(item)]);
    const rest = page ? [['… and more keys that the page has not loaded']] : [];
    return rowsText([['Key', 'Size'], ...lines, ...rest]);
  };
  const header = el('header', null, summary, copyButton('Copy as text', text));

  return {
    element: el('div', { class: 'list' }, header, trouble, alternatives, rows.element),
    /** Shows the present state of the visible rows. */
    update: refresh,
    /** Moves the focus to the first row. */
    focus: () => rows.focus(0),
    /** Marks the chosen key again. */
    refresh: () => rows.show(expected(), 0),
  };
}
