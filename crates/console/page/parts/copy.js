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
