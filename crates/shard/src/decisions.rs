//! The replicated state of a decision log. [`Decisions`] decides, and forgets each finished
//! transaction. Its records need no write, because the group's log already has the command.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_storage::{Map, StateError};
use conclave_twopc::{
    Decision, DecisionRecord, Decisions, DecisionsConfig, Epoch, Listener, LogRefusal, Outcome,
    Recorded, TxnId,
};
use serde::{Deserialize, Serialize};

use crate::{
    BoxError,
    encoding::{decode, encode},
    machine::{Callers, State},
};

// These limits change the effect of commands, so all replicas must use the same values.
pub(crate) const EPOCHS_MAX: usize = 1_024;
const DECISIONS_MAX: usize = 1_000_000;

/// The reply is a `Result` with the answer of the method of [`Decisions`], or a [`LogRefusal`].
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// The first of these commands gives the log its random number. So a group that was created
    /// anew does not abort the transactions that the lost group has committed.
    Open {
        owner: Bytes,
        number: u32,
    },
    Decide {
        txn: TxnId,
        outcome: Outcome,
        listeners: Vec<Listener>,
        floor: TxnId,
    },
    Resolve(TxnId),
    Forget {
        txns: Vec<TxnId>,
        floor: TxnId,
    },
    End(Epoch),
}

/// The arguments of [`Decisions::unfinished`].
pub(crate) type Query = (Epoch, TxnId, usize);

pub(crate) struct Outcomes {
    /// Zero until the first epoch is opened.
    number: u32,
    decisions: Decisions,
}

impl Outcomes {
    pub(crate) fn new(number: u32) -> Self {
        let config =
            DecisionsConfig { log: number, epochs_max: EPOCHS_MAX, decisions_max: DECISIONS_MAX };
        Self { number, decisions: Decisions::new(config) }
    }

    /// A coordinator that never returns leaves a live epoch behind. If such epochs fill the log,
    /// the oldest one ends. This is always safe: a coordinator that still runs opens a new epoch.
    fn open(&mut self, owner: &[u8], number: u32) -> Result<Recorded<Epoch>, LogRefusal> {
        if self.number == 0 {
            *self = Self::new(number);
        }
        self.decisions.open(owner).or_else(|full| {
            let oldest = self.live_epochs().pop_first().ok_or(full)?;
            let _ = self.decisions.end(oldest);
            self.decisions.open(owner)
        })
    }

    fn live_epochs(&self) -> BTreeSet<Epoch> {
        let mut live = BTreeSet::new();
        for record in self.decisions.records() {
            match record {
                DecisionRecord::Opened { epoch, .. } => live.insert(epoch),
                DecisionRecord::Ended(epoch) => live.remove(&epoch),
                _ => continue,
            };
        }
        live
    }
}

fn reply(callers: &mut Callers<'_>, result: Result<Recorded<impl Serialize>, LogRefusal>) {
    callers.reply(&result.map(|recorded| recorded.answer));
}

impl State for Outcomes {
    fn format(&self) -> &'static [u8] {
        b"decisions 1\n"
    }

    fn apply(
        &mut self,
        _: &mut Map,
        command: &[u8],
        callers: &mut Callers<'_>,
    ) -> Result<(), StateError> {
        let Ok(command) = decode(command) else { return Ok(()) };
        match command {
            Command::Open { owner, number } => reply(callers, self.open(&owner, number)),
            Command::Decide { txn, outcome, listeners, floor } => {
                let decision = Decision { outcome, own: None };
                reply(callers, self.decisions.decide(txn, decision, listeners, floor));
            }
            Command::Resolve(txn) => reply(callers, self.decisions.resolve(txn)),
            Command::Forget { txns, floor } => {
                reply(callers, Ok(self.decisions.forget(txns, floor)));
            }
            Command::End(epoch) => reply(callers, Ok(self.decisions.end(epoch))),
        }
        Ok(())
    }

    fn query(&self, _: &Map, query: &[u8]) -> Result<Bytes, BoxError> {
        let (own, after, limit): Query = decode(query)?;
        Ok(encode(&self.decisions.unfinished(own, after, limit)))
    }

    fn save(&self) -> Bytes {
        encode(&(self.number, self.decisions.records()))
    }

    fn restore(&mut self, saved: Option<&[u8]>) -> Result<(), BoxError> {
        let (number, records): (u32, Vec<DecisionRecord>) =
            saved.map(decode).transpose()?.unwrap_or_default();
        *self = Self::new(number);
        records.iter().for_each(|record| self.decisions.replay(record));
        Ok(())
    }
}
