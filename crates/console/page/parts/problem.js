// Explains why a view or an action failed, and what the user can do.

import { button, el } from './dom.js';
import * as session from './session.js';

const HEADINGS = {
  denied: 'Your user may not do this',
  login: 'This store needs a login',
  refused: 'The node refused the request',
};

function explanation(failure, store) {
  const user = session.user(store);
  if (failure.kind === 'denied') {
    return user
      ? `The user ${user} lacks a permission in the store ${store}. An administrator can grant it with a role.`
      : `The store ${store} does not allow this to your client.`;
  }
  return failure.message;
}

/** Describes a failure. `retry` runs when the user wants to try again. */
export function problem(failure, store, retry) {
  const again = async () => {
    if (failure.kind !== 'refused') session.logOut(store);
    await retry();
  };
  const label =
    failure.kind === 'denied'
      ? 'Log in as another user'
      : failure.kind === 'login'
        ? 'Log in'
        : 'Try again';
  const canRetry = retry && (failure.kind !== 'denied' || session.user(store));
  return el(
    'section',
    { class: 'notice bad', role: 'alert' },
    el('h2', null, HEADINGS[failure.kind] ?? 'The page has a problem'),
    el('p', null, explanation(failure, store)),
    canRetry && button(label, again),
  );
}
