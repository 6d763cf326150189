// Opens modal dialogs. The browser keeps the focus inside, and the key Escape closes them.

import { button, el } from './dom.js';
import { connection } from './request.js';

/**
 * Opens a dialog. Returns its parts: the `heading`, `body` for the content, `message` for errors,
 * `actions` for buttons, `signal`, which ends requests when the dialog closes, `close`, and the
 * promise `closed`.
 */
export function openDialog(title) {
  const closing = new AbortController();
  const heading = el('h2', { id: 'dialog-title' }, title);
  const body = el('div', { class: 'body' });
  const message = el('p', { class: 'error', role: 'alert' });
  const waiting = el('p', { class: 'error', role: 'status' });
  const cancel = button('Cancel', () => dialog.close());
  const actions = el('div', { class: 'actions' }, cancel);
  const dialog = el(
    'dialog',
    { 'aria-labelledby': 'dialog-title' },
    heading,
    body,
    message,
    waiting,
    actions,
  );
  const showConnection = () => {
    waiting.textContent = connection.failure
      ? `${connection.failure.message} The page tries again until you cancel. The cluster applies the change only once. If you cancel, the change can still happen.`
      : '';
  };
  connection.addEventListener('change', showConnection, { signal: closing.signal });
  const closed = new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      closing.abort();
      dialog.remove();
      resolve();
    });
  });
  document.body.append(dialog);
  dialog.showModal();
  return {
    heading,
    body,
    message,
    actions,
    signal: closing.signal,
    close: () => dialog.close(),
    closed,
  };
}
