//! Checks that every transaction is atomic, and that every answer to a client is correct. The
//! checks use only recorded facts, not the state of the processes.
//!
//! A transaction can commit in two ways, which are called *branches*. If its conditions hold, it
//! commits with its changes. If a condition fails, it commits without changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_twopc::TxnId;

use crate::check::Violation;

/// The answer that a client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Answered {
    /// The transaction committed. It changed nothing if one of its conditions did not hold.
    Committed,
    /// The transaction had no effect.
    Aborted,
    /// The outcome is unknown.
    Unknown,
}

/// The bit of the decision log in a [`ParticipantSet`]. Ordinary participants use bits 0 to 62. The
/// decision log takes part in a transaction only as its *last agent*: a single write both executes
/// the log's own part and records the decision.
pub(crate) const OWN: usize = 63;

/// A set of participants, with one bit for each participant.
pub(crate) type ParticipantSet = u64;

/// The recorded facts about a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fate {
    /// The participants.
    members: ParticipantSet,
    /// If the transaction commits, all of these participants must commit. They must also commit if
    /// a condition fails and the transaction changes nothing. A read-only participant is included
    /// only in two cases:
    ///
    /// * It is the *last agent*: the decision log, which executes its own part of the transaction.
    /// * It is the only participant of the transaction.
    writers: ParticipantSet,
    /// The participants that have durably promised to commit.
    promised: ParticipantSet,
    /// The participants that have durably committed.
    committed: ParticipantSet,
    path: Option<Bytes>,
    answered: Option<Answered>,
}

/// All transactions of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Audit {
    fates: BTreeMap<TxnId, Fate>,
}

fn broken(invariant: &'static str, txn: TxnId, what: &str) -> Result<(), Violation> {
    Err(Violation::new(invariant, format!("transaction {txn}: {what}")))
}

impl Audit {
    /// Records the start of a transaction.
    pub(crate) fn begun(&mut self, txn: TxnId, members: ParticipantSet, writers: ParticipantSet) {
        self.fates.insert(txn, Fate { members, writers, ..Fate::default() });
    }

    /// Records that a participant has durably promised to commit.
    pub(crate) fn promised(&mut self, txn: TxnId, participant: usize) {
        if let Some(fate) = self.fates.get_mut(&txn) {
            fate.promised |= 1 << participant;
        }
    }

    /// Checks the commit of a participant. `path` says whether the transaction changes data.
    ///
    /// # Errors
    /// Fails in these cases:
    ///
    /// * This participant has already committed.
    /// * Another participant committed with a different `path`.
    /// * The transaction has several participants, and one of them has not promised to commit. The
    ///   decision log needs no promise.
    /// * The client was told that the transaction was aborted.
    pub(crate) fn committed(
        &mut self,
        txn: TxnId,
        participant: usize,
        path: &Bytes,
    ) -> Result<(), Violation> {
        let Some(fate) = self.fates.get_mut(&txn) else {
            return broken("atomicity", txn, "committed, but never begun");
        };
        let alone = fate.members.count_ones() == 1;
        if fate.committed & 1 << participant != 0 {
            return broken("once", txn, &format!("participant {participant} committed it twice"));
        }
        fate.committed |= 1 << participant;
        if !alone && (fate.promised | 1 << OWN) & fate.members != fate.members {
            return broken(
                "every yes",
                txn,
                &format!(
                    "participant {participant} commits, but not all participants had promised"
                ),
            );
        }
        if fate.path.get_or_insert_with(|| path.clone()) != path {
            return broken("agreement", txn, "participants took different branches");
        }
        if fate.answered == Some(Answered::Aborted) {
            return broken(
                "answers",
                txn,
                &format!("participant {participant} commits, but the answer was an abort"),
            );
        }
        Ok(())
    }

    /// Checks the answer to the client.
    ///
    /// # Errors
    /// If the client already had an answer, or if the answer contradicts the recorded facts.
    pub(crate) fn answered(&mut self, txn: TxnId, answer: Answered) -> Result<(), Violation> {
        let Some(fate) = self.fates.get_mut(&txn) else {
            return broken("answers", txn, "answered, but never begun");
        };
        if fate.answered.replace(answer).is_some() {
            return broken("answers", txn, "answered twice");
        }
        match answer {
            Answered::Aborted if fate.committed != 0 => {
                broken("answers", txn, "answered as aborted, but a participant committed")
            }
            Answered::Committed
                if fate.members.count_ones() > 1
                    && (fate.promised | 1 << OWN) & fate.members != fate.members =>
            {
                broken(
                    "every yes",
                    txn,
                    "answered as committed, but not all participants had promised",
                )
            }
            _ => Ok(()),
        }
    }

    /// Checks at the end that every transaction committed on all of its writers or on none of them,
    /// and that the answers were correct.
    ///
    /// # Errors
    /// If a transaction violates one of these rules. The message names the transaction.
    pub(crate) fn check_end(&self) -> Result<(), Violation> {
        for (txn, fate) in &self.fates {
            if fate.committed != 0 && fate.committed != fate.writers {
                let what = format!("{:b} committed of {:b}", fate.committed, fate.writers);
                return broken("atomicity", *txn, &what);
            }
            if fate.answered == Some(Answered::Committed) && fate.committed != fate.writers {
                return broken("durability", *txn, "answered as committed, but not committed");
            }
        }
        Ok(())
    }

    /// The number of transactions that started, and the number that committed on at least one
    /// participant.
    #[must_use]
    pub(crate) fn counts(&self) -> (u64, u64) {
        let committed = self.fates.values().filter(|fate| fate.committed != 0).count();
        (self.fates.len() as u64, committed as u64)
    }
}

#[cfg(test)]
mod tests {
    use conclave_twopc::Epoch;

    use super::*;

    const TXN: TxnId = TxnId { epoch: Epoch(1), sequence: 1 };

    fn two() -> Audit {
        let mut audit = Audit::default();
        audit.begun(TXN, 0b11, 0b11);
        audit
    }

    fn invariant(result: Result<(), Violation>) -> &'static str {
        result.expect_err("it was accepted").invariant
    }

    #[test]
    fn accepts_a_transaction_that_both_participants_commit() {
        let mut audit = two();
        (0..2).for_each(|participant| audit.promised(TXN, participant));
        assert!(audit.answered(TXN, Answered::Committed).is_ok());
        assert!((0..2).all(|participant| audit.committed(TXN, participant, &Bytes::new()).is_ok()));
        assert!(audit.check_end().is_ok());
    }

    #[test]
    fn fires_on_a_commit_without_every_yes() {
        let mut audit = two();
        audit.promised(TXN, 0);
        assert_eq!(invariant(audit.committed(TXN, 0, &Bytes::new())), "every yes");
        assert_eq!(invariant(audit.answered(TXN, Answered::Committed)), "every yes");
    }

    #[test]
    fn fires_on_partial_commits_repeated_commits_and_different_branches() {
        let mut audit = two();
        (0..2).for_each(|participant| audit.promised(TXN, participant));
        assert!(audit.committed(TXN, 0, &Bytes::new()).is_ok());
        assert_eq!(invariant(audit.check_end()), "atomicity");
        assert_eq!(invariant(audit.committed(TXN, 0, &Bytes::new())), "once");
        assert_eq!(invariant(audit.committed(TXN, 1, &Bytes::from_static(b"else"))), "agreement");
    }

    #[test]
    fn fires_on_false_answers() {
        let mut audit = two();
        (0..2).for_each(|participant| audit.promised(TXN, participant));
        assert!(audit.answered(TXN, Answered::Aborted).is_ok());
        assert_eq!(invariant(audit.committed(TXN, 1, &Bytes::new())), "answers");
        let mut audit = two();
        (0..2).for_each(|participant| audit.promised(TXN, participant));
        assert!(audit.answered(TXN, Answered::Committed).is_ok());
        assert_eq!(invariant(audit.check_end()), "durability");
    }
}
