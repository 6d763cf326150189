// The frame of the page: shows the view that the address names, and the state of the connection.

import { read, write } from './parts/address.js';
import { show } from './parts/bytes.js';
import { button, el } from './parts/dom.js';
import { markFocus } from './parts/focus.js';
import { problem, wayToStart } from './parts/problem.js';
import { connection, readOnce } from './parts/request.js';
import * as session from './parts/session.js';
import { update } from './parts/table.js';
import * as busy from './views/busy.js';
import * as cluster from './views/cluster.js';
import * as fleet from './views/fleet.js';
import * as held from './views/held.js';
import * as keys from './views/keys.js';
import * as now from './views/now.js';

const VIEWS = {
  fleet: { title: 'Stores', open: fleet.open },
  now: { title: 'Now', open: now.open },
  keys: { title: 'Keys', open: keys.open, hasStore: true },
  busy: { title: 'Busy', open: busy.open, hasStore: true },
  held: { title: 'Leases, locks, watches', open: held.open, hasStore: true },
  cluster: { title: 'Cluster', open: cluster.open },
};

/** Seconds between two looks at the list of stores. */
const SECONDS = 5;

const main = document.getElementById('main');
const place = document.getElementById('store');
const select = place.querySelector('select');

/** The open view: its name, its store, and `move`, which shows another address in the same view. */
let shown = { close: new AbortController() };

function open(address) {
  const { open: start } = VIEWS[address.view];
  const store = address.store ?? 'default';
  shown.close.abort();
  shown = { view: address.view, store, close: new AbortController() };
  // After Enter on a tab, the same tab of the new view gets the focus.
  const restore = markFocus();
  main.replaceChildren();
  main.scrollTop = 0;
  try {
    shown.move = start({ main, address, store, signal: shown.close.signal })?.move;
  } catch (failure) {
    main.replaceChildren(problem(failure, store, null, wayToStart(address)));
  }
  restore();
}

function showFrame(address) {
  const { title, hasStore } = VIEWS[address.view];
  document.title = `${address.key ? show(address.key) : title} · Conclave`;
  for (const link of document.querySelectorAll('#views a')) {
    link.href = write({ view: link.dataset.view, store: address.store });
    link.ariaCurrent = link.dataset.view === address.view ? 'page' : null;
  }
  if (place.hidden && hasStore && mayListStores) readStores();
  place.hidden = !hasStore;
  showStores(address.store ?? 'default');
  showUser(address.store ?? 'default');
}

function go() {
  const address = read(location.hash);
  if (!(address.view in VIEWS)) return location.replace(write({ ...address, view: 'fleet' }));
  showFrame(address);
  const isOpen = shown.view === address.view && shown.store === (address.store ?? 'default');
  if (isOpen && shown.move) return shown.move(address);
  return open(address);
}

let stores = [];
/** Only administrators of the cluster can list the stores. For others, the address names one. */
let mayListStores = true;

function showStores(chosen) {
  const names = [...new Set(['default', ...stores, chosen])];
  update(
    select,
    names.map((name) => el('option', { selected: name === chosen }, name)),
  );
}

async function readStores() {
  const visit = session.visit();
  try {
    const { stores: all = [] } = await readOnce('stores/list');
    if (visit.aborted) return;
    stores = all.filter(({ state }) => state === 'active').map(({ name }) => name);
    mayListStores = true;
  } catch (failure) {
    // The node logs each refusal, so the page asks again only after a login.
    if (['login', 'denied'].includes(failure.kind)) mayListStores = false;
  }
  showStores(shown.store);
}

select.addEventListener('change', () => {
  location.hash = write({ view: shown.view, store: select.value });
});

/** The user as whom `conclave console` sends the requests of this page. */
let userOfCommand = '';

/** Shows the user of this store. The login of another store needs the button too. */
function showUser(store) {
  const name = [store, ...session.stores()].map(session.user).find(Boolean);
  const label = name ?? userOfCommand;
  update(document.getElementById('user'), [
    label ? el('span', { title: label }, label) : null,
    name ? button('Log out', session.logOut, { class: 'quiet' }) : null,
  ]);
}

session.logins.addEventListener('leave', () => {
  stores = [];
  const address = read(location.hash);
  showFrame(address);
  open(address);
});

session.logins.addEventListener('change', () => {
  showUser(shown.store);
  readStores();
});

connection.addEventListener('change', () => {
  const line = document.getElementById('connection');
  line.hidden = !connection.failure;
  line.textContent = connection.failure
    ? `▲ ${connection.failure.message} The page tries again. What you see can be old.`
    : '';
});

// An action that failed without its own message must not fail silently. The message stays until
// the user does something else.
addEventListener('unhandledrejection', (event) => {
  // A closed view ends its requests.
  if (event.reason?.name === 'AbortError') return event.preventDefault();
  const notice = problem(event.reason, shown.store);
  const remove = () => notice.remove();
  addEventListener('click', remove, { once: true });
  addEventListener('hashchange', remove, { once: true });
  return main.prepend(notice);
});

addEventListener('hashchange', go);
go();
setInterval(
  () => mayListStores && !place.hidden && !document.hidden && readStores(),
  SECONDS * 1000,
);
if (session.secret()) {
  userOfCommand = (await readOnce('console/caller', null).catch(() => ({}))).user ?? '';
  showUser(shown.store);
}
