// Keeps the tokens of users. Each store has its own users, so the page has one login for each
// store. The tokens stay in this tab, and disappear when the tab is closed.

import { el } from './dom.js';

// The link of `conclave console` has a secret, with which the page can use the command's
// credentials. A cookie would not do, because the browser sends it to all ports of this machine.
const SECRET = 'conclave secret';
const isLocal = ['127.0.0.1', 'localhost'].includes(location.hostname);

function takeSecret() {
  const [, secret, view] = location.hash.match(/^#secret=([\w-]+)(.*)/) ?? [];
  if (!secret || !isLocal) return false;
  localStorage.setItem(SECRET, secret);
  history.replaceState(null, '', `#${view}`);
  return true;
}
takeSecret();
addEventListener('hashchange', () => takeSecret() && location.reload());

export const secret = () => localStorage.getItem(SECRET);

/** The stores that an administrator has entered with the login of `default`. */
export const administered = new Set();
const owner = (store) => (administered.has(store) ? 'default' : store);

const name = (store) => `conclave login ${owner(store)}`;

const saved = (store) => JSON.parse(sessionStorage.getItem(name(store)) ?? 'null');

export const token = (store) => saved(store)?.token;
export const user = (store) => saved(store)?.user;

/** Announces logins and logouts. */
export const logins = new EventTarget();

function save(store, login) {
  if (login) sessionStorage.setItem(name(store), JSON.stringify(login));
  else sessionStorage.removeItem(name(store));
  if (owner(store) === 'default') administered.clear();
  logins.dispatchEvent(new Event('change'));
}

export const logOut = (store) => save(store, null);

async function authenticate(store, login, password) {
  let response;
  try {
    response = await fetch('/v3/auth/authenticate', {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', 'conclave-store': store },
      body: JSON.stringify({ name: login, password }),
    });
  } catch {
    return 'The node cannot be reached. Try again.';
  }
  const answer = await response.json().catch(() => ({}));
  if (response.ok) {
    save(store, { user: login, token: answer.token });
    return null;
  }
  const message = answer.message ?? `HTTP status ${response.status}`;
  return message.includes('invalid user ID or password')
    ? 'The name or the password is wrong.'
    : `The login failed: ${message}`;
}

/** The open dialog of each store. Calls that fail at the same time share one dialog. */
const dialogs = new Map();

/**
 * Asks for a login, and returns when the user has logged in. Fails if the user closes the dialog.
 */
export function renew(wanted, reason) {
  const store = owner(wanted);
  if (!dialogs.has(store)) {
    const done = ask(store, reason).finally(() => dialogs.delete(store));
    dialogs.set(store, done);
  }
  return dialogs.get(store);
}

function ask(store, reason) {
  const before = user(store);
  const explanation = before
    ? `The login of ${before} has ended (${reason}). Log in again to continue. Nothing is lost.`
    : `The store ${store} has users. Log in to see it.`;
  const error = el('p', { class: 'error', role: 'alert' });
  const login = el('input', {
    name: 'user',
    autocomplete: 'username',
    required: true,
    autocapitalize: 'none',
  });
  const password = el('input', {
    name: 'password',
    type: 'password',
    autocomplete: 'current-password',
  });
  login.value = before ?? '';
  const submit = el('button', { class: 'primary' }, 'Log in');
  const form = el(
    'form',
    { class: 'login' },
    el('h2', null, `Log in to ${store}`),
    el('p', null, explanation),
    el('p', null, 'If you have only a certificate, run ', el('code', null, 'conclave console'), '.'),
    el('label', null, 'User', login),
    el('label', null, 'Password', password),
    error,
    el(
      'div',
      { class: 'actions' },
      submit,
      el('button', { type: 'button', value: 'cancel' }, 'Cancel'),
    ),
  );
  const dialog = el('dialog', { class: 'narrow' }, form);
  document.body.append(dialog);
  return new Promise((resolve, reject) => {
    form.addEventListener('submit', async (event) => {
      event.preventDefault();
      submit.disabled = true;
      const problem = await authenticate(store, login.value, password.value);
      submit.disabled = false;
      error.textContent = problem ?? '';
      if (problem) return password.select();
      resolve();
      return dialog.close();
    });
    form.querySelector('[value=cancel]').addEventListener('click', () => dialog.close());
    dialog.addEventListener('close', () => {
      dialog.remove();
      // After a login, the promise is already resolved, and this call does nothing.
      reject(new LoginRefused(store));
    });
    dialog.showModal();
    (before ? password : login).focus();
  });
}

/** The user closed the dialog without a login. */
export class LoginRefused extends Error {
  constructor(store) {
    super(`The store ${store} needs a login.`);
    this.kind = 'login';
  }
}
