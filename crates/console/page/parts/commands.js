// Completes the commands that the page recommends. Without the endpoints, a command would go to
// whichever cluster has the default address.

import { el } from './dom.js';
import { readOnce } from './request.js';

/** The commands of `conclave` that connect to no cluster. A test compares them with the parser. */
const LOCAL = [
  'archive erase',
  'archive export',
  'archive keygen',
  'archive list',
  'archive verify',
  'completion',
  'help',
  'init',
  'snapshot export',
  'snapshot restore',
  'snapshot status',
];

/** `credentials` are the further flags with which the user has started `conclave console`. */
let cluster = { endpoints: location.origin, credentials: '' };
let isKnown = false;

/** A word as a shell reads it. */
export const quoted = (word) =>
  /^[\w/.,:=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/** Only `conclave console` has this method. A node's refusal shows the kind of its address. */
async function ask() {
  try {
    return await readOnce('console/connection');
  } catch (failure) {
    if (failure.kind === 'waiting') throw failure;
    if (!failure.isOfMetrics) return cluster;
  }
  const { members } = await readOnce('console/now');
  return { ...cluster, endpoints: members.flatMap((member) => member.client_urls ?? []).join() };
}

/**
 * Finds out where commands reach the cluster. This is the address of the page, unless the page
 * comes from `conclave console` or from an address for metrics. Call it before showing a command.
 */
export async function findEndpoints() {
  if (isKnown) return;
  try {
    cluster = await ask();
    isKnown = true;
  } catch {
    // The view matters more than its commands. Its next answer causes another attempt.
  }
}

/** The command with the flags for this cluster. A text that is no such command stays as it is. */
export function complete(text) {
  const [, command, pipe = ''] = text.match(/^(.*?)( \| .*)?$/s);
  const begins = (words) => `${command} `.startsWith(`${words} `);
  const endpoints = quoted(cluster.endpoints);
  if (command.includes(' --endpoints=')) return text;
  // `etcdctl` refuses the flag if the shell has the variable, but it always takes the variable.
  if (/^etcdctl \w/.test(command)) {
    return `ETCDCTL_ENDPOINTS=${endpoints} ${command}${cluster.credentials}${pipe}`;
  }
  if (!/^conclave \w/.test(command) || LOCAL.some((name) => begins(`conclave ${name}`)))
    return text;
  return `${command} --endpoints=${endpoints}${cluster.credentials}${pipe}`;
}

/** Shows a text of the server, which has its commands in backquotes. */
export const withCommands = (text) =>
  text.split('`').map((part, at) => (at % 2 ? el('code', { class: 'key' }, complete(part)) : part));
