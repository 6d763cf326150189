// Edits a value as text or as hexadecimal bytes.

import { fromText, toText } from '../parts/bytes.js';
import { button, el } from '../parts/dom.js';
import * as json from '../parts/json.js';
import { logins } from '../parts/session.js';
import { size } from '../parts/units.js';

/** Larger values are not edited as hexadecimal bytes. */
export const HEX_MAX = 64 * 1024;

/**
 * Unsaved texts, and the texts on which they are based, by the name of their key. They survive when
 * the user looks at another key, but not when the user leaves.
 */
const drafts = new Map();

logins.addEventListener('leave', () => drafts.clear());

addEventListener('beforeunload', (event) => {
  if (drafts.size) event.preventDefault();
});

const toHex = (bytes) =>
  Array.from(bytes, (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0'))
    .join(' ')
    .replace(/(.{47}) /g, '$1\n');

function fromHex(text) {
  const digits = text.replace(/\s+/g, '');
  if (!/^([0-9a-f]{2})*$/i.test(digits)) return null;
  return digits.replace(/../g, (byte) => String.fromCharCode(parseInt(byte, 16)));
}

/**
 * How to edit a value, or `null` if the page cannot edit it. Text areas change the ends of lines,
 * so a text with different ends must be edited as bytes.
 */
function codec(bytes) {
  const text = toText(bytes);
  if (text !== null && !/[^\P{Cc}\n\t\r]/u.test(text)) {
    const ends = text.match(/\r\n|\r|\n/g) ?? [];
    if (ends.every((end) => end === '\n')) return { name: 'text', write: toText, read: fromText };
    if (ends.every((end) => end === '\r\n')) {
      return {
        name: 'text with Windows line ends',
        write: (stored) => toText(stored).replaceAll('\r\n', '\n'),
        read: (edited) => fromText(edited.replaceAll('\n', '\r\n')),
      };
    }
  }
  if (bytes.length > HEX_MAX) return null;
  return { name: 'hexadecimal bytes', write: toHex, read: fromHex };
}

/** Whether the page can edit a value. */
export const canEdit = (bytes) => codec(bytes) !== null;

/**
 * An editor for a value. `name` identifies the draft. `review(bytes)` shows the change, and returns
 * whether it was written. `cancel` closes the editor. `keyField` has the name of a new key, which
 * belongs to the draft too.
 */
export function editor({ name, value, keyField, review, cancel }) {
  const { name: kind, write, read } = codec(value);
  const original = write(value);
  const isLarge = original.length > 100_000;
  const area = el('textarea', {
    class: isLarge && 'large',
    spellcheck: 'false',
    autocapitalize: 'none',
    wrap: isLarge ? 'off' : 'soft',
    'aria-label': `Value as ${kind}`,
  });
  const saved = drafts.get(name);
  const base = saved?.base ?? original;
  area.value = saved?.text ?? original;
  if (saved && keyField) keyField.value = saved.key;
  const status = el('p', { role: 'status' });
  const isJson = () => /^\s*[{[]/.test(area.value);
  const format = button('Format JSON', () => {
    if (json.mistake(area.value) === null) area.value = json.format(area.value);
    keep();
    check();
  });
  const keep = () => {
    if (area.value === original && keyField?.value === keyField?.defaultValue) drafts.delete(name);
    else drafts.set(name, { text: area.value, base, key: keyField?.value });
  };
  keyField?.addEventListener('input', keep);
  const check = () => {
    const bytes = read(area.value);
    const mistake = isJson() ? json.mistake(area.value) : null;
    format.hidden = !isJson() || mistake !== null;
    submit.disabled = bytes === null;
    status.textContent =
      bytes === null
        ? '▲ These are not pairs of hexadecimal digits.'
        : mistake
          ? `▲ This is not valid JSON: ${mistake}`
          : `${size(bytes.length)}, edited as ${kind}.`;
  };
  let timer;
  area.addEventListener('input', () => {
    keep();
    clearTimeout(timer);
    timer = setTimeout(check, 150);
  });
  const close = () => {
    clearTimeout(timer);
    drafts.delete(name);
    cancel();
  };
  const submit = button(
    'Review the change…',
    async () => {
      check();
      const bytes = read(area.value);
      // Behind the dialog, the browser skips a large text only if the page's selection is
      // elsewhere. The text area remembers its own cursor.
      if (isLarge) getSelection().removeAllRanges();
      if (bytes !== null && (await review(bytes))) close();
    },
    { class: 'primary' },
  );
  const isOld = base !== original;
  const draft =
    saved &&
    el(
      'p',
      { class: isOld ? 'notice warn' : 'notice' },
      'This is your unsaved text from before.',
      isOld &&
        ' ▲ Somebody has changed the key since then. Your text does not contain that change.',
    );
  keep();
  check();
  return el(
    'div',
    { class: 'editor' },
    draft,
    area,
    status,
    el('div', { class: 'actions' }, submit, format, button('Discard', close)),
  );
}
