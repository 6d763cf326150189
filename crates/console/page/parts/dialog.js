// Opens modal dialogs. The browser keeps the focus inside, and the key Escape closes them.
//
// A dialog never gives the focus to the button that confirms. Otherwise, the Enter that has opened
// the dialog would also answer its question, if the user holds the key or presses it twice.

import { button, el } from './dom.js';
import { showModal } from './focus.js';
import { connection } from './request.js';
import { logins } from './session.js';

/**
 * Opens a dialog. Returns its parts: the `heading`, `body` for the content, `actions` for buttons,
 * `signal`, which ends requests when the dialog closes, `close`, and the promise `closed`. A dialog
 * that changes a store gets its name in `store`, and shows it.
 *
 * `say(text)` shows why an action has failed, or removes this message. The message takes the focus,
 * so the user cannot pass over it with a second Enter.
 */
export function openDialog(title, store) {
  const heading = el('h2', { id: 'dialog-title', tabindex: -1, autofocus: true }, title);
  const body = el('div', { class: 'body' });
  const message = el('p', { class: 'error', role: 'alert', tabindex: -1 });
  const waiting = el('p', { class: 'error', role: 'status' });
  const actions = el('div', { class: 'actions' });
  const dialog = el(
    'dialog',
    { 'aria-labelledby': 'dialog-title' },
    heading,
    Boolean(store) && el('p', { class: 'store' }, 'In the store ', el('strong', null, store)),
    body,
    message,
    waiting,
    actions,
  );
  const { close, signal } = showModal(dialog);
  actions.append(button('Cancel', close));
  const showConnection = () => {
    waiting.textContent = connection.change
      ? `${connection.change.message} The page tries again until you cancel. The cluster applies the change only once. If you cancel, the change can still happen.`
      : '';
  };
  connection.addEventListener('change', showConnection, { signal });
  logins.addEventListener('leave', close, { signal });
  const say = (text) => {
    message.textContent = text;
    if (text) message.focus();
  };
  const closed = new Promise((resolve) => signal.addEventListener('abort', resolve));
  return { heading, body, say, actions, signal, close, closed };
}
