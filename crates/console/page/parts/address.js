// The address of a view: `#/keys?store=default&prefix=/a/`. Everything that a view shows depends
// on its address, so people can share it, and the browser's button "Back" works.

import { parse, show } from './bytes.js';

/** Parameters that hold bytes. The address contains them in the notation of `bytes.js`. */
const BYTES = new Set(['key', 'prefix']);

/** Reads an address. */
export function read(hash) {
  const [path, query] = hash.replace(/^#\/?/, '').split(/\?(.*)/s);
  const address = { view: path };
  for (const [name, value] of new URLSearchParams(query)) {
    address[name] = BYTES.has(name) ? parse(value) : value;
  }
  return address;
}

/** Writes an address. Leaves out parameters that are missing or empty. */
export function write({ view, ...parameters }) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (value) query.set(name, BYTES.has(name) ? show(value) : value);
  }
  // Slashes need no escape in a fragment, and addresses with slashes are easier to read.
  const text = query.toString().replaceAll('%2F', '/');
  return `#/${view}${text && `?${text}`}`;
}
