//! Remembers the finished transactions, so that the participant never takes part in a transaction
//! twice. An *epoch* is a number that a decision log assigns to a coordinator. For each epoch, the
//! participant stores the newest finished transactions, and refuses all older transactions. For
//! each decision log, the participant stores the newest epochs, and refuses the transactions of all
//! older epochs.

use std::collections::{BTreeMap, VecDeque};

use super::ResourceRecord;
use crate::{Epoch, OnePhase, Outcome, Refusal, TxnId};

type Alone = Result<OnePhase, Refusal>;

/// What the participant remembers about a transaction that is neither in progress nor prepared.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Past<'a> {
    /// The participant has not seen the transaction.
    None,
    /// The transaction has ended, or this participant refused it. No answer is stored.
    Finished,
    /// The transaction had only this participant, which gave this answer.
    Alone(&'a Alone),
    /// The transaction is older than all stored transactions of its [`Epoch`]. So the participant
    /// no longer knows whether it has seen the transaction.
    TooLate,
    /// The participant has forgotten all transactions of this [`Epoch`], and of older epochs of the
    /// same log. So it no longer knows whether it has seen the transaction.
    EpochTooLate,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct EpochMemory {
    low: u64,
    /// The sequence numbers of the finished transactions, in ascending order. Transactions finish
    /// roughly in this order, so a new number belongs near the end.
    finished: VecDeque<u64>,
    alone: BTreeMap<u64, Alone>,
    /// The size of the byte strings in `alone`.
    answer_bytes: usize,
}

fn size_bytes(answer: &Alone) -> usize {
    match answer {
        Ok(OnePhase { outcome: Outcome::Commit(path), value }) => path.len() + value.len(),
        Ok(OnePhase { outcome: Outcome::Abort, value }) => value.len(),
        Err(Refusal::Rejected(reason)) => reason.len(),
        Err(_) => 0,
    }
}

impl EpochMemory {
    /// The index of a sequence number in `finished`, or the index at which it must be inserted.
    fn find(&self, sequence: u64) -> Result<usize, usize> {
        match self.finished.back() {
            Some(last) if sequence <= *last => self.finished.binary_search(&sequence),
            _ => Err(self.finished.len()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Memory {
    remembered_max: usize,
    epochs_max: usize,
    /// For each decision log, the oldest epoch that the participant still accepts. A log appears in
    /// this map only after the participant has forgotten an epoch of that log.
    epochs_from: BTreeMap<u32, Epoch>,
    epochs: BTreeMap<Epoch, EpochMemory>,
    remembered: usize,
    answer_bytes_max: Option<usize>,
}

impl Memory {
    pub(super) fn new(remembered_max: usize, epochs_max: usize) -> Self {
        Self {
            remembered_max,
            epochs_max: epochs_max.max(1),
            epochs_from: BTreeMap::new(),
            epochs: BTreeMap::new(),
            remembered: 0,
            answer_bytes_max: None,
        }
    }

    pub(super) fn limit_answers(&mut self, bytes_max: usize) {
        self.answer_bytes_max = Some(bytes_max);
        self.bound_answers();
    }

    pub(super) fn len(&self) -> usize {
        self.remembered
    }

    pub(super) fn of(&self, txn: TxnId) -> Past<'_> {
        if mutant!(TakesPartTwice) {
            return Past::None;
        }
        if self.is_forgotten(txn.epoch) {
            return Past::EpochTooLate;
        }
        let Some(heard) = self.epochs.get(&txn.epoch) else { return Past::None };
        if let Some(result) = heard.alone.get(&txn.sequence) {
            return Past::Alone(result);
        }
        if heard.find(txn.sequence).is_ok() {
            return Past::Finished;
        }
        if txn.sequence < heard.low { Past::TooLate } else { Past::None }
    }

    pub(super) fn finished(&mut self, txn: TxnId) {
        if let Some(heard) = self.epoch_memory(txn)
            && let Err(at) = heard.find(txn.sequence)
        {
            heard.finished.insert(at, txn.sequence);
            self.remembered += 1;
        }
        self.bound();
    }

    pub(super) fn alone(&mut self, txn: TxnId, result: Alone) {
        if let Some(heard) = self.epoch_memory(txn) {
            heard.answer_bytes += size_bytes(&result);
            let former = heard.alone.insert(txn.sequence, result);
            heard.answer_bytes -= former.as_ref().map_or(0, size_bytes);
        }
        self.finished(txn);
        self.bound_answers();
    }

    pub(super) fn restore(
        &mut self,
        epoch: Epoch,
        low: u64,
        mut finished: Vec<u64>,
        alone: Vec<(u64, Alone)>,
    ) {
        let last = TxnId { epoch, sequence: u64::MAX };
        let Some(heard) = self.epoch_memory(last) else { return };
        finished.sort_unstable();
        finished.dedup();
        let alone = BTreeMap::from_iter(alone);
        let answer_bytes = alone.values().map(size_bytes).sum();
        let restored = EpochMemory { low, finished: finished.into(), alone, answer_bytes };
        let count = restored.finished.len();
        let former = std::mem::replace(heard, restored);
        self.remembered = self.remembered - former.finished.len() + count;
        self.bound();
    }

    /// Forgets all epochs below `epoch` that come from the same log. From now on, their
    /// transactions are refused.
    pub(super) fn forget_below(&mut self, epoch: Epoch) {
        let from = self.epochs_from.entry(epoch.log()).or_insert(epoch);
        *from = epoch.max(*from);
        let gone = self.epochs.range(Epoch::of_log(epoch.log(), 0)..*from);
        for epoch in gone.map(|(epoch, _)| *epoch).collect::<Vec<_>>() {
            self.remembered -= self.epochs.remove(&epoch).map_or(0, |heard| heard.finished.len());
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = ResourceRecord> + '_ {
        let epochs = self.epochs.iter().map(|(epoch, heard)| ResourceRecord::Remembered {
            epoch: *epoch,
            low: heard.low,
            finished: heard.finished.iter().copied().collect(),
            alone: heard
                .alone
                .iter()
                .map(|(sequence, result)| (*sequence, result.clone()))
                .collect(),
        });
        self.epochs_from.values().copied().map(ResourceRecord::EpochsFrom).chain(epochs)
    }

    fn is_forgotten(&self, epoch: Epoch) -> bool {
        self.epochs_from.get(&epoch.log()).is_some_and(|from| epoch < *from)
    }

    /// What the participant remembers about the transaction's epoch. `None` if the transaction is
    /// so old that the participant refuses it. To make room for a new epoch, the participant may
    /// forget the oldest epoch of the same log.
    fn epoch_memory(&mut self, txn: TxnId) -> Option<&mut EpochMemory> {
        let TxnId { epoch, sequence } = txn;
        if !self.epochs.contains_key(&epoch) && !self.is_forgotten(epoch) {
            self.epochs.insert(epoch, EpochMemory::default());
            let log = epoch.log();
            let of_log = self.epochs.range(Epoch::of_log(log, 0)..=Epoch::of_log(log, u32::MAX));
            let mut newest = of_log.rev().map(|(epoch, _)| *epoch).skip(self.epochs_max - 1);
            if let (Some(oldest), Some(_)) = (newest.next(), newest.next()) {
                self.forget_below(oldest);
            }
        }
        self.epochs.get_mut(&epoch).filter(|heard| sequence >= heard.low)
    }

    fn bound(&mut self) {
        if self.remembered > self.remembered_max {
            let longest = self.epochs.values_mut().max_by_key(|heard| heard.finished.len());
            let Some(heard) = longest else { return };
            let half = heard.finished.len().div_ceil(2);
            let Some(low) = heard.finished.get(half - 1).map(|last| last + 1) else {
                return;
            };
            heard.finished = heard.finished.split_off(half);
            heard.alone = heard.alone.split_off(&low);
            heard.answer_bytes = heard.alone.values().map(size_bytes).sum();
            heard.low = low;
            self.remembered -= half;
        }
    }

    /// Drops the oldest answers of the epoch with the most bytes. Their transactions stay in
    /// `finished`.
    fn bound_answers(&mut self) {
        let Some(bytes_max) = self.answer_bytes_max else { return };
        while self.epochs.values().map(|heard| heard.answer_bytes).sum::<usize>() > bytes_max
            && let Some(heard) = self.epochs.values_mut().max_by_key(|heard| heard.answer_bytes)
            && let Some((_, answer)) = heard.alone.pop_first()
        {
            heard.answer_bytes -= size_bytes(&answer);
        }
    }
}
