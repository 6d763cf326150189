//! Ends the transactions of a store that a restore has replayed without its cluster.

use std::collections::{BTreeMap, BTreeSet};

use conclave_twopc::{
    DecisionRecord, Decisions, Epoch, LogRefusal, ResourceRecord, TxnId, Unfinished,
};

use super::owners::Granted;
use crate::{Machine, Reader};

/// What a store knows about transactions across stores at one slot.
///
/// A store forgets outcomes, but it refuses old transactions forever. So if a transaction is known
/// to commit, the ledger tells exactly whether the store's step came before this slot.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    prepared: Vec<TxnId>,
    /// The parts that are prepared or wait for locks.
    open: BTreeSet<TxnId>,
    /// For each epoch, the lowest accepted sequence number and the finished numbers above it.
    finished: BTreeMap<Epoch, (u64, Vec<u64>)>,
    /// The oldest accepted epoch of each anchor.
    epochs_from: BTreeMap<u32, Epoch>,
    decisions: Option<Decisions>,
    allotted: Epoch,
}

impl Ledger {
    /// The prepared parts that can write.
    #[must_use]
    pub fn prepared(&self) -> &[TxnId] {
        &self.prepared
    }

    /// The commits that this store has decided, and that other stores may not have carried out.
    #[must_use]
    pub fn commits(&self) -> Vec<Unfinished> {
        self.decisions.iter().flat_map(|all| all.commits(TxnId::default(), usize::MAX)).collect()
    }

    /// Whether the store has finished its part of `txn`, or would refuse the part as too old.
    #[must_use]
    pub fn has_finished(&self, txn: TxnId) -> bool {
        let TxnId { epoch, sequence } = txn;
        let has =
            |(low, all): &(u64, Vec<u64>)| sequence < *low || all.binary_search(&sequence).is_ok();
        !self.open.contains(&txn)
            && (self.epochs_from.get(&epoch.log()).is_some_and(|from| epoch < *from)
                || self.finished.get(&epoch).is_some_and(has))
    }

    /// Whether the outcome of `txn` is final. This store must be the anchor.
    #[must_use]
    pub fn has_decided(&self, txn: TxnId) -> bool {
        match self.decisions.as_ref().map(|decisions| decisions.standing(txn)) {
            Some(Ok(decision)) => decision.is_some(),
            Some(Err(LogRefusal::EpochEnded)) => txn.epoch <= self.allotted,
            _ => false,
        }
    }

    /// The highest id of a store with which this store can have ended a transaction, or 0.
    #[must_use]
    pub fn partner_max(&self) -> u64 {
        let newest = self.finished.keys().next_back().copied().unwrap_or_default();
        newest.max(self.allotted).log().into()
    }
}

impl Reader {
    /// Whether the store has ever taken part in a transaction across stores.
    #[must_use]
    pub fn has_had_transactions(&self) -> bool {
        self.shared.state.peek().across.is_some()
    }

    /// Copies what the store knows about transactions across stores.
    #[must_use]
    pub fn ledger(&self) -> Ledger {
        let mut ledger = Ledger::default();
        let state = self.shared.state.peek();
        let Some(across) = &state.across else { return ledger };
        ledger.open.extend(across.owners().iter().map(|owner| owner.txn));
        for record in across.participant.records() {
            match record {
                ResourceRecord::Prepared { txn, vote, .. } if !vote.read_only => {
                    ledger.prepared.push(txn);
                }
                ResourceRecord::Remembered { epoch, low, finished, .. } => {
                    ledger.finished.insert(epoch, (low, finished));
                }
                ResourceRecord::EpochsFrom(epoch) => {
                    ledger.epochs_from.insert(epoch.log(), epoch);
                }
                _ => {}
            }
        }
        for record in across.decisions.iter().flat_map(Decisions::records) {
            if let DecisionRecord::Allotted(epoch) = record {
                ledger.allotted = epoch;
            }
        }
        ledger.decisions.clone_from(&across.decisions);
        ledger
    }
}

impl Machine {
    /// Discards all commands and steps that wait for locks. None of them has been acknowledged.
    /// Only a restore may call this: a replica would diverge from its group.
    pub fn discard_waiting(&mut self) {
        let reader = self.reader();
        let mut state = reader.shared.state.write();
        let Some(across) = &mut state.across else { return };
        let waiting = across.owners().into_iter().filter(|owner| owner.vote.is_none());
        for txn in waiting.map(|owner| owner.txn).collect::<Vec<_>>() {
            across.changing().release(txn, &mut Granted::new());
        }
    }
}
