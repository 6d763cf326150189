//! Carries out one store's part of each transaction across stores.
//!
//! A transaction across stores has one *part* for each of its stores. A part is a transaction as in
//! etcd: it has comparisons, operations for success, and operations for failure. If all comparisons
//! of all parts hold, every store runs the success operations of its part. If at least one
//! comparison does not hold, every store runs the failure operations of its part.
//!
//! The protocol is the two-phase commit of `conclave-twopc`. One of the stores is the *anchor*: its
//! log records the decision about the transaction. The steps of the protocol are commands in the
//! logs of the stores:
//!
//! ```text
//! coordinator        other stores                              anchor
//!     │ ── prepare ────► lock, compare, vote                      │
//!     │ ── decide ───────────────────────────────────────────────► lock, compare, decide,
//!     │                                                             run the own part
//!     │ ── finish ─────► run the branch, unlock                   │
//!     │ ── forget ───────────────────────────────────────────────►
//! ```
//!
//! Each replica runs the state machines of `conclave-twopc`, and passes inputs to them when it
//! applies a log entry. These state machines ask their caller to write records. The store does not
//! write these records, because the log entry itself is already durable and replicated.
//!
//! # Rules
//! 1. The anchor is the store with the highest id. So if a store holds the locks of a prepared
//!    part, the anchor of this part has a higher id than the store. A transaction that waits for
//!    locks at its anchor can therefore wait only for transactions whose anchors have higher ids.
//!    Without this rule, two transactions could wait for each other.
//! 2. The locks and the waiting commands are replicated state. They are in checkpoints and
//!    snapshots, but not in the key-value history or its hashes. Without this rule, a replica would
//!    forget the locks when it restarts. This replica would then run a command while the other
//!    replicas still keep the command waiting.
//! 3. If an ordinary command needs a lock that is not free, it waits. Without this rule, the
//!    command could change data that a part has compared. Waiting commands get their locks in order
//!    of arrival, and run as soon as an entry releases the locks. Just before a command runs, the
//!    store checks again the request id, the permissions, the quota, and whether the store is
//!    *sealed* (marked as deleted). Without this check, the store could apply a repeated request
//!    twice.
//! 4. The command that expires leases never waits for locks. It skips leases that a part uses, and
//!    the leader later proposes the expiry of these leases again. If the command waited, it could
//!    end a lease that a new leader has renewed in the meantime.
//! 5. A part locks each lease that one of its puts refers to. Without this rule, a lease could end
//!    before the put. The put would then fail although the transaction is committed.
//! 6. A vote reports whether each branch (success and failure) would fail, and with which error.
//!    Without this rule, a store would find out only after the decision that it cannot carry out
//!    its part.
//! 7. A linearizable read checks the locks and chooses its revision in one step
//!    ([`Reader::unlocked_view`](crate::Reader::unlocked_view)). Without this rule, a read could
//!    miss a transaction that another store already shows.
//! 8. A sealed store refuses new parts, even if it is the anchor. But it still carries out the
//!    outcomes of the parts that it has prepared. Without this rule, this store and the other
//!    stores of the transaction could carry out different outcomes.
//! 9. A transaction id names the log that decides the transaction. Without this rule, two anchors
//!    could use the same id for different transactions. The vote for one transaction would then
//!    count for the other transaction.
//!
//! # Limits
//! A store has at most [`PARTS_MAX`] prepared parts and at most [`WAITING_MAX`] commands that wait.
//! Together they have at most [`BYTES_MAX`] bytes. If a limit is reached, the store refuses new
//! parts. It also refuses commands that would have to wait.
//!
//! The response to a part has at most 32 MiB, not counting its largest list of keys. Each key
//! counts 128 bytes extra. The store carries out a part with a larger response too, but drops the
//! response.
//!
//! # Caveats
//! * Revisions of different stores are not comparable. Reads at an old revision, serializable reads
//!   and watches can miss a transaction that another store already shows.
//! * The store checks the permissions for a part when it prepares the part. If an administrator
//!   revokes these permissions before the transaction is decided, the store still carries out the
//!   part.

mod answer;
mod branch;
mod command;
mod locks;
mod owners;
mod reader;
mod records;
mod settling;
mod steps;
mod waiting;
mod wire;

use conclave_api::etcdserverpb::{TxnRequest, request_op::Request};

pub(crate) use self::owners::{Across, Report, part_of};
pub use self::{
    answer::Answer,
    branch::{Branch, refusal_in, rejection},
    command::{
        decide, decide_encoded, end_epoch, finish, forget, open_epoch, prepare, prepare_encoded,
        prepare_for, resolve,
    },
    owners::{BYTES_MAX, PARTS_MAX, WAITING_MAX},
    reader::PreparedPart,
    settling::Ledger,
};
use crate::{
    command::KvError,
    validate::{Limits, validate_txn},
};

const READS_THE_PAST: &str = "a transaction across stores reads only the newest revision: set the \
                              revision of the range to 0";

/// Checks a part of a transaction across stores.
///
/// # Errors
/// The errors of [`validate_txn`], and `Unimplemented` if the part reads an old revision. A
/// compaction could remove this revision before the transaction is decided.
pub fn validate_part(part: &TxnRequest, limits: &Limits) -> Result<(), KvError> {
    validate_txn(part, limits)?;
    if reads_the_past(part) { Err(KvError::Unimplemented(READS_THE_PAST)) } else { Ok(()) }
}

fn reads_the_past(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision > 0,
        Some(Request::RequestTxn(nested)) => reads_the_past(nested),
        _ => false,
    })
}
