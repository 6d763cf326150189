//! The reasons why an archive cannot be read.

use std::fmt;

use conclave_consensus::GroupId;
use conclave_storage::StateError;

use crate::{BucketError, Time};

/// Why a store cannot be restored. The text does not name this store.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request to the bucket has failed.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// An object is missing or wrong.
    #[error("the object {object} {why}{}", neighbour("last", "before", .last))]
    Damaged {
        /// The name. A `*` stands for the unknown part of the name of a missing object.
        object: String,
        /// What is wrong.
        why: String,
        /// The last earlier moment that can still be restored. `None` if there is none, or if
        /// other objects replace this one.
        last: Option<Time>,
    },
    /// A newer version has written an object.
    #[error("the object {object} has {what} {number}: use a newer version of Conclave")]
    Newer {
        /// The name.
        object: String,
        /// What this version does not know: the format or the feature level.
        what: &'static str,
        /// The format or the level.
        number: u32,
    },
    /// The moment is before the archive's start, in a gap, or after the archive's end.
    #[error(
        "the archive does not have the moment {asked}{}{}",
        neighbour("last", "before", .before),
        neighbour("first", "after", .after)
    )]
    Unreachable {
        /// The requested moment.
        asked: Time,
        /// The last earlier moment that can be restored.
        before: Option<Time>,
        /// The first later moment that can be restored.
        after: Option<Time>,
    },
    /// The archive does not have a revision.
    #[error("the archive does not have revision {asked}, but it has revision {nearest}")]
    NoRevision {
        /// The requested revision.
        asked: i64,
        /// The last earlier revision in the archive, or else the first revision.
        nearest: i64,
    },
    /// The store would have to fall back too far to match another store.
    #[error(
        "it shares transactions with the store {name:?}, whose archive reaches only {reached}: \
         choose that moment, or restore the stores separately"
    )]
    Lagging {
        /// The store that lags.
        store: GroupId,
        /// The name of that store.
        name: String,
        /// The moment that the lagging store reaches.
        reached: Time,
    },
    /// The store's base can contain transactions that another store does not reach.
    #[error(
        "its base can contain transactions that the store {name:?} lacks at this moment: choose \
         a moment after {from} that both archives have, or restore the stores separately"
    )]
    Entangled {
        /// The other store.
        store: GroupId,
        /// The name of that store.
        name: String,
        /// The moment that the other store must reach.
        from: Time,
    },
    /// No private key fits an encrypted object.
    #[error(
        "the archive of {name:?} (id {}) is encrypted to {}: add a private key with --identity",
        .store.0,
        .recipients.escape_debug()
    )]
    NoKey {
        /// The store of the object. It can be the anchor of a transaction.
        store: GroupId,
        /// The name of that store.
        name: String,
        /// The public keys.
        recipients: String,
    },
    /// The archive has nothing of the store.
    #[error("the archive has no complete copy of it")]
    NotArchived,
    /// An operator has erased the store's archive.
    #[error("its archive was erased")]
    Erased,
    /// The state engine for replays has failed.
    #[error("cannot keep the temporary data of the replay: {0}")]
    Scratch(StateError),
}

impl Error {
    pub(crate) fn damaged(object: &str, why: impl fmt::Display) -> Self {
        Self::Damaged { object: object.to_owned(), why: why.to_string(), last: None }
    }
}

fn neighbour(which: &str, side: &str, time: &Option<Time>) -> String {
    let text = |time| format!("; the {which} moment {side} it that can be restored is {time}");
    time.map(text).unwrap_or_default()
}
