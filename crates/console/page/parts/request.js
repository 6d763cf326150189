// Calls the JSON gateway of the node that serves this page.
//
// If the node does not answer, or the cluster has no leader, a call waits and tries again until it
// succeeds or its view closes. Writes carry a request id, so the cluster applies a repeated write
// only once.

import * as session from './session.js';

/** Maximum time for an answer. A busy cluster answers with an error before this time ends. */
const PATIENCE_MS = 15_000;
const RETRY_MS = 1_000;
/** Codes of gRPC. */
const UNKNOWN = 2;
const INVALID = 3;
const DEADLINE = 4;
const EXISTS = 6;
const DENIED = 7;
const INTERNAL = 13;
const UNAVAILABLE = 14;
const UNAUTHENTICATED = 16;
/** Errors that a new login solves. They begin with "etcdserver: ". */
const LOGIN = /user name is empty|invalid auth token|revision of auth store is old/;
const CLOSED = /is closed to all but administrators/;

/**
 * An error that the page shows to the user. `isUncertain` means that the call can have had its
 * effect all the same.
 */
export class Failure extends Error {
  constructor(kind, message, isUncertain = false) {
    super(message);
    this.kind = kind;
    this.isUncertain = isUncertain;
  }
}

/** The calls that wait for the node or for a leader, with the reasons. */
const waiting = new Map();

/** Says whether calls wait: `failure` is the reason, or `null`. */
export const connection = Object.assign(new EventTarget(), { failure: null });

function report(attempts, failure) {
  if (failure) waiting.set(attempts, failure);
  else waiting.delete(attempts);
  const [newest = null] = [...waiting.values()].reverse();
  if (connection.failure?.message === newest?.message) return;
  connection.failure = newest;
  connection.dispatchEvent(new Event('change'));
}

/** The difference between the clock of the node and the clock of the browser. */
let skew = 0;

/** The time of the node, in milliseconds since 1970. */
export const now = () => Date.now() + skew;

const client = Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) =>
  byte.toString(16).padStart(2, '0'),
).join('');
let sequence = 0;

/** The id with which the cluster recognises a write that this page repeats. */
export const requestId = () => `${client}-${(sequence += 1)}`;

/** Waits, but not longer than until the signal ends the call. */
export function pause(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    const end = () => {
      clearTimeout(timer);
      reject(signal.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener('abort', end);
      resolve();
    }, milliseconds);
    signal?.addEventListener('abort', end, { once: true });
  });
}

function failureOf(status, answer, token) {
  if (status === 404 && !answer) {
    const where = 'Open the console at an address for clients to see everything.';
    return new Failure('refused', `This address shows only the state of the cluster. ${where}`);
  }
  const message = (answer?.message ?? `The node answered with the HTTP status ${status}.`).replace(
    /^etcdserver: /,
    '',
  );
  const code = answer?.code;
  if (code === UNAUTHENTICATED || (code === INVALID && LOGIN.test(message))) {
    return new Failure('login', message);
  }
  if (code === DENIED && !token && CLOSED.test(message)) return new Failure('login', message);
  if (code === DENIED) return new Failure('denied', message);
  if (code === UNAVAILABLE || code === DEADLINE || (!answer && status >= 502)) {
    return new Failure('waiting', `The node answers, but cannot serve the store: ${message}.`);
  }
  return new Failure('refused', message, [undefined, UNKNOWN, EXISTS, INTERNAL].includes(code));
}

async function attempt(method, body, store, { id, signal, asAdministrator } = {}) {
  const headers = { 'Content-Type': 'application/json' };
  if (store) headers['conclave-store'] = store;
  if (asAdministrator || session.administered.has(store)) headers['conclave-administrator'] = true;
  if (session.secret()) headers['console-secret'] = session.secret();
  const token = session.token(asAdministrator ? 'default' : store);
  if (token) headers.Authorization = token;
  if (id) headers['conclave-request-id'] = id;
  const limits = [AbortSignal.timeout(PATIENCE_MS), signal].filter(Boolean);
  let response;
  let text;
  try {
    response = await fetch(`/v3/${method}`, {
      method: 'POST',
      headers,
      body: JSON.stringify(body),
      signal: AbortSignal.any(limits),
    });
    text = await response.text();
  } catch (error) {
    signal?.throwIfAborted();
    const why = error.name === 'TimeoutError' ? 'does not answer in time' : 'cannot be reached';
    throw new Failure('waiting', `The node ${location.host} ${why}.`);
  }
  const date = Date.parse(response.headers.get('Date') ?? '');
  // The header has no fractions of a second.
  if (Math.abs(date - now()) > 2000) skew = date - Date.now();
  let answer = null;
  try {
    answer = JSON.parse(text);
  } catch {
    // A proxy in front of the node can answer with a page instead of JSON.
  }
  if (!response.ok || !answer) throw failureOf(response.status, answer, token);
  return answer;
}

/**
 * Reads from a store. With `null`, the certificate or the host name chooses the store. Fails at
 * once if the node does not answer or needs a login.
 */
export const readOnce = (method, store = 'default') => attempt(method, {}, store);

/** Tries to enter a store with the login of an administrator of the cluster. */
async function enter(store) {
  if (store === 'default' || !session.token('default')) return false;
  const asked = attempt('console/caller', {}, store, { asAdministrator: true });
  if (!(await asked.catch(() => ({}))).is_root) return false;
  session.administered.add(store);
  session.logins.dispatchEvent(new Event('change'));
  return true;
}

/** Whether the login of an administrator could open a store that has refused the page. */
async function lacksAdministrator(store) {
  if (store === 'default' || session.token(store)) return false;
  return readOnce('console/caller').then(
    (caller) => caller.needs_login && !caller.user,
    (failure) => failure.kind === 'login',
  );
}

/**
 * Calls a method of the gateway, for example `kv/range`, and returns its answer.
 *
 * `store` is the name of the store. `id` is the request id of a write. `signal` ends the call when
 * its view closes. A call also ends when its user leaves, so it never continues as another user.
 *
 * Some changes have no request id. For them, `find()` looks whether an attempt without an answer
 * has had its effect. If it returns something, this is the answer, and the call is not repeated.
 */
export async function call(method, body, { store = 'default', id, signal: given, find } = {}) {
  const signal = AbortSignal.any([session.visit(), given].filter(Boolean));
  const attempts = {};
  let isUncertain = false;
  try {
    for (;;) {
      const sent = session.token(store);
      try {
        return await attempt(method, body, store, { id, signal });
      } catch (failure) {
        if (failure.kind === 'waiting') {
          report(attempts, failure);
          isUncertain = true;
          await pause(RETRY_MS, signal);
          const found = await find?.();
          if (found) return found;
        } else if (!sent && ['login', 'denied'].includes(failure.kind) && (await enter(store))) {
          signal.throwIfAborted();
        } else if (
          failure.kind === 'login' ||
          (failure.kind === 'denied' && (await lacksAdministrator(store)))
        ) {
          signal.throwIfAborted();
          // The user can have logged in while this attempt was under way.
          if (session.token(store) === sent) await session.renew(store, failure.message);
          signal.throwIfAborted();
        } else {
          throw failure;
        }
      }
    }
  } catch (failure) {
    if (signal.aborted) throw failure;
    // The last attempt has failed, but an earlier one without an answer can have succeeded.
    failure.isUncertain ||= isUncertain;
    const found = failure.isUncertain && (await find?.().catch(() => null));
    if (found) return found;
    throw failure;
  } finally {
    report(attempts, null);
  }
}

/**
 * Runs `step` again and again while the page is visible, until the signal ends it. A hidden page
 * costs the node nothing.
 */
export async function repeat(seconds, signal, step) {
  try {
    for (;;) {
      if (document.hidden) {
        await new Promise((resolve) => {
          document.addEventListener('visibilitychange', resolve, { once: true, signal });
          signal.addEventListener('abort', resolve, { once: true });
        });
      }
      signal.throwIfAborted();
      await step();
      await pause(seconds * 1000, signal);
    }
  } catch (error) {
    if (!signal.aborted) throw error;
  }
}
