// Changes which nodes have the replicas of the stores. Each change has a preview.

import { openDialog } from '../parts/dialog.js';
import { button, el } from '../parts/dom.js';
import { call } from '../parts/request.js';
import { secret } from '../parts/session.js';
import { table } from '../parts/table.js';
import { byName, count, some } from '../parts/units.js';

/** Opens a dialog whose button runs `action`, and waits until the dialog is closed. */
async function ask(title, label, content, action) {
  const dialog = openDialog(title);
  const submit = button(
    label,
    async () => {
      dialog.say('');
      try {
        await action(dialog, submit);
      } catch (failure) {
        if (!dialog.signal.aborted) dialog.say(failure.message);
      }
    },
    { class: 'primary' },
  );
  dialog.body.append(...content);
  dialog.actions.prepend(submit);
  dialog.body.querySelector('input')?.focus();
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

async function setDraining(node, draining, title, explanation) {
  const request = { node: BigInt(node.id).toString(16), draining };
  const preview = await call('nodes/preview', request);
  const content = [el('p', null, explanation), previewTable(preview.nodes)];
  if (preview.reduced_stores) content.push(el('p', { class: 'warn' }, reducedWarning(preview)));
  await ask(title, draining ? 'Drain' : 'Use again', content, async (dialog) => {
    await call('nodes/set', request, { signal: dialog.signal });
    dialog.close();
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
  const others = members.flatMap(({ ID: id, name: known, peerURLs: urls }) =>
    (urls ?? []).map((peer) => `${id === member.ID ? name : known}=${peer}`),
  );
  return [
    `conclave --name=${name}`,
    `--listen-peer-urls=${url}`,
    `--initial-advertise-peer-urls=${url}`,
    `--initial-cluster=${others.join(',')}`,
    '--initial-cluster-state=existing',
  ].join(' \\\n  ');
}

/**
 * Adds a member. The cluster does not recognise a repetition of this call. So if an answer is lost,
 * the list of members shows whether the call has succeeded.
 */
async function addMember(url, signal) {
  const list = async () =>
    (await call('cluster/member/list', { linearizable: true }, { signal })).members;
  const known = new Set((await list()).map(({ ID: id }) => id));
  const isWanted = (peer) => new URL(peer).href === new URL(url).href;
  const find = async () => {
    const members = await list();
    const added = members.filter(({ ID: id }) => !known.has(id));
    const member = added.find(({ peerURLs }) => peerURLs?.some(isWanted));
    return member && { member, members };
  };
  try {
    return await call('cluster/member/add', { peerURLs: [url] }, { signal, find });
  } catch (failure) {
    if (!failure.isUncertain) throw failure;
    throw new Error(
      `It is unknown whether the cluster has added the node (${failure.message}). Look at the list of nodes before you try again.`,
    );
  }
}

/** Shows which replicas a new node would get, adds it to the cluster, and shows how to start it. */
export async function addNode() {
  const preview = await call('nodes/preview', { node: 'the new node', is_new: true });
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
    previewTable(preview.nodes),
  ];
  return ask('Add a node', 'Add', content, async (dialog, submit) => {
    if (!name.reportValidity() || !url.reportValidity()) return;
    const added = await addMember(url.value, dialog.signal);
    submit.remove();
    dialog.heading.focus();
    dialog.body.replaceChildren(
      el(
        'p',
        null,
        'The cluster expects the new node. Start it on its machine with an empty data directory, and add the flags for its clients and for TLS that the other nodes have:',
      ),
      el('pre', { class: 'command', tabindex: 0 }, startCommand(name.value, url.value, added)),
    );
  });
}
