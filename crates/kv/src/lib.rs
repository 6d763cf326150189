#![doc = include_str!("../README.md")]
//!
//! # Vocabulary
//!
//! Each transaction that changes the store gets a number, its *revision*. All changes of the
//! transaction have this revision. A *generation* is the result of one change of one key: a value
//! with its *numbers* (revisions, version and lease), or a *deletion*. A store that is *compacted*
//! to `c` can be read at `c` and later revisions, but not at earlier revisions.
//!
//! In `conclave-storage`, *generation* has another meaning: a complete state of the store. In this
//! crate, only the code for checkpoints and snapshots uses the word in that sense.
//!
//! # Where data is stored
//!
//! ```text
//!            newest generation of each key         older generations
//! memory     map, ordered by key                   head: all since the last checkpoint, chained from newer to older
//! engine     index: a key's numbers, and its       every generation of the last checkpoint, with its value
//!            value if that is small                (a large store has new keys only in the index);
//!                                                  history: which keys changed in which revision
//! ```
//! When the store applies a change, it adds the new generation to the map and the head. The next
//! checkpoint writes the generation to the engine. After this checkpoint, the head drops the
//! generation. The map keeps the numbers of all existing keys, and as many values as fit into
//! [`Options::value_cache_bytes`] or the [cache for repeated reads](Machine::cache_repeated_reads).
//! So memory grows with the number of existing keys, not with their history.
//!
//! # Invariants
//!
//! 1. Commands are deterministic. No answer and no hash depends on whether data is in memory, in
//!    the engine, cached or physically removed.
//! 2. Each read sees the store at one revision. All changes of a command become readable together,
//!    when its revision is published. A long read is split into pages. Between two pages, the
//!    reader can release the lock that protects the data in memory.
//! 3. Readers never read the engine while they hold the lock of the data in memory. Generations
//!    never change. But after the lock is released, a compaction can make them obsolete, and a
//!    checkpoint can then remove them. So readers check the compaction revision again after they
//!    have read the engine.
//! 4. `top` is the highest applied revision. `readable` is the newest readable revision: no further
//!    change can happen at or below it. Currently `top` and `readable` are always equal.
//! 5. A reader waits for the lock only for a bounded step of other work. So a thread that serves
//!    many stores can call each short method of a loaded store's [`Reader`].
//!
//! # How to drive the state machine
//!
//! Call [`Machine::open`] on a [`StateStore`](conclave_storage::StateStore). Pass the log entries
//! that follow the checkpoint to [`apply`](conclave_storage::StateMachine::apply). Give clones of
//! the [`Reader`] to all readers. Before proposing a request, check it with [`validate`] and encode
//! it with [`command`]. [`Reply::decode`] decodes the replies of `apply`.
//!
//! # Leases
//!
//! Leases and their attached keys are replicated. The leader's [`Lessor`] finds expired leases. The
//! lessor has no clock: the caller passes in the time. A lease ends only by a command in the log.
//! For expired leases, the leader's [`Keeper`] prepares this command ([`command::expire_leases`])
//! after a quorum has confirmed that the leader still leads.
//!
//! # Locks and elections
//!
//! Each lock or election is a [`queue`] of keys.
//!
//! # Data outside the key space
//!
//! A group also stores its users, roles and permissions ([`auth`]), and the nodes that may host its
//! replicas ([`registry`]). This data is replicated. Checkpoints and snapshots contain this data,
//! but the history and its hashes do not.
//!
//! The group stores its feature level ([`feature`]), its [`alarms`] and its data about [`stores`]
//! in the same way.
//!
//! # Following changes
//!
//! [`Reader::changes`] returns the history in revision order, and never splits a revision. It reads
//! from memory or from the engine. [`watch`] delivers these changes to any number of watches. A
//! [`RevisionObserver`] is notified when there are new changes.
//!
//! # Deviations from etcd
//!
//! * Keys have at most [`KEY_BYTES_MAX`] bytes. A longer key is refused with the error "request is
//!   too large".
//! * If a transaction deletes a range without an upper bound and also puts a key in this range, the
//!   store refuses the transaction with the error "duplicate key". etcd does not detect this
//!   conflict.
//! * The answer to a transaction has at most 256 MiB, not counting its largest list of keys. Beyond
//!   that, the transaction still takes effect, and its reply is [`KvError::AnswerNotKept`].
//! * Keys that compare as equal in a sort stay in key order; etcd returns them in any order.

#![forbid(unsafe_code)]

pub mod across;
pub mod alarms;
pub mod auth;
mod awaited;
pub mod browse;
mod budget;
mod changes;
mod checkpoint;
pub mod command;
mod cost;
mod effect;
mod endangered;
mod execution;
pub mod feature;
pub mod following;
mod generations;
mod hash;
mod head;
mod history;
mod interval;
mod keeper;
mod keymap;
mod layout;
mod leases;
mod lessor;
mod listing;
mod machine;
mod observable;
mod outcomes;
mod pages;
pub mod queue;
mod quota;
mod range;
mod read_txn;
mod reader;
pub mod registry;
mod removal;
mod request_id;
mod sizing;
mod snapshot;
pub mod snapshot_file;
mod state;
pub mod stores;
pub mod trace;
mod txn;
mod unloading;
pub mod validate;
pub mod watch;

#[doc(hidden)]
pub use self::endangered::Endangered;
pub use awaited::KeyObserver;
pub use changes::{Changes, HistoryError, RevisionObserver};
pub use command::{KvError, Reply};
pub use conclave_api::conclave::kv::v1::RegisteredNode;
pub use effect::Effect;
pub use hash::{CHECKSUM_FORMAT, Checksum, Checksumming};
pub use keeper::{Duty, Keeper, Proposed};
pub use leases::{
    Granted, LEASE_TTL_MAX_SECONDS, LEASES_MAX, LeaseChange, LeaseInfo, LeaseObserver,
};
pub use lessor::{CHECKPOINT_EVERY, Lessor, Renewal};
pub use machine::{Machine, OpenError, Options};
pub use outcomes::{ANSWER_BYTES_MAX, CLIENTS_MAX, OUTCOMES_MAX};
pub use pages::{PACKED_BYTES_MAX, View};
pub use quota::{QuotaDuty, QuotaKeeper, Usage};
pub use range::RangeStream;
pub use read_txn::only_reads;
pub use reader::{Reader, Stats};
pub use registry::StoreObserver;
pub use request_id::{ClientId, MalformedRequestId, RequestId};
pub use validate::{KEY_BYTES_MAX, Limits};
