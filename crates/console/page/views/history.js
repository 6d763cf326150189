// The list of a key's changes, the newest first.

import { write } from '../parts/address.js';
import { toBase64 } from '../parts/bytes.js';
import { copyButton } from '../parts/copy.js';
import { button, el } from '../parts/dom.js';
import { call, now } from '../parts/request.js';
import { moment, size, span } from '../parts/units.js';

const PAGE = 50;

/** Reads the newest changes of a key. `more()` reads older changes into the same list. */
export async function readHistory({ store, key, signal }) {
  const history = { changes: [], compacted: '0', page: '', more: null };
  history.more = async () => {
    const request = { key: toBase64(key), limit: PAGE, page: history.page };
    const answer = await call('console/history', request, { store, signal });
    history.changes.push(...(answer.changes ?? []));
    history.page = answer.next_page ?? '';
    history.compacted = answer.compact_revision ?? '0';
  };
  await history.more();
  return history;
}

/** Reads the last change of a key before a revision. Returns `undefined` if there is none. */
export async function changeBefore({ store, key, revision, signal }) {
  const request = { key: toBase64(key), limit: 1, before_revision: revision };
  return (await call('console/history', request, { store, signal })).changes?.[0];
}

/** The loaded changes as text, with a tab between the cells. */
function historyText({ changes, page }) {
  const line = ({ revision, deleted, value_bytes: bytes, changed_ms: time }) =>
    [revision, deleted ? 'deleted' : size(bytes), time ? moment(time) : 'unknown'].join('\t');
  const rest = page ? ['… and older changes that the page has not loaded'] : [];
  return ['Revision\tValue\tTime', ...changes.map(line), ...rest].join('\n');
}

const when = ({ changed_ms: time }) =>
  Number(time ?? 0) ? el('time', { title: moment(time) }, `${span(now() - Number(time))} ago`) : '';

function entry(address, change, isNewest, isChosen) {
  const target = write({ ...address, revision: isNewest ? '' : change.revision, against: '' });
  return el(
    'li',
    null,
    el(
      'a',
      { href: target, 'aria-current': isChosen && 'true', id: `revision-${change.revision}` },
      el('strong', null, `Revision ${change.revision}`),
      el(
        'span',
        null,
        change.deleted ? '✕ deleted' : size(change.value_bytes),
        isNewest && !change.deleted && el('span', { class: 'current' }, ', current'),
      ),
      when(change),
    ),
  );
}

/** Shows the changes. `chosen` is the revision whose value the page shows. */
export function historyList({ address, plain, history, chosen }) {
  const target = { ...plain, as: address.as };
  const list = el('ol');
  const end = el('p', { class: 'empty' });
  const show = () => {
    list.replaceChildren(
      ...history.changes.map((change, at) =>
        entry(target, change, at === 0, change.revision === chosen),
      ),
    );
    more.hidden = !history.page;
    end.textContent =
      history.page || history.compacted === '0'
        ? ''
        : `Changes before revision ${history.compacted} may have been removed by a compaction.`;
  };
  const more = button('Show older changes', async () => {
    await history.more();
    show();
  });
  show();
  const copy = copyButton('Copy as text', () => historyText(history));
  const header = el('header', null, el('h3', null, 'History'), copy);
  return el('section', { class: 'history' }, header, list, more, end);
}
