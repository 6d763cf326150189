// Reads one key.

import { toBase64 } from '../parts/bytes.js';
import { call } from '../parts/request.js';

/**
 * Reads a key at a revision, or else its current state, from the data of this node. So the page
 * also works without a leader. Returns `undefined` if the key does not exist.
 *
 * `compacted` is the revision of the last compaction. A compaction keeps the value that the key has
 * at this revision, even if the value is older. Only a read at this revision returns this value.
 */
export async function readKey({ store, key, revision = '0', compacted = '0', signal }) {
  const read = async (at) => {
    const request = { key: toBase64(key), revision: at, serializable: true };
    return (await call('kv/range', request, { store, signal })).kvs?.[0];
  };
  if (Number(revision) > 0 && Number(revision) < Number(compacted)) {
    const kept = await read(compacted);
    if (kept && Number(kept.mod_revision) <= Number(revision)) return kept;
  }
  return read(revision);
}
