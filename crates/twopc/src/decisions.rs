//! The state of a decision log, in memory and without I/O. The first decision about a transaction
//! is final. After an epoch has ended, its transactions can no longer commit. The log removes all
//! state that is no longer needed.
//!
//! A log on disk keeps one `Decisions` in memory. For each request, the log takes a lock, applies
//! the request, and appends the [`Recorded::record`], if there is one. Before the log returns the
//! answer, it syncs *all* appended records. The log syncs even for an answer without a record,
//! because the answer can depend on the record of another request.
//!
//! If an append or a sync fails, the state in memory is newer than the log on disk. In that case,
//! the log must stop and restart from the disk. At boot, the log [replays](Decisions::replay) every
//! record in order. [`records`](Decisions::records) returns the shortest list of records that
//! restores the same state. Use this list to start a new log file.
//!
//! Each epoch has a *floor*. A transaction whose sequence number is below the floor can no longer
//! commit. The coordinator promises that it will never again ask the log to decide a transaction
//! below the floor. If such a request still arrives late, the log does not commit the transaction.
//!
//! The table shows the stored state, and how long it is kept:
//!
//! | for | state | kept until |
//! |---|---|---|
//! | a live epoch | its owner and its floor | it ends |
//! | an ended epoch | that it has ended | no decision of the epoch is left |
//! | a commit | its participants | all have carried it out, and the decision can be removed |
//! | any decision | the decision | the epoch's floor is above it, or the epoch has ended |
//!
//! The rule in the last row ensures that the log never records the same transaction twice. A late
//! or repeated request to commit always finds one of three things: the decision, a floor above the
//! transaction, or an ended epoch.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;

use crate::{Decision, Epoch, Listener, LogRefusal, Outcome, TxnId, Unfinished};

/// The answer to a request, and the record that the log must append for it. The log must not return
/// the answer before this record and all earlier records are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Recorded<T> {
    /// The record to append. `None` if the answer depends only on earlier records.
    pub record: Option<DecisionRecord>,
    /// The answer.
    pub answer: T,
}

/// A record of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum DecisionRecord {
    /// The log has assigned an [epoch](Epoch) to the coordinator `owner`. This ends the earlier
    /// epochs of the same coordinator.
    Opened {
        /// The epoch.
        epoch: Epoch,
        /// The coordinator that owns the epoch.
        owner: Bytes,
        /// The epoch's floor: transactions with lower sequence numbers can no longer commit.
        floor: u64,
    },
    /// An epoch has ended.
    Ended(Epoch),
    /// A decision.
    Decided {
        /// The transaction.
        txn: TxnId,
        /// The decision.
        decision: Decision,
        /// The participants that must carry out the decision.
        listeners: Vec<Listener>,
        /// The epoch's [floor](crate::Proposal::floor): transactions below it can no longer commit.
        floor: TxnId,
    },
    /// Every participant has carried out these transactions.
    Forgotten {
        /// The transactions.
        txns: Vec<TxnId>,
        /// The epoch's [floor](crate::Proposal::floor): transactions below it can no longer commit.
        floor: TxnId,
    },
    /// The highest assigned epoch. A new log file starts with this record.
    Allotted(Epoch),
}

/// The limits of a decision log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DecisionsConfig {
    /// The number of this log. It is part of every [epoch](Epoch::log) that the log assigns. If
    /// several logs share participants, give each log a different number, and never change it.
    /// Default 0.
    ///
    /// Choose a random number for each new log on a disk, and store it there. Otherwise a program
    /// that starts with an empty directory aborts transactions that the real log has committed.
    pub log: u32,
    /// Maximum number of epochs that are live or still have stored commits. Default 1,024.
    ///
    /// At this limit, a new coordinator gets no epoch. But a coordinator that restarts still gets
    /// an epoch, so the limit can be exceeded. Its previous epoch ends, and counts towards the
    /// limit only while that epoch has stored commits. So `decisions_max` bounds the number of
    /// extra epochs.
    pub epochs_max: usize,
    /// Maximum number of stored decisions. Default 1,000,000.
    pub decisions_max: usize,
}

impl Default for DecisionsConfig {
    fn default() -> Self {
        Self { log: 0, epochs_max: 1_024, decisions_max: 1_000_000 }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct EpochState {
    owner: Bytes,
    live: bool,
    floor: u64,
    decided: BTreeMap<u64, Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    decision: Decision,
    listeners: Vec<Listener>,
}

/// The decisions of a log: see the [module's documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decisions {
    config: DecisionsConfig,
    /// The highest assigned epoch.
    allotted: Epoch,
    epochs: BTreeMap<Epoch, EpochState>,
    decisions: usize,
}

impl Decisions {
    /// Creates an empty log.
    #[must_use]
    pub fn new(config: DecisionsConfig) -> Self {
        let allotted = Epoch::of_log(config.log, 0);
        Self { config, allotted, epochs: BTreeMap::new(), decisions: 0 }
    }

    /// Assigns the next epoch, and ends the earlier epochs of the same owner.
    ///
    /// # Errors
    /// [`LogRefusal::Full`] if there are too many epochs, or if the log has already assigned 2³² −
    /// 1 epochs.
    pub fn open(&mut self, owner: &[u8]) -> Result<Recorded<Epoch>, LogRefusal> {
        let restarts = self.epochs.values().any(|life| life.owner == owner && life.live);
        if self.epochs.len() >= self.config.epochs_max && !restarts {
            return Err(LogRefusal::Full);
        }
        // The upper 32 bits of an epoch are the log's number. Return an error if the counter
        // overflows into these bits.
        let next = self.allotted.0.checked_add(1).map(Epoch);
        let epoch = next.filter(|next| next.log() == self.config.log).ok_or(LogRefusal::Full)?;
        Ok(self.record(
            DecisionRecord::Opened { epoch, owner: Bytes::copy_from_slice(owner), floor: 1 },
            epoch,
        ))
    }

    /// Returns the final decision of a transaction, or `None` if there is no decision yet. Fails if
    /// the epoch has ended and no decision is stored.
    ///
    /// # Errors
    /// [`LogRefusal::EpochEnded`].
    pub fn standing(&self, txn: TxnId) -> Result<Option<&Decision>, LogRefusal> {
        let life = self.epochs.get(&txn.epoch).ok_or(LogRefusal::EpochEnded)?;
        if mutant!(EpochNotFenced) && !life.decided.contains_key(&txn.sequence) {
            return Ok(None);
        }
        match life.decided.get(&txn.sequence) {
            Some(entry)
                if mutant!(LastDecisionWins) && entry.decision.outcome == Outcome::Abort =>
            {
                Ok(None)
            }
            Some(entry) => Ok(Some(&entry.decision)),
            None if !life.live => Err(LogRefusal::EpochEnded),
            None if mutant!(RecordedAgain) => Ok(None),
            None if txn.sequence < life.floor => Ok(Some(&ABORTED)),
            None => Ok(None),
        }
    }

    /// Records a decision, unless the transaction already has one. Returns the final decision,
    /// which can differ from `decision`. `floor` is the epoch's [floor](crate::Proposal::floor).
    /// `listeners` are the participants that must carry out the decision.
    ///
    /// A log that takes part in the transaction must first call [`standing`](Self::standing). If
    /// there is no decision yet, the log decides, and stores its own changes and the decision in
    /// one write.
    ///
    /// # Errors
    /// [`LogRefusal::EpochEnded`], [`LogRefusal::Full`].
    pub fn decide(
        &mut self,
        txn: TxnId,
        decision: Decision,
        listeners: Vec<Listener>,
        floor: TxnId,
    ) -> Result<Recorded<Decision>, LogRefusal> {
        self.raise_floor(floor);
        if let Some(standing) = self.standing(txn)? {
            return Ok(Recorded { record: None, answer: standing.clone() });
        }
        if listeners.is_empty() && decision.own.is_none() && decision.outcome != Outcome::Abort {
            return Ok(Recorded { record: None, answer: decision });
        }
        if self.is_full() {
            return Err(LogRefusal::Full);
        }
        let answer = decision.clone();
        // No participant has to confirm an abort, because an unknown transaction counts as aborted.
        let listeners = if answer.outcome == Outcome::Abort { Vec::new() } else { listeners };
        Ok(self.record(DecisionRecord::Decided { txn, decision, listeners, floor }, answer))
    }

    /// Whether the log has no room for another decision. A log that has its own part in a
    /// transaction must call this method before it carries out the part.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.decisions >= self.config.decisions_max
    }

    /// Returns the outcome of a transaction. If the transaction has no outcome yet, records an
    /// abort.
    ///
    /// # Errors
    /// - [`LogRefusal::Full`] if there is no room for the abort.
    /// - [`LogRefusal::EpochEnded`] if another log assigned the epoch. Only that log knows the
    ///   outcome.
    pub fn resolve(&mut self, txn: TxnId) -> Result<Recorded<Decision>, LogRefusal> {
        let floor = TxnId { epoch: txn.epoch, sequence: 0 };
        match self.decide(txn, ABORTED, Vec::new(), floor) {
            Err(LogRefusal::EpochEnded) if txn.epoch.log() == self.config.log => {
                Ok(Recorded { record: None, answer: ABORTED })
            }
            answer => answer,
        }
    }

    /// Removes transactions that every participant has carried out, and raises the epoch's
    /// [floor](crate::Proposal::floor).
    pub fn forget(&mut self, txns: Vec<TxnId>, floor: TxnId) -> Recorded<()> {
        self.record(DecisionRecord::Forgotten { txns, floor }, ())
    }

    /// Ends an epoch.
    pub fn end(&mut self, epoch: Epoch) -> Recorded<()> {
        if self.epochs.get(&epoch).is_none_or(|life| !life.live) {
            return Recorded { record: None, answer: () };
        }
        self.record(DecisionRecord::Ended(epoch), ())
    }

    /// Lists up to `limit` commits that some participants might not have carried out yet. The list
    /// contains only commits of ended epochs and of the epoch `own`. All listed ids are greater
    /// than `after`.
    #[must_use]
    pub fn unfinished(&self, own: Epoch, after: TxnId, limit: usize) -> Vec<Unfinished> {
        self.list(after, limit, |epoch, life| !life.live || epoch == own)
    }

    /// Like [`unfinished`](Self::unfinished), but lists the commits of all epochs. Use this method
    /// if the application, not a coordinator, delivers the commits to the participants.
    #[must_use]
    pub fn commits(&self, after: TxnId, limit: usize) -> Vec<Unfinished> {
        self.list(after, limit, |_, _| true)
    }

    fn list(
        &self,
        after: TxnId,
        limit: usize,
        wanted: impl Fn(Epoch, &EpochState) -> bool,
    ) -> Vec<Unfinished> {
        let epochs = self.epochs.range(after.epoch..).filter(|(epoch, life)| wanted(**epoch, life));
        let entries = epochs.flat_map(|(epoch, life)| {
            life.decided
                .iter()
                .map(|(sequence, entry)| (TxnId { epoch: *epoch, sequence: *sequence }, entry))
        });
        let left = entries.filter(|(txn, entry)| *txn > after && !entry.listeners.is_empty());
        let unfinished = |(txn, entry): (TxnId, &Entry)| Unfinished {
            txn,
            outcome: entry.decision.outcome.clone(),
            listeners: entry.listeners.clone(),
        };
        left.map(unfinished).take(limit).collect()
    }

    /// Applies a record that was read back from the log.
    pub fn replay(&mut self, record: &DecisionRecord) {
        match record {
            DecisionRecord::Opened { epoch, owner, floor } => {
                self.allotted = self.allotted.max(*epoch);
                let former =
                    self.epochs.iter().filter(|(_, life)| life.live && life.owner == owner);
                let former: Vec<Epoch> = former.map(|(epoch, _)| *epoch).collect();
                former.into_iter().for_each(|epoch| self.fence(epoch));
                let life = EpochState {
                    owner: owner.clone(),
                    live: true,
                    floor: *floor,
                    decided: BTreeMap::new(),
                };
                self.epochs.insert(*epoch, life);
            }
            DecisionRecord::Ended(epoch) => self.fence(*epoch),
            DecisionRecord::Decided { txn, decision, listeners, floor } => {
                if let Some(life) = self.epochs.get_mut(&txn.epoch) {
                    let entry = Entry { decision: decision.clone(), listeners: listeners.clone() };
                    self.decisions +=
                        usize::from(life.decided.insert(txn.sequence, entry).is_none());
                }
                if mutant!(AbortForgotten) && decision.outcome == Outcome::Abort {
                    self.lose(*txn);
                }
                self.raise_floor(*floor);
            }
            DecisionRecord::Forgotten { txns, floor } => {
                for txn in txns {
                    let life = self.epochs.get_mut(&txn.epoch);
                    if let Some(entry) = life.and_then(|life| life.decided.get_mut(&txn.sequence)) {
                        entry.listeners.clear();
                    }
                    self.tidy(txn.epoch, txn.sequence..=txn.sequence);
                }
                self.raise_floor(*floor);
            }
            DecisionRecord::Allotted(epoch) => self.allotted = self.allotted.max(*epoch),
        }
    }

    /// Returns records that describe this state. If an empty log replays them, it reaches the same
    /// state.
    #[must_use]
    pub fn records(&self) -> Vec<DecisionRecord> {
        let mut records = vec![DecisionRecord::Allotted(self.allotted)];
        for (&epoch, life) in &self.epochs {
            records.push(DecisionRecord::Opened {
                epoch,
                owner: life.owner.clone(),
                floor: life.floor,
            });
            let floor = TxnId { epoch, sequence: life.floor };
            records.extend(life.decided.iter().map(|(&sequence, entry)| DecisionRecord::Decided {
                txn: TxnId { epoch, sequence },
                decision: entry.decision.clone(),
                listeners: entry.listeners.clone(),
                floor,
            }));
            if !life.live {
                records.push(DecisionRecord::Ended(epoch));
            }
        }
        records
    }

    fn record<T>(&mut self, record: DecisionRecord, answer: T) -> Recorded<T> {
        self.replay(&record);
        Recorded { record: Some(record), answer }
    }

    /// For the mutant `AbortForgotten`: removes a decision.
    fn lose(&mut self, txn: TxnId) {
        let life = self.epochs.get_mut(&txn.epoch);
        self.decisions -=
            usize::from(life.is_some_and(|life| life.decided.remove(&txn.sequence).is_some()));
    }

    fn fence(&mut self, epoch: Epoch) {
        if let Some(life) = self.epochs.get_mut(&epoch) {
            life.live = false;
            self.tidy(epoch, 0..=u64::MAX);
        }
    }

    fn raise_floor(&mut self, floor: TxnId) {
        let Some(life) = self.epochs.get_mut(&floor.epoch) else { return };
        if floor.sequence > life.floor {
            let passed = life.floor..=floor.sequence;
            life.floor = floor.sequence;
            self.tidy(floor.epoch, passed);
        }
    }

    /// Removes each decision in the range `sequences` if it is no longer needed. Also removes the
    /// epoch if it has ended and has no decisions left.
    fn tidy(&mut self, epoch: Epoch, sequences: RangeInclusive<u64>) {
        let Some(life) = self.epochs.get_mut(&epoch) else { return };
        let (live, floor) = (life.live, life.floor);
        let is_over = |(sequence, entry): &(&u64, &Entry)| {
            (!live || **sequence < floor) && entry.listeners.is_empty()
        };
        let (mut from, to) = sequences.into_inner();
        while let Some((&sequence, _)) = life.decided.range(from..=to).find(is_over) {
            life.decided.remove(&sequence);
            self.decisions -= 1;
            if sequence == to {
                break;
            }
            from = sequence + 1;
        }
        if !life.live && life.decided.is_empty() && !mutant!(EpochNotFenced) {
            self.epochs.remove(&epoch);
        }
    }
}

/// The decision about a transaction that the log does not know.
const ABORTED: Decision = Decision { outcome: Outcome::Abort, own: None };
