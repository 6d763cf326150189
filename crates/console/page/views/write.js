// Writes and deletes keys. Each change has a preview, and it happens only if the key still has the
// revision that the preview shows. So nobody overwrites the work of another person unseen.

import { fromBase64, show, toBase64 } from '../parts/bytes.js';
import { changes } from '../parts/changes.js';
import { openDialog } from '../parts/dialog.js';
import { button, el } from '../parts/dom.js';
import { call, requestId } from '../parts/request.js';
import { size } from '../parts/units.js';

/**
 * The state of a key: its revision and its value. A missing key has the revision 0 and no value.
 */
export const stateOf = (kv) =>
  kv ? { revision: kv.mod_revision, value: fromBase64(kv.value) } : { revision: '0', value: null };

/** A transaction that changes the key only if it still has this revision. */
function transaction(key, revision, value) {
  const name = toBase64(key);
  const exists = revision !== '0';
  const operation =
    value === null
      ? { request_delete_range: { key: name } }
      : // The key keeps its lease. Without this field, the key would outlive the lease.
        { request_put: { key: name, value: toBase64(value), ignore_lease: exists } };
  return {
    compare: [{ key: name, target: 'MOD', result: 'EQUAL', mod_revision: revision }],
    success: [operation],
    failure: [{ request_range: { key: name } }],
  };
}

const PLANS = {
  create: ['Create this key?', 'Create'],
  write: ['Write this value?', 'Write'],
  remove: ['Delete this key?', 'Delete'],
};

function planOf(current, next) {
  if (next === null) return 'remove';
  return current.revision === '0' ? 'create' : 'write';
}

function explain(plan, { revision, value }, next) {
  if (plan === 'remove')
    return `This deletes the key with its value of ${size(value.length)}, if its revision is still ${revision}.`;
  if (plan === 'create')
    return `This creates the key with a value of ${size(next.length)}, if no such key exists.`;
  return `This writes ${size(next.length)}, if the revision of the key is still ${revision}.`;
}

/**
 * Shows what a change does, and carries it out if the user agrees. `seen` is the state of the key
 * on which the change is based. `next` is the new value, or `null` to delete the key. The
 * `signal` ends when the page no longer shows the key.
 *
 * Returns `written`, or `unknown` if the page does not know what happened, or else `null`.
 */
export async function propose({ store, key, seen, next, signal }) {
  let current = seen;
  let outcome = null;
  const differences = await changes(current.value, next);
  signal.throwIfAborted();
  const dialog = openDialog('', store);
  const submit = button('', () => write(), { class: next === null ? 'primary danger' : 'primary' });
  const preview = (shown) => {
    const plan = planOf(current, next);
    const [question, label] = PLANS[plan];
    dialog.heading.textContent = question;
    dialog.body.replaceChildren(
      el('p', { class: 'key' }, show(key)),
      el('p', null, explain(plan, current, next)),
      shown,
    );
    submit.textContent = label;
  };
  let attempt = requestId();
  /** Whether an earlier attempt can have changed the key. */
  let isUncertain = false;
  const write = async () => {
    dialog.say('');
    try {
      outcome = 'unknown';
      const request = transaction(key, current.revision, next);
      const answer = await call('kv/txn', request, { store, id: attempt, signal: dialog.signal });
      outcome = answer.succeeded ? 'written' : null;
      if (outcome) return dialog.close();
      current = stateOf(answer.responses?.[0]?.response_range?.kvs?.[0]);
      await conflict();
    } catch (failure) {
      if (dialog.signal.aborted) return undefined;
      if (failure.isUncertain) {
        await lookAgain(failure);
      } else {
        outcome = isUncertain ? 'unknown' : null;
        const effect = isUncertain ? 'This attempt changed nothing' : 'Nothing was changed';
        dialog.say(
          failure.kind === 'denied'
            ? `Your user may not change this key. ${effect}.`
            : `${effect}: ${failure.message}`,
        );
      }
    }
    // The next attempt is another request.
    attempt = requestId();
    return undefined;
  };
  /** Says that the outcome is unknown, and shows what the key contains now. */
  const lookAgain = async (failure) => {
    isUncertain = true;
    const unknown = `It is unknown whether the cluster has made this change (${failure.message}).`;
    dialog.say(unknown);
    const before = current;
    try {
      const request = { key: toBase64(key) };
      const answer = await call('kv/range', request, { store, signal: dialog.signal });
      current = stateOf(answer.kvs?.[0]);
    } catch {
      dialog.say(`${unknown} The page cannot read the key either.`);
      return;
    }
    let state = 'So far, the key has not changed.';
    if (current.revision !== before.revision && current.value === next) {
      state = next === null ? 'The key is deleted now.' : 'The key has your value now.';
      submit.hidden = true;
      outcome = 'written';
    } else if (current.revision !== before.revision) {
      state = 'The key has changed. The differences now begin with the current state.';
      preview(await changes(current.value, next));
    }
    dialog.say(`${unknown} ${state}`);
  };
  const conflict = async () => {
    if (next === null && current.value === null) {
      dialog.say('Somebody else has already deleted this key.');
      submit.hidden = true;
      outcome = 'written';
      return;
    }
    preview(await changes(current.value, next));
    const event =
      current.value === null
        ? 'Somebody has deleted this key in the meantime.'
        : seen.value === null
          ? 'This key already exists.'
          : 'Somebody has changed this key in the meantime.';
    const effect = isUncertain ? 'This attempt wrote nothing.' : 'Nothing was written.';
    dialog.say(`${event} ${effect} The differences now begin with the current state.`);
  };
  preview(differences);
  dialog.actions.prepend(submit);
  await dialog.closed;
  return outcome;
}
