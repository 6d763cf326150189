// Calls the JSON gateway of the node that serves this page.
//
// If the node does not answer, or the cluster has no leader, a read fails after a moment, and
// `current.js` says so. A change waits and tries again until it succeeds or its dialog closes.
// Writes carry a request id, so the cluster applies a repeated write only once.

import * as session from './session.js';

const RETRY_MS = 1_000;
/** A read tries again for this long, so that an election does not disturb the views. */
const GRACE_MS = 1_500;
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
 * effect all the same. `isOfStore` means that the node answers, but the store does not.
 * `isOfMetrics` means that the page comes from an address for metrics, which lacks the method.
 */
export class Failure extends Error {
  constructor(kind, message, details) {
    super(message);
    this.kind = kind;
    Object.assign(this, details);
  }
}

/** The calls and views that wait for the node or for a leader, with the reasons. */
const waiting = new Map();

/**
 * Says whether anything waits: `failure` is the reason, or `null`. `change` is the same for the
 * calls that change something.
 */
export const connection = Object.assign(new EventTarget(), { failure: null, change: null });

/** Records why `source` waits, or with `null` that it waits no longer. */
export function reportWaiting(source, failure) {
  if (failure) waiting.set(source, failure);
  else waiting.delete(source);
  const newestFirst = [...waiting].reverse();
  const newest = newestFirst[0]?.[1] ?? null;
  const change = newestFirst.find(([{ isChange }]) => isChange)?.[1] ?? null;
  const isSame = (a, b) => a?.message === b?.message;
  if (isSame(connection.failure, newest) && isSame(connection.change, change)) return;
  Object.assign(connection, { failure: newest, change });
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
function pause(milliseconds, signal) {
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
    const limit = 'This address shows only the state of the cluster.';
    return new Failure('refused', `${limit} ${where}`, { isOfMetrics: true });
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
    const why = `The node answers, but cannot serve the store: ${message}.`;
    return new Failure('waiting', why, { isOfStore: true });
  }
  const isUncertain = [undefined, UNKNOWN, EXISTS, INTERNAL].includes(code);
  return new Failure('refused', message, { isUncertain });
}

async function attempt(method, body, store, { id, signal, asAdministrator } = {}) {
  const headers = { ...session.HEADERS };
  if (store) headers['conclave-store'] = store;
  if (asAdministrator || session.administered.has(store)) headers['conclave-administrator'] = true;
  if (session.secret()) headers['console-secret'] = session.secret();
  const token = session.token(asAdministrator ? 'default' : store);
  if (token) headers.Authorization = token;
  if (id) headers['conclave-request-id'] = id;
  const limits = [AbortSignal.timeout(session.PATIENCE_MS), signal].filter(Boolean);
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
  signal?.throwIfAborted();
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
 * Some changes have no request id, and say `isChange` instead. If a repetition would do harm,
 * `find()` looks whether an attempt without an answer has had its effect. If it returns something,
 * this is the answer, and the call is not repeated.
 *
 * `fromOutside(failure)` can give the answer if the store itself does not. The page then asks for
 * no login, or accepts the login of a viewer too. With `isQuiet`, the call never asks for a login.
 */
export async function call(method, body, options = {}) {
  const { store = 'default', id, find, fromOutside, isQuiet, isChange = Boolean(id) } = options;
  const signal = AbortSignal.any([session.visit(), options.signal].filter(Boolean));
  const source = { isChange };
  let isUncertain = false;
  let failingSince = null;
  const needsLogin = async ({ kind }) =>
    kind === 'login' || (kind === 'denied' && (await lacksAdministrator(store)));
  try {
    for (;;) {
      const sent = session.token(store);
      const began = performance.now();
      try {
        return await attempt(method, body, store, { id, signal });
      } catch (failure) {
        signal.throwIfAborted();
        if (!sent && ['login', 'denied'].includes(failure.kind) && (await enter(store))) continue;
        const hasExpired = Boolean(sent) && failure.kind === 'login';
        const other = !hasExpired && (await fromOutside?.(failure));
        if (other) return other;
        if (failure.kind === 'waiting') {
          failingSince ??= began;
          if (!isChange && performance.now() - failingSince > GRACE_MS) throw failure;
          reportWaiting(source, failure);
          isUncertain = true;
          await pause(RETRY_MS, signal);
          const found = await find?.();
          if (found) return found;
        } else if (!isQuiet && (await needsLogin(failure))) {
          signal.throwIfAborted();
          // The user can have logged in while this attempt was under way.
          if (session.token(store) !== sent) continue;
          await session.renew(store, failure.message, { admitsViewer: Boolean(fromOutside) });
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
    reportWaiting(source, null);
  }
}
