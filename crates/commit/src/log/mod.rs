//! The decision logs.
//!
//! - [`MemoryLog`] is for tests, because it does not survive its process.
//! - [`WalLog`] survives a crash of its machine, but not the loss of its disk. This log serves the
//!   coordinators of one process, and participants are blocked while that process is down.
//! - `ConclaveLog` (feature `conclave`) survives the loss of any minority of the cluster's members.
//!   Many coordinators can share it, and any machine can look up the outcome for a blocked
//!   participant.

#[cfg(feature = "conclave")]
mod conclave;
mod memory;
mod record;
mod wal;

#[cfg(feature = "conclave")]
pub use conclave::{ConclaveLog, Foreign, OwnPart, StoreChanges};
pub use memory::MemoryLog;
pub use wal::{WalLog, WalLogError};

use conclave_twopc::{Decision, Decisions, LogRefusal, Proposal, Recorded, Verdict};

/// Records the outcome of a proposal, for `MemoryLog` and `WalLog`. Refuses [`Verdict::LastAgent`],
/// because these logs have no application data and so cannot take part in a transaction.
fn decide(decisions: &mut Decisions, proposal: Proposal) -> Result<Recorded<Decision>, LogRefusal> {
    let Proposal { txn, floor, listeners, verdict } = proposal;
    match verdict {
        Verdict::Outcome(outcome) => {
            decisions.decide(txn, Decision { outcome, own: None }, listeners, floor)
        }
        Verdict::LastAgent { .. } => Err(LogRefusal::NoOwnPart),
    }
}
