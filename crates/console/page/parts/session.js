// Keeps the tokens of users. Each store has its own users, so the page has one login for each
// store. The tokens stay in this tab, and disappear when the tab is closed.

import { el } from './dom.js';
import { showModal } from './focus.js';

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

const LOGIN = 'conclave login ';
const name = (store) => LOGIN + owner(store);

const saved = (store) => JSON.parse(sessionStorage.getItem(name(store)) ?? 'null');

export const token = (store) => saved(store)?.token;
export const user = (store) => saved(store)?.user;

/** The stores for which this tab has a login. */
export const stores = () =>
  Object.keys(sessionStorage)
    .filter((item) => item.startsWith(LOGIN))
    .map((item) => item.slice(LOGIN.length));

/**
 * Announces each `change` of the logins. `leave` means that a user has logged out, or that another
 * user has taken over. The page must then forget all that the first user has seen or begun.
 */
export const logins = new EventTarget();

let visiting = new AbortController();

/** A signal that ends when the present user leaves. */
export const visit = () => visiting.signal;

function announce(hasLeft) {
  administered.clear();
  if (hasLeft) {
    visiting.abort();
    visiting = new AbortController();
    logins.dispatchEvent(new Event('leave'));
  }
  logins.dispatchEvent(new Event('change'));
}

/** Ends all logins, because the next person at this browser must not find one. */
export function logOut() {
  for (const store of stores()) sessionStorage.removeItem(LOGIN + store);
  announce(true);
}

/** Keeps a login of the store `home`, with which the user enters the store `wanted`. */
function save(wanted, home, login) {
  const isOther = ![undefined, login.user].includes(user(home));
  const replacesTenant = wanted !== home && Boolean(user(wanted));
  sessionStorage.removeItem(LOGIN + wanted);
  sessionStorage.setItem(LOGIN + home, JSON.stringify(login));
  announce(isOther || replacesTenant);
}

/** The headers of each call. A visitor does not count as a client that works in the store. */
export const HEADERS = { 'Content-Type': 'application/json', 'conclave-visitor': 'true' };
/** Maximum time for an answer. A busy cluster answers with an error before this time ends. */
export const PATIENCE_MS = 15_000;

/** Calls the gateway once. The answer of a failed call has a `message`. */
async function post(method, store, body, headers) {
  try {
    const response = await fetch(`/v3/${method}`, {
      method: 'POST',
      headers: { ...HEADERS, 'conclave-store': store, ...headers },
      body: JSON.stringify(body),
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    return await response.json().catch(() => ({ message: `HTTP status ${response.status}` }));
  } catch {
    return { message: 'the node cannot be reached. Try again.' };
  }
}

/** The codes of gRPC with which a store says that it takes no passwords from this client. */
const NO_PASSWORDS = [7, 9];
const isWrong = (answer) => answer.message?.includes('invalid user ID or password');

/**
 * Logs in as a user of the store, or else as an administrator of the cluster. With `admitsViewer`,
 * each user of `default` who gets the report about the store is welcome too. Returns why the login
 * has failed, or `null`.
 */
async function authenticate(store, login, password, admitsViewer) {
  const tryIn = (home) => post('auth/authenticate', home, { name: login, password });
  let answer = await tryIn(store);
  let home = store;
  if (store !== 'default' && (isWrong(answer) || NO_PASSWORDS.includes(answer.code))) {
    const second = await tryIn('default');
    if (second.token || isWrong(second)) {
      answer = second;
      home = 'default';
    }
  }
  if (isWrong(answer)) return 'The name or the password is wrong.';
  if (!answer.token) return `The login failed: ${answer.message}`;
  if (home !== store) {
    const headers = { Authorization: answer.token };
    const caller = await post('console/caller', home, {}, headers);
    if (caller.message) return `The login failed: ${caller.message}`;
    const isViewer = async () => !(await post('console/report', home, { store }, headers)).message;
    if (!caller.is_root && !(admitsViewer && (await isViewer()))) {
      return `${login} is no administrator, and no user of the store ${store}.`;
    }
  }
  save(store, home, { user: login, token: answer.token });
  return null;
}

/** The open dialog of each store. Calls that fail at the same time share one dialog. */
const dialogs = new Map();

/**
 * The stores whose dialog the user has cancelled. The other parts of the view must not ask again,
 * until the user does something.
 */
const declined = new Set();
addEventListener('click', () => declined.clear(), { capture: true });
addEventListener('hashchange', () => declined.clear());
logins.addEventListener('change', () => declined.clear());

/**
 * Asks for a login, and returns when the user has logged in. Fails if the dialog closes before.
 */
export async function renew(wanted, reason, { admitsViewer = false } = {}) {
  const store = owner(wanted);
  if (declined.has(store)) throw new LoginRefused(store);
  if (!dialogs.has(store)) {
    const done = ask(store, reason, admitsViewer).finally(() => dialogs.delete(store));
    dialogs.set(store, done);
  }
  return dialogs.get(store);
}

function ask(store, reason, admitsViewer) {
  const before = user(store);
  const others = admitsViewer ? 'an administrator or a viewer' : 'an administrator';
  const explanation = before
    ? `The login of ${before} has ended (${reason}). If ${before} logs in again, nothing is lost.`
    : store === 'default'
      ? 'The store default has users. Log in to see it.'
      : `Log in as a user of this store, or as ${others} of the cluster.`;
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
    el(
      'p',
      null,
      'If you have only a certificate, run ',
      el('code', null, 'conclave console'),
      '.',
    ),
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
  const address = location.hash;
  const { close, signal } = showModal(el('dialog', { class: 'narrow' }, form));
  form.querySelector('[value=cancel]').addEventListener('click', close);
  (before ? password : login).focus();
  return new Promise((resolve, reject) => {
    let isLoggedIn = false;
    form.addEventListener('submit', async (event) => {
      event.preventDefault();
      submit.disabled = true;
      const problem = await authenticate(store, login.value, password.value, admitsViewer);
      submit.disabled = false;
      error.textContent = problem ?? '';
      isLoggedIn = !problem;
      return problem ? password.select() : close();
    });
    signal.addEventListener('abort', () => {
      if (isLoggedIn) return resolve();
      if (location.hash === address) declined.add(store);
      return reject(new LoginRefused(store));
    });
  });
}

/** The user closed the dialog without a login. */
class LoginRefused extends Error {
  constructor(store) {
    super(`The store ${store} needs a login.`);
    this.kind = 'login';
  }
}
