// Copies text. Browsers offer `navigator.clipboard` only over TLS and on the local machine, and
// nodes often serve this page without TLS.

import { button, el } from './dom.js';

async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const area = el('textarea', { class: 'offscreen', 'aria-hidden': 'true' });
  area.value = text;
  // An open dialog makes all elements outside the dialog unselectable.
  (document.querySelector('dialog[open]') ?? document.body).append(area);
  area.select();
  const copied = document.execCommand('copy');
  area.remove();
  if (!copied) throw new Error('the browser refuses to copy');
  return undefined;
}

// A spreadsheet runs a cell that begins with one of these signs, also after it has removed quotes.
const FORMULA = /^\s*[-=+@"＝＋－＠]/;
const NUMBER = /^[-+]?[\d.,]*$/;

/**
 * Rows of cells as text, with a tab between the cells. Tenants choose keys and names, so an
 * apostrophe marks each cell as text that a spreadsheet would take for a formula.
 */
export function rowsText(rows) {
  const asText = (cell) => (FORMULA.test(cell) && !NUMBER.test(cell) ? `'${cell}` : cell);
  return rows.map((cells) => cells.map(asText).join('\t')).join('\n');
}

/** A button that copies the text that `text()` returns. */
export function copyButton(label, text, attributes) {
  const element = button(
    label,
    async () => {
      const focused = document.activeElement;
      let result = 'Copied';
      try {
        await copy(text());
      } catch {
        result = 'The browser refused';
      }
      focused?.focus();
      element.textContent = result;
      setTimeout(() => {
        element.textContent = label;
      }, 1500);
    },
    { class: 'quiet', ...attributes },
  );
  return element;
}
