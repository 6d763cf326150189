// Shows which stores a change would harm. The cluster judges the change, and the user can give each
// store up, as with the flag `--give-up` of the commands.

import { el } from '../parts/dom.js';
import { replace } from '../parts/focus.js';
import { call } from '../parts/request.js';
import { count } from '../parts/units.js';

/** Maximum number of stores that one sentence names. */
const NAMES = 10;

const label = ({ name, id, is_deleted: isDeleted }) =>
  isDeleted ? `${name} (deleted, id ${id})` : name;

/**
 * Returns the `element` and `check()`. This function asks the cluster about the plan, and shows the
 * answer. It returns the names of the stores that forbid the plan, and that are not given up.
 */
export function dangers(plan, signal) {
  const element = el('div', { class: 'dangers' });
  const givenUp = new Set();
  const choice = (danger) => {
    const onchange = ({ target }) => givenUp[target.checked ? 'add' : 'delete'](danger.word);
    const box = el('input', { type: 'checkbox', checked: givenUp.has(danger.word), onchange });
    return el('label', { class: 'check' }, box, `Give up ${label(danger)}`);
  };
  const notice = ([cause, stores]) => {
    const blocking = stores.filter((danger) => danger.blocks);
    const more = stores.length > NAMES ? ` and ${count(stores.length - NAMES)} more` : '';
    const names = stores.slice(0, NAMES).map(label).join(', ');
    return el(
      'div',
      { class: `notice ${blocking.length ? 'bad' : 'warn'}` },
      el('p', null, `${stores.length > 1 ? 'The stores' : 'The store'} ${names}${more} ${cause}.`),
      blocking.map(choice),
    );
  };
  const check = async () => {
    const { stores = [] } = await call('room/check', plan, { signal });
    replace(
      element,
      ...Array.from(
        Map.groupBy(stores, ({ cause }) => cause),
        notice,
      ),
    );
    return stores.filter((danger) => danger.blocks && !givenUp.has(danger.word)).map(label);
  };
  return { element, check };
}
