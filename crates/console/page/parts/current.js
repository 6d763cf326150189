// Keeps a part of the page current. Every view reads through this file, so all follow these rules:
//
// - If reading fails, the part says why, and shows no old answer as if it were new.
// - The part tries again by itself, and works again as soon as the cause has ended.
// - A hidden page costs the node nothing.

import { problem } from './problem.js';
import { reportWaiting } from './request.js';
import { logins } from './session.js';
import { update } from './table.js';

/**
 * Seconds until the next attempt, for each kind of failure. The node logs each call that it denies,
 * so such attempts are rare. The kinds `login` and `gone` wait for the user.
 */
const RETRY_SECONDS = { waiting: 1, refused: 3, denied: 15 };

/**
 * Runs `load` now, and then every few `seconds` until the signal ends it. Without `seconds`, it
 * stops after the first success.
 *
 * While `load` fails, the element `trouble` explains the failure, and the elements `parts` are
 * hidden. `forget(failure)` removes whatever else is no longer known. `way` is a link for the
 * explanation: see `problem`.
 *
 * Returns a function that runs `load` at once, or after the run that is under way.
 */
export function keepCurrent({ store, signal, seconds, trouble, parts = [], forget, way }, load) {
  const source = {};
  let timer;
  let hasFailed = false;
  let running = Promise.resolve();
  let queued = null;

  const show = (failure) => {
    hasFailed = Boolean(failure);
    reportWaiting(source, failure?.kind === 'waiting' ? failure : null);
    update(trouble, failure && problem(failure, store, refresh, way));
    for (const part of parts) part.classList.toggle('unknown', hasFailed);
    if (failure) forget?.(failure);
    // A failure without a kind is a mistake of this page.
    if (failure && !failure.kind) reportError(failure);
  };
  const refreshIfVisible = () => {
    if (!document.hidden) refresh();
    else document.addEventListener('visibilitychange', refresh, { once: true, signal });
  };
  const run = async () => {
    queued = null;
    hasFailed = false;
    clearTimeout(timer);
    if (signal.aborted) return;
    let failure = null;
    try {
      await load();
    } catch (error) {
      failure = error;
    }
    if (signal.aborted) return;
    show(failure);
    const pause = failure ? RETRY_SECONDS[failure.kind] : seconds;
    if (pause) timer = setTimeout(refreshIfVisible, pause * 1000);
  };
  function refresh() {
    queued ??= running.then(run);
    running = queued;
    return queued;
  }

  logins.addEventListener('change', () => hasFailed && refresh(), { signal });
  signal.addEventListener('abort', () => reportWaiting(source, null));
  refresh();
  return refresh;
}
