//! Converts the keys of users to the keys of a tree.

use std::ops::Bound;

use bytes::{BufMut, BytesMut};
use lsm_tree::Slice;

use crate::STATE_KEY_BYTES_MAX;

/// The key of the checkpoint record. This key sorts before all user keys.
pub(super) const RECORD_KEY: [u8; 1] = [0];
/// The prefix of all user keys.
const USER_PREFIX: u8 = 1;

pub(super) fn user_key(key: &[u8]) -> Slice {
    let mut prefixed = BytesMut::with_capacity(1 + key.len());
    prefixed.put_u8(USER_PREFIX);
    prefixed.put_slice(key);
    Slice::from(prefixed.freeze())
}

/// Converts a bound on user keys to a bound on the tree's keys. A bound that exceeds the maximum
/// key length is truncated. Truncation changes no result, because no key sorts between the
/// truncated bound and the full bound.
pub(super) fn lower_bound(from: Bound<&[u8]>) -> Bound<Slice> {
    match from {
        Bound::Unbounded => Bound::Included(user_key(&[])),
        Bound::Included(key) | Bound::Excluded(key) if key.len() > STATE_KEY_BYTES_MAX => {
            Bound::Excluded(user_key(&key[..STATE_KEY_BYTES_MAX]))
        }
        Bound::Included(key) => Bound::Included(user_key(key)),
        Bound::Excluded(key) => Bound::Excluded(user_key(key)),
    }
}

pub(super) fn upper_bound(to: Bound<&[u8]>) -> Bound<Slice> {
    match to {
        Bound::Unbounded => Bound::Excluded(Slice::from([USER_PREFIX + 1])),
        Bound::Included(key) | Bound::Excluded(key) if key.len() > STATE_KEY_BYTES_MAX => {
            Bound::Included(user_key(&key[..STATE_KEY_BYTES_MAX]))
        }
        Bound::Included(key) => Bound::Included(user_key(key)),
        Bound::Excluded(key) => Bound::Excluded(user_key(key)),
    }
}
