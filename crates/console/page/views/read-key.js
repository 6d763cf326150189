// Reads one key.

import { toBase64 } from '../parts/bytes.js';
import { Failure, call } from '../parts/request.js';

/**
 * Reads a key at a revision, or else its current state, from the data of this node. So the page
 * also works without a leader. Returns `undefined` if the key does not exist. A revision that the
 * store does not have causes a failure of the kind `gone`.
 *
 * `compacted` is the revision of the last compaction. A compaction keeps the value that the key has
 * at this revision, even if the value is older. Only a read at this revision returns this value.
 */
export async function readKey({ store, key, revision = '0', compacted = '0', signal }) {
  const read = async (at) => {
    const request = { key: toBase64(key), revision: at, serializable: true };
    return (await call('kv/range', request, { store, signal })).kvs?.[0];
  };
  const unknown = new Failure('gone', `The store has no revision ${revision}.`);
  if (!/^\d{1,18}$/.test(revision)) throw unknown;
  if (Number(revision) > 0 && Number(revision) < Number(compacted)) {
    const kept = await read(compacted);
    if (kept && Number(kept.mod_revision) <= Number(revision)) return kept;
  }
  return read(revision).catch((failure) => {
    if (failure.message.includes('future revision')) throw unknown;
    if (!failure.message.includes('has been compacted')) throw failure;
    throw new Failure('gone', `A compaction has removed revision ${revision}.`);
  });
}
