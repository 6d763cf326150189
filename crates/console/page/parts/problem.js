// Explains why a view or an action failed, and what the user can do.

import { read, write } from './address.js';
import { withCommands } from './commands.js';
import { button, el } from './dom.js';
import * as session from './session.js';

const HEADINGS = {
  denied: 'Your user may not do this',
  gone: 'This revision is not available',
  login: 'This store needs a login',
  refused: 'The node refused the request',
  waiting: 'No answer',
};

function explanation(failure, store) {
  const user = session.user(store);
  if (failure.kind === 'denied') {
    return user
      ? `The user ${user} lacks a permission in the store ${store}. An administrator can grant it with a role.`
      : `The store ${store} does not allow this to your client.`;
  }
  return withCommands(failure.message);
}

/** The button that can solve a failure, if there is one. */
function remedy({ kind }, retry) {
  if (kind === 'denied') {
    return session.stores().length > 0 && button('Log in as another user', session.logOut);
  }
  return retry && kind !== 'gone' && button(kind === 'login' ? 'Log in' : 'Try again', retry);
}

/** The link that leads on from an old address, which can name a member or a lease that is gone. */
export function wayToStart(address) {
  const href = write({ view: address.view, store: address.store });
  return href !== write(address) && { label: 'Open the view from its start', href };
}

/** The report about a store says why the store does not answer. */
function wayToReport(store) {
  const isElsewhere = store !== 'default' && read(location.hash).view !== 'busy';
  return isElsewhere && { label: 'See why', href: write({ view: 'busy', store }) };
}

/**
 * Describes a failure. `retry` runs when the user wants to try again. If the address can be the
 * cause, `given` has the `label` and the `href` of a link that leads on.
 */
export function problem(failure, store, retry, given) {
  const way = failure.kind === 'waiting' ? failure.isOfStore && wayToReport(store) : given;
  const link = Boolean(way) && el('a', { class: 'button', href: way.href }, way.label);
  return el(
    'section',
    { class: 'notice bad', role: 'alert' },
    el('h2', null, HEADINGS[failure.kind] ?? 'The page has a problem'),
    el('p', null, explanation(failure, store)),
    el('div', { class: 'actions' }, remedy(failure, retry), link),
  );
}
