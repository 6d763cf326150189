// Changes which nodes have the replicas of the stores. Each change has a preview.

import { findEndpoints, quoted } from '../parts/commands.js';
import { keepCurrent } from '../parts/current.js';
import { openDialog } from '../parts/dialog.js';
import { button, el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { secret } from '../parts/session.js';
import { table } from '../parts/table.js';
import { byName, count, some } from '../parts/units.js';
import { dangers } from './dangers.js';

/**
 * Fills a dialog, and waits until it is closed. `preview()` returns the elements that show what
 * would happen. Only then does the button appear that runs `action`.
 */
async function ask(dialog, { label, content, preview }, action) {
  const submit = button(
    label,
    async () => {
      dialog.say('');
      try {
        await action(submit);
      } catch (failure) {
        if (!dialog.signal.aborted) dialog.say(failure.message);
      }
    },
    { class: 'primary', hidden: true },
  );
  const trouble = el('div');
  const place = el('div', { class: 'body' }, el('p', null, 'Asking the members …'));
  dialog.body.append(...content, trouble, place);
  dialog.actions.prepend(submit);
  dialog.body.querySelector('input')?.focus();
  keepCurrent({ store: 'default', signal: dialog.signal, trouble, parts: [place] }, async () => {
    await findEndpoints();
    place.replaceChildren(...(await preview()));
    submit.hidden = false;
  });
  await dialog.closed;
}

const previewTable = (nodes) => {
  const view = table({
    title: 'What would move',
    empty: '',
    columns: [
      { title: 'Node', cell: (node) => node.name || BigInt(node.id).toString(16) },
      { title: 'Replicas now', isNumber: true, cell: (node) => count(node.replicas) },
      { title: 'Arriving', isNumber: true, cell: (node) => count(node.arriving) },
      { title: 'Leaving', isNumber: true, cell: (node) => count(node.leaving) },
    ],
  });
  view.show(byName(nodes));
  return view.element;
};

/** A warning if replicas must stay on draining nodes. Otherwise, an empty text. */
export const reducedWarning = ({ reduced_stores: stores }) =>
  stores
    ? `▲ Too few nodes remain, so the replicas of ${some(stores, 'store')} stay on draining nodes.`
    : '';

function setDraining(node, draining, title, explanation) {
  const dialog = openDialog(title);
  const { signal } = dialog;
  const request = { node: BigInt(node.id).toString(16), draining };
  const harm = draining ? dangers({ plan: 'drain', nodes: [request.node] }, signal) : null;
  const preview = async () => {
    const [after] = await Promise.all([call('nodes/preview', request, { signal }), harm?.check()]);
    const warning = after.reduced_stores && el('p', { class: 'warn' }, reducedWarning(after));
    return [previewTable(after.nodes), warning, harm?.element].filter(Boolean);
  };
  const label = draining ? 'Drain' : 'Use again';
  return ask(dialog, { label, content: [el('p', null, explanation)], preview }, async () => {
    // The cluster can have changed since the preview.
    const harmed = (await harm?.check()) ?? [];
    if (harmed.length) {
      return dialog.say(`Nothing was changed, because this would harm ${harmed.join(', ')}.`);
    }
    await call('nodes/set', request, { signal, isChange: true });
    return dialog.close();
  });
}

/** Moves all replicas away from a node, for example before it leaves the cluster. */
export const drain = (node) =>
  setDraining(
    node,
    true,
    `Drain ${node.name}?`,
    'All replicas of stores move to other nodes. Clients can read and write in the meantime. The store default stays on all nodes.',
  );

/** Lets a drained node have replicas again. */
export const resume = (node) =>
  setDraining(
    node,
    false,
    `Use ${node.name} again?`,
    'The node gets its share of the replicas again.',
  );

/** Stops or resumes the moves of replicas. */
export const changeMoves = (stopped) => call('nodes/moves', { stopped });

/** The command that starts a new member. */
function startCommand(name, url, { member, members }) {
  const nameOf = (each) => (each.ID === member.ID ? name : each.name);
  const all = members.flatMap((each) => each.peerURLs.map((peer) => `${nameOf(each)}=${peer}`));
  return [
    `conclave --name=${quoted(name)}`,
    `--listen-peer-urls=${quoted(url)}`,
    `--initial-advertise-peer-urls=${quoted(url)}`,
    `--initial-cluster=${quoted(all.join(','))}`,
    '--initial-cluster-state=existing',
  ].join(' \\\n  ');
}

/**
 * Adds a member. The cluster does not recognise a repetition of this call. So if an answer is lost,
 * the list of members shows whether the call has succeeded.
 */
async function addMember(url, signal) {
  const options = { signal, isChange: true };
  const list = async () =>
    (await call('cluster/member/list', { linearizable: true }, options)).members;
  const known = new Set((await list()).map(({ ID: id }) => id));
  const isWanted = (peer) => new URL(peer).href === new URL(url).href;
  const find = async () => {
    const members = await list();
    const added = members.filter(({ ID: id }) => !known.has(id));
    const member = added.find(({ peerURLs }) => peerURLs?.some(isWanted));
    return member && { member, members };
  };
  try {
    return await call('cluster/member/add', { peerURLs: [url] }, { ...options, find });
  } catch (failure) {
    if (!failure.isUncertain) throw failure;
    throw new Error(
      `It is unknown whether the cluster has added the node (${failure.message}). Look at the list of nodes before you try again.`,
    );
  }
}

/** Shows which replicas a new node would get, adds it to the cluster, and shows how to start it. */
export function addNode() {
  const dialog = openDialog('Add a node');
  const { signal } = dialog;
  const previewOf = (node) => call('nodes/preview', { node, is_new: true }, { signal });
  const name = el('input', {
    required: true,
    placeholder: 'n4',
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  const url = el('input', {
    required: true,
    type: 'url',
    placeholder: `${secret() ? 'https:' : location.protocol}//10.0.0.4:2380`,
    spellcheck: 'false',
  });
  const content = [
    el(
      'p',
      null,
      'The new node has no vote until it has caught up with the others. Then it gets its share of the replicas.',
    ),
    el('label', null, 'Name', name),
    el('label', null, 'Address for other nodes', url),
  ];
  const preview = async () => [previewTable((await previewOf('the new node')).nodes)];
  return ask(dialog, { label: 'Add', content, preview }, async (submit) => {
    name.value = name.value.trim();
    if (!name.reportValidity() || !url.reportValidity()) return;
    const [node, peer] = [name.value, url.value];
    // The call that adds a member has no name. The preview refuses a name that cannot be used.
    await previewOf(node);
    const added = await addMember(peer, signal);
    submit.remove();
    dialog.heading.focus();
    dialog.body.replaceChildren(
      el(
        'p',
        null,
        'The cluster expects the new node. Start it on its machine with an empty data directory, and add the flags for its clients and for TLS that the other nodes have:',
      ),
      el('pre', { class: 'command', tabindex: 0 }, startCommand(node, peer, added)),
    );
  });
}
