//! Describes the newest generation of a key, and says where its value is.

use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::State;
use crate::{
    head::{Head, NOWHERE},
    layout::{INDEXED_BYTES_MAX, Numbers},
};

/// The newest generation of a key, which is the result of the key's last change. A deleted key
/// stays in the map at least until the state engine has stored the deletion.
#[derive(Debug)]
pub(crate) struct Newest {
    pub(crate) numbers: Numbers,
    /// The position of this generation in the `Head`, counted from the first generation ever added.
    /// The position stays the same when the `Head` drops old generations.
    pub(crate) position: u64,
    pub(super) payload: Payload,
}

/// A key with its value.
#[derive(Debug)]
pub(super) enum Payload {
    Here(Arc<[u8]>),
    /// The value is in the head or in the state engine. The engine's index lacks large values.
    Elsewhere {
        is_large: bool,
    },
}

impl Payload {
    pub(super) fn elsewhere(value_bytes: usize) -> Self {
        Self::Elsewhere { is_large: value_bytes > INDEXED_BYTES_MAX }
    }
}

impl Newest {
    /// [`HeadEntry::replaced`](crate::head::HeadEntry::replaced) for the key's next generation,
    /// which has this revision.
    pub(super) fn replaced_at(&self, revision: i64, head: &Head) -> i64 {
        if self.numbers.modified >= revision {
            head.get(self.position).map_or(0, |entry| entry.replaced)
        } else if self.numbers.is_deletion() {
            0
        } else {
            self.numbers.modified
        }
    }

    pub(super) fn has_left(&self, head: &Head) -> bool {
        self.position == NOWHERE || head.has_retired(self.position)
    }

    /// Number of bytes that the value takes in the cache. The result is 0 while the value is still
    /// in `head`. During this time, the map and `head` share one copy of the value.
    pub(super) fn cached_bytes(&self, head: &Head) -> usize {
        match &self.payload {
            Payload::Here(payload) if self.has_left(head) => cost_bytes(payload),
            _ => 0,
        }
    }

    /// The key with its value, if they are in memory.
    pub(super) fn in_memory<'a>(&'a self, head: &'a Head) -> Option<&'a Arc<[u8]>> {
        match &self.payload {
            Payload::Here(payload) => Some(payload),
            Payload::Elsewhere { .. } => head.get(self.position).map(|entry| &entry.payload),
        }
    }

    /// Whether the value is neither in the map nor in the engine's index.
    pub(crate) fn is_only_in_generation(&self) -> bool {
        matches!(self.payload, Payload::Elsewhere { is_large: true })
    }
}

/// The memory of a payload, including its reference counts and allocation overhead.
pub(super) fn cost_bytes(payload: &Arc<[u8]>) -> usize {
    payload.len() + 24
}

/// A payload that a reader shares with the state. It must be dropped before [`State::pages`].
struct Lent {
    payload: Arc<[u8]>,
    _pages: Arc<()>,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

impl State {
    /// The value of a key at a revision without a copy, if it is the newest one and in memory.
    pub(crate) fn share(&self, key: &[u8], newest: &Newest, revision: i64) -> Option<Bytes> {
        let payload =
            newest.in_memory(&self.head).filter(|_| newest.numbers.modified <= revision)?;
        let mut value =
            Bytes::from_owner(Lent { payload: payload.clone(), _pages: self.pages.clone() });
        value.advance(key.len());
        Some(value)
    }
}
