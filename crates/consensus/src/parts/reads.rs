//! Linearizable reads without a log entry: ReadIndex (Ongaro's thesis, section 6.4), in batches.
//!
//! To confirm reads, the leader sends heartbeats to its followers and waits for the answers of a
//! quorum. This is a *round* ([`ReadRounds`]). A new leader might not know every chosen entry yet.
//! Once it knows all of them, the leader is *serving*. Only a serving leader begins rounds for
//! reads.
//!
//! A follower asks its leader for the slot at which reads are safe. It sends one such *question*
//! for all waiting reads ([`ReadQuestions`]). The question also proves that, at the time of
//! sending, the follower supported no newer leader. So the leader answers without a round if every
//! election needs a vote from the leader or from this follower. This is the case in a group of
//! three.

use super::{Outbox, Question, ReadQuestions, ReadRounds, read_rounds::Reader};
use crate::{
    Effect, Membership, Message, ReadError, ReadId, ReadMode, ReplicaId, Settings, Slot, StepError,
    Time, mutant,
};

/// A message about reads between a follower and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMessage {
    /// The follower asks for the slot at which it can serve its waiting reads.
    Ask(Question),
    /// The answer to a `Question`: the slot at which the follower can serve its reads, or `None` if
    /// the asked replica is not the leader.
    Reply(Question, Option<Slot>),
}

/// Applies the rules for reads to one replica. The fields are the parts of the replica's state that
/// the rules need. An engine creates a new `Reads` for each call.
pub struct Reads<'a, M> {
    /// This replica.
    pub replica: ReplicaId,
    /// The current time.
    pub now: Time,
    /// The settings of this replica.
    pub settings: &'a Settings,
    /// The current membership.
    pub membership: &'a Membership,
    /// The leader, which can be this replica.
    pub leader: Option<ReplicaId>,
    /// Whether this replica leads and knows every entry that was chosen before its leadership.
    pub is_serving: bool,
    /// The last slot that this replica knows to be chosen.
    pub committed: Slot,
    /// The reads that this replica confirms as the leader. `None` if it does not lead.
    pub rounds: Option<&'a mut ReadRounds>,
    /// This replica's reads that wait for a read slot from the leader. The engine
    /// [fails](ReadQuestions::fail) these reads whenever `leader` changes.
    pub questions: &'a mut ReadQuestions,
    /// The outgoing effects of this replica.
    pub outbox: &'a mut Outbox,
    /// Encodes a message to another replica.
    pub encode: M,
}

impl<M: Fn(ReplicaId, ReadMessage) -> Message> Reads<'_, M> {
    /// Starts a read that the host of this replica requested. `has_lease` says whether this replica
    /// can serve the read under its lease.
    ///
    /// # Errors
    /// [`StepError::Busy`] if too many reads are waiting.
    pub fn add(&mut self, id: ReadId, mode: ReadMode, has_lease: bool) -> Result<(), StepError> {
        if has_lease {
            self.outbox.push(Effect::ReadReady { id, at: self.committed });
            return Ok(());
        }
        if let Some(rounds) = &mut self.rounds {
            return rounds.add(id, self.settings);
        }
        if mode != ReadMode::Follower || self.leader.is_none() {
            self.outbox.push(Effect::ReadFailed { id, why: ReadError::NoLeader });
            return Ok(());
        }
        self.questions.add(id, self.settings)
    }

    /// Whether this replica leads and knows which entries are chosen.
    fn may_confirm(&self) -> bool {
        if mutant!(ReadBeforeCommitInTerm) {
            return self.rounds.is_some();
        }
        self.is_serving
    }

    /// Begins a heartbeat round that confirms the waiting reads. Returns false if no read is
    /// waiting, if too many rounds are open, or if this replica cannot confirm reads.
    ///
    /// If this method returns true, the engine must send the heartbeats and then call
    /// [`confirm`](Self::confirm). A leader that is the only voter gets no answers. So such a
    /// leader depends on this call of `confirm` to serve the reads.
    #[must_use]
    pub fn begin_round(&mut self) -> bool {
        self.may_confirm()
            && self
                .rounds
                .as_deref_mut()
                .is_some_and(|rounds| rounds.begin_for_reads(self.committed, self.settings))
    }

    /// Lets the round that has just begun ask [only some followers](ReadRounds::asks), if possible.
    #[doc(hidden)]
    pub fn narrow_round(&mut self) {
        let are_enough = confirm_reads(self.replica, self.membership);
        if let Some(rounds) = &mut self.rounds {
            rounds.narrow(self.now, self.settings, are_enough);
        }
    }

    /// Handles a follower's answer to a heartbeat of `round`.
    pub fn on_round_answered(&mut self, from: ReplicaId, round: u64) {
        if let Some(rounds) = &mut self.rounds {
            rounds.answered(from, round);
        }
        self.confirm();
    }

    /// Serves the reads of all heartbeat rounds that a quorum has answered.
    pub fn confirm(&mut self) {
        let are_enough = confirm_reads(self.replica, self.membership);
        while let Some((at, readers)) =
            self.rounds.as_deref_mut().and_then(|rounds| rounds.take_confirmed(are_enough))
        {
            for reader in readers {
                match reader {
                    Reader::Local(id) => self.outbox.push(Effect::ReadReady { id, at }),
                    Reader::Remote(replica, question) => self.reply(replica, question, at),
                }
            }
        }
    }

    /// Handles a question, in which a follower asks at which slot it can serve its reads. The
    /// follower must be in the same ballot as this replica. If the ballots differ, the engine must
    /// [refuse](Self::refuse) the question instead.
    pub fn on_ask(&mut self, from: ReplicaId, question: Question) {
        // The question counts as an answer to a heartbeat. It proves that, at the time of sending,
        // the follower supported no newer leader.
        let is_confirmed = self.may_confirm()
            && self
                .membership
                .meets_every_elect_quorum(|replica| replica == self.replica || replica == from);
        if is_confirmed {
            self.reply(from, question, self.committed);
        } else if let Some(rounds) = &mut self.rounds {
            rounds.add_question(from, question);
        } else {
            self.refuse(from, question);
        }
    }

    fn reply(&mut self, to: ReplicaId, question: Question, at: Slot) {
        self.outbox.send((self.encode)(to, ReadMessage::Reply(question, Some(at))));
    }

    /// Tells a follower that this replica is not its leader.
    pub fn refuse(&mut self, to: ReplicaId, question: Question) {
        self.outbox.send_after_meta((self.encode)(to, ReadMessage::Reply(question, None)));
    }

    /// Asks the leader at which slot this follower can serve all its waiting reads. One question is
    /// enough for all of them.
    pub fn ask(&mut self) {
        let question = self.questions.ask(self.now, self.settings);
        self.send_questions(question);
    }

    /// Resends each question that the leader has not answered in time.
    pub fn ask_late_again(&mut self) {
        let late = self.questions.ask_late_again(self.now, self.settings);
        self.send_questions(late);
    }

    fn send_questions(&mut self, questions: impl IntoIterator<Item = Question>) {
        // If no leader is known, `questions` is empty, so the early return loses no question.
        let Some(leader) = self.leader else { return };
        for question in questions {
            self.outbox.send_after_meta((self.encode)(leader, ReadMessage::Ask(question)));
        }
    }

    /// Handles the leader's answer to a question. The reads that waited for the answer can be
    /// served at the slot `at`. If `at` is `None`, the reads fail.
    pub fn on_reply(&mut self, from: ReplicaId, question: Question, at: Option<Slot>) {
        if self.leader == Some(from) {
            self.outbox.extend(self.questions.answered(question, at));
        }
    }
}

/// Returns a function that tells whether the answers of some followers confirm the leader's reads.
fn confirm_reads(
    leader: ReplicaId,
    membership: &Membership,
) -> impl Fn(&[ReplicaId]) -> bool + Copy {
    move |answered| {
        membership
            .meets_every_elect_quorum(|replica| replica == leader || answered.contains(&replica))
    }
}
