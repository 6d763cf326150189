// The list of keys with a prefix. It loads the keys page by page while the user scrolls.

import { fromBase64, prefixEnd, show, toBase64 } from '../parts/bytes.js';
import { copyButton } from '../parts/copy.js';
import { el } from '../parts/dom.js';
import { problem } from '../parts/problem.js';
import { call } from '../parts/request.js';
import { Rows } from '../parts/rows.js';
import { size, some } from '../parts/units.js';
import { permitted } from './permitted.js';

const PAGE = 1000;
/** Rows that are loaded before the user reaches them. */
const AHEAD = 500;

const detail = (item) => (item.keys ? some(item.keys, 'key') : size(item.bytes));

/**
 * Creates the list. `link(row)` returns the address of a row, and `isChosen(row)` says whether the
 * page shows this key now.
 */
export function keyList({ store, prefix, separator, signal, link, isChosen }) {
  let found = [];
  let page = '';
  let isComplete = false;
  let loading = null;
  let passed = 0;
  let total = 0;
  const summary = el('p', { class: 'count', role: 'status' });
  const trouble = el('div');

  const row = (index) => {
    const item = found[index];
    if (!item) return el('div', { class: 'row waiting' }, '…');
    const name = show(item.key.slice(prefix.length)) || '(the prefix itself)';
    return el(
      'div',
      { class: item.keys ? 'row folder' : 'row' },
      el(
        'a',
        { href: link(item), 'aria-current': isChosen(item) && 'true', title: show(item.key) },
        name,
      ),
      el('span', null, detail(item)),
    );
  };
  const rows = new Rows({
    label: 'Keys',
    row,
    wanted: (last) => {
      if (last + AHEAD > found.length) load(last + AHEAD);
    },
  });

  /**
   * The number of rows, as far as it is known. Keys in folders that are not loaded yet count too.
   */
  const expected = () =>
    isComplete ? found.length : Math.max(found.length + 1, found.length + total - passed);

  const describe = () => {
    const folders = found.filter((item) => item.keys).length;
    summary.textContent = total
      ? `${some(total, 'key')}${folders && isComplete ? ` in ${some(folders, 'folder')}` : ''}`
      : 'No keys';
  };

  const loadPage = async () => {
    const request = { prefix: toBase64(prefix), separator: toBase64(separator), limit: PAGE, page };
    const answer = await call('console/keys', request, { store, signal });
    const from = found.length;
    for (const item of answer.rows ?? []) {
      const keys = Number(item.key_count ?? 0);
      found.push({ key: fromBase64(item.key), keys, bytes: Number(item.value_bytes ?? 0) });
      passed += keys || 1;
    }
    page = answer.next_page ?? '';
    isComplete = !page;
    rows.show(expected(), from);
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
  const run = async (needed) => {
    try {
      if (!found.length) await countKeys();
      while (!isComplete && found.length < needed) await loadPage();
      describe();
    } catch (failure) {
      if (signal.aborted) return;
      isComplete = true;
      rows.show(found.length);
      trouble.replaceChildren(problem(failure, store, reload));
      if (failure.kind === 'denied') trouble.append(await permitted(store, signal, link));
    }
  };
  const load = (needed) => {
    if (isComplete || loading) return;
    loading = run(needed).finally(() => {
      loading = null;
      // The user may have scrolled on in the meantime.
      if (!isComplete) rows.refresh();
    });
  };
  const reload = () => {
    [found, page, isComplete, passed] = [[], '', false, 0];
    trouble.replaceChildren();
    load(AHEAD);
    return loading;
  };
  reload();

  /** Adds or removes the row of one key after a change. */
  const change = (key, bytes) => {
    const at = found.findIndex((item) => item.key >= key);
    const index = at < 0 ? found.length : at;
    const exists = found[index]?.key === key;
    const isInFolder = found[index - 1]?.keys && key.startsWith(found[index - 1].key);
    if (isInFolder || !key.startsWith(prefix) || (at < 0 && !isComplete)) return;
    if (exists ? found[index].bytes === bytes : bytes === null) return;
    if (bytes === null) found.splice(index, 1);
    else found.splice(index, exists ? 1 : 0, { key, keys: 0, bytes });
    total += Number(bytes !== null) - Number(exists);
    rows.show(expected(), 0);
    describe();
  };

  /** The loaded rows as text, with a tab between the cells. */
  const text = () => {
    const lines = found.map((item) => `${show(item.key)}\t${detail(item)}`);
    const rest = page ? ['… and more keys that the page has not loaded'] : [];
    return ['Key\tSize', ...lines, ...rest].join('\n');
  };
  const header = el('header', null, summary, copyButton('Copy as text', text));

  return {
    element: el('div', { class: 'list' }, header, trouble, rows.element),
    change,
    /** Moves the focus to the first row. */
    focus: () => rows.focus(0),
    /** Marks the chosen key again. */
    refresh: () => rows.show(expected(), 0),
  };
}
