// Shows one key: its value at any revision, the differences between revisions, and its history.

import { write } from '../parts/address.js';
import { fromBase64, show, toBase64, toText } from '../parts/bytes.js';
import { copyButton } from '../parts/copy.js';
import { keepCurrent } from '../parts/current.js';
import { button, el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { update } from '../parts/table.js';
import { longText } from '../parts/text.js';
import { leaseId, size } from '../parts/units.js';
import { FORMATS, encryption, formats, isObject } from '../parts/value.js';
import { comparison } from './comparison.js';
import { HEX_MAX, canEdit, editor } from './editor.js';
import { historyList, readHistory } from './history.js';
import { readKey } from './read-key.js';
import { propose, stateOf } from './write.js';

/** Seconds between two checks whether the shown key has changed. */
const SECONDS = 5;

const fact = (name, value) => el('div', null, el('dt', null, name), el('dd', null, value));

function facts({ address, kv, value }) {
  const lease = () => {
    const href = write({ view: 'held', store: address.store, lease: kv.lease });
    return fact('Lease', el('a', { class: 'key', href }, leaseId(kv.lease)));
  };
  return el(
    'dl',
    { class: 'facts' },
    fact('Revision', kv.mod_revision),
    fact('Version', kv.version),
    fact('Created at', kv.create_revision),
    fact('Size', size(value.length)),
    kv.lease && lease(),
  );
}

/** Says if the page shows an old value, or if the key does not exist. */
function notice({ address, plain, newest, kv, value, isOld, history, change }) {
  const warn = (...content) => el('div', { class: 'notice warn' }, ...content);
  if (!newest && !history.changes.length) return warn('This key does not exist.');
  const current = el('a', { class: 'button', href: write(plain) }, 'Show the current state');
  if (!kv && newest) {
    return warn(el('p', null, `The key did not exist at revision ${address.revision}.`), current);
  }
  if (!kv) return warn('This key does not exist any more. The history shows its earlier values.');
  if (!isOld) return null;
  const state = newest
    ? `The current revision is ${newest.mod_revision}.`
    : 'The key has been deleted since then.';
  const old = `▲ This is an old value, from revision ${kv.mod_revision}. `;
  return warn(
    el('p', null, old, el('span', { class: 'current' }, state)),
    el(
      'div',
      { class: 'actions' },
      button('Restore this value…', () => change(value)),
      current,
    ),
  );
}

/** The tabs of the formats, and the tab that compares two revisions. */
function tabs(address, available, chosen) {
  const names = [...available.keys()].map((name) => [name, FORMATS[name]]);
  const links = [...names, ['changes', 'Changes']].map(([as, name]) =>
    el(
      'a',
      { id: `as-${as}`, href: write({ ...address, as }), 'aria-current': as === chosen && 'true' },
      name,
    ),
  );
  return el('nav', { class: 'tabs', 'aria-label': 'Format' }, links);
}

function actions({ plain, value, isOld, change }, text) {
  const edit = () => {
    const href = write({ ...plain, edit: '1' });
    return el('a', { class: 'button', id: 'edit', href }, 'Edit');
  };
  return el(
    'div',
    { class: 'actions' },
    copyButton('Copy value', text),
    !isOld && canEdit(value) && !isObject(value) && edit(),
    !isOld && button('Delete…', () => change(null), { id: 'delete' }),
  );
}

/** What people should know about a value. */
function hint(value) {
  if (value === '') return 'The value is empty.';
  if (isObject(value))
    return 'Kubernetes stores this object in its own format. Use kubectl to edit it.';
  const cipher = encryption(value);
  if (cipher) return `The Kubernetes API server has encrypted this value (${cipher}).`;
  if (canEdit(value)) return null;
  return `This value is not plain text, or has mixed line ends. The page edits such values as bytes, but only up to ${size(HEX_MAX)}. Use conclave put to change it.`;
}

/** The value in the format that the address names, or its editor. */
async function content(shown) {
  const { address, plain, store, value, isOld } = shown;
  if (value === null) return [];
  if (address.edit && !isOld && canEdit(value)) {
    return editor({
      name: `${store} ${address.key}`,
      value,
      review: async (next) => (await shown.propose(next)) === 'written',
      cancel: () => {
        location.hash = write(plain);
      },
    });
  }
  const available = await formats(value);
  const isKnown = address.as === 'changes' || available.has(address.as);
  const as = isKnown ? address.as : available.keys().next().value;
  const text = available.get(as);
  const note = hint(value);
  return [
    el(
      'div',
      { class: 'toolbar' },
      tabs(address, available, as),
      actions(shown, text ?? (() => toText(value) ?? show(value))),
    ),
    note ? el('p', { class: 'hint' }, note) : '',
    text ? value && longText(text()) : await comparison(shown),
  ];
}

/**
 * Looks regularly whether the key has changed. Each look sees every earlier write, also those that
 * this node had not applied when the page read the value.
 *
 * The `article` calls a revision current only while the last look has confirmed this.
 */
function follow({ address, store, signal, newest, reload }, article) {
  const trouble = el('div');
  const place = el('div', { role: 'status' });
  const change = (current) => {
    const text = current
      ? `▲ This key has changed. Its revision is now ${current.mod_revision}.`
      : '▲ This key has been deleted in the meantime.';
    const refresh = !address.edit && button('Show the current state', reload);
    return el('div', { class: 'notice warn' }, el('p', null, text), refresh);
  };
  let isConfirmed = false;
  /** A store that has taken this one's place can have the same revision with another value. */
  let timeline;
  const forget = () => {
    isConfirmed = false;
    article.classList.add('unconfirmed');
    update(place, el('p', { class: 'warn' }, '▲ The key can have changed since the page read it.'));
  };
  keepCurrent({ store, signal, seconds: SECONDS, trouble, forget }, async () => {
    const request = { key: toBase64(address.key), keys_only: true };
    const { header, kvs: [current] = [] } = await call('kv/range', request, { store, signal });
    timeline ??= header.cluster_id;
    const isSame = current?.mod_revision === newest?.mod_revision && header.cluster_id === timeline;
    if (!isSame && !isConfirmed && !address.edit) reload();
    isConfirmed = true;
    article.classList.toggle('unconfirmed', !isSame);
    update(place, isSame ? null : change(current));
  });
  return [trouble, place];
}

function heading({ address, plain }) {
  return el(
    'header',
    null,
    el('a', { class: 'back', href: write({ ...plain, key: '' }) }, '‹ All keys'),
    el('h2', { class: 'key' }, show(address.key)),
    copyButton('Copy key', () => toText(address.key) ?? show(address.key)),
  );
}

/**
 * Reads everything that the address names. Returns the `element` that shows it. `reload` shows the
 * key again.
 */
export async function openKey({ address, store, signal, reload }) {
  const { key, revision, prefix, flat } = address;
  const [newest, history] = await Promise.all([
    readKey({ store, key, signal }),
    readHistory({ store, key, signal }),
  ]);
  const { compacted } = history;
  const kv = revision ? await readKey({ store, key, revision, compacted, signal }) : newest;
  const proposal = (next) => propose({ store, key, seen: stateOf(newest), next, signal });
  const shown = {
    address,
    /** The address of the current value in its usual format. */
    plain: { view: 'keys', store: address.store, prefix, flat, key },
    store,
    signal,
    reload,
    newest,
    kv,
    value: kv ? fromBase64(kv.value) : null,
    isOld: Boolean(revision) && kv?.mod_revision !== newest?.mod_revision,
    history,
    /** The revision whose value the page shows. */
    chosen: revision ? (kv?.mod_revision ?? revision) : history.changes[0]?.revision,
    propose: proposal,
    change: async (next) => {
      if (await proposal(next)) await reload();
    },
  };
  const element = el(
    'article',
    null,
    heading(shown),
    notice(shown),
    kv && facts(shown),
    el(
      'div',
      { class: 'parts' },
      el('section', { class: 'content' }, await content(shown)),
      history.changes.length > 0 && historyList(shown),
    ),
  );
  element.firstChild.after(...follow(shown, element));
  return { element };
}
