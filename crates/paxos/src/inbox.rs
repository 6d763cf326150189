//! Checks incoming messages, and passes them to their handlers.
//!
//! *Requests* are accepted from any replica, because a new replica does not know the members yet.
//! The reply to a request depends on the ballot that this replica has promised. *Answers* are
//! accepted only from members, from the current leader, and from the owner of the promised ballot.
//! A leader also accepts answers from every replica to which it sends entries, even from a removed
//! replica. All other answers are rejected, because they must not count towards a quorum of this
//! replica's configuration. The transport guarantees that the sender is authentic.
//!
//! A request is refused with a `Nack` if its ballot is too low or belongs to a configuration that
//! has ended. This rule prevents an old configuration from choosing more entries. The `Nack` also
//! reports the last slot that this replica knows to be chosen.

use std::time::Duration;

use conclave_consensus::{Ballot, Message, ReplicaId, Slot, StepError, mutant, parts::Question};

use crate::{
    core::{Paxos, Role},
    wire::{self, Body, ReadAsk, ReadReply},
};

impl Paxos {
    fn is_known(&self, replica: ReplicaId) -> bool {
        self.members.contains(replica)
            || self.leader == Some(replica)
            || self.ballot().replica == replica
            || matches!(&self.role, Role::Leader(leader) if leader.peers.contains(replica))
    }

    pub(crate) fn on_message(&mut self, message: Message) -> Result<(), StepError> {
        let from = message.from;
        let bad = |why| StepError::BadMessage { from, why };
        if message.to != self.id {
            return Err(bad("for another replica"));
        }
        if from == self.id || from == ReplicaId(0) {
            return Err(bad("the sender id is invalid"));
        }
        let (ballot, body) = wire::decode(&message).map_err(bad)?;
        if body.is_answer() && !self.is_known(from) {
            return Err(bad("an answer from a non-member"));
        }
        match &body {
            _ if !self.is_leader() => {}
            Body::BeatReply(reply) if reply.asleep || reply.light => {}
            Body::Accepted(_) | Body::ReadAsk(_) if ballot == self.ballot() => self.stir(),
            _ => self.wake(),
        }
        match body {
            Body::Beat(beat) => match beat.stage {
                wire::SEEKS => self.on_search(from, ballot, beat),
                wire::LEADS if self.accept_leader(from, ballot) => {
                    self.promise_to_lease(Duration::from_micros(beat.promise_us));
                    self.on_beat(from, beat);
                }
                wire::LEADS => {}
                wire::PREPARES => self.on_candidate_beat(ballot),
                _ => self.on_resigned(from, ballot),
            },
            Body::BeatReply(reply) => {
                if self.is_leader() {
                    // Before its election, this replica searched for a leader. Ignore late answers
                    // to that search, because they do not confirm that this replica still leads.
                    if ballot == self.ballot() && !reply.search {
                        self.on_beat_reply(from, reply).map_err(bad)?;
                    }
                } else {
                    self.on_search_reply(from, ballot, reply);
                }
            }
            Body::Prepare(prepare) => {
                if !self.refuses(from, ballot) {
                    self.on_prepare(from, ballot, prepare);
                }
            }
            Body::Promise(promise) => {
                if ballot == self.ballot() {
                    self.on_promise(from, promise, &message.entries);
                }
            }
            Body::Accept(accept) => {
                if self.accept_leader(from, ballot) {
                    self.on_accept(accept, message.entries);
                }
            }
            Body::Accepted(accepted) => {
                if ballot == self.ballot() {
                    self.on_accepted(from, &accepted).map_err(bad)?;
                }
            }
            Body::Nack(nack) => self.on_nack(from, ballot, nack),
            Body::Ask(ask) => self.on_ask(from, Slot(ask.from)),
            Body::Tell(tell) => self.on_tell(from, tell, &message.entries),
            Body::SnapshotOffer(offer) => {
                if self.accept_leader(from, ballot) {
                    self.wake();
                    self.on_snapshot_offer(from, Slot(offer.at_least));
                }
            }
            Body::TakeOver(take_over) => {
                if ballot == self.ballot() {
                    self.on_take_over(from, Slot(take_over.chosen));
                }
            }
            Body::ReadAsk(ReadAsk { life, number }) => {
                let question = Question { life, number };
                if ballot == self.ballot() {
                    self.reads().on_ask(from, question);
                } else {
                    self.reads().refuse(from, question);
                }
            }
            Body::ReadReply(ReadReply { life, number, at, refused }) => {
                if !refused && ballot == self.ballot() && self.waits_for(from) {
                    self.follow(from);
                }
                let at = (!refused).then_some(Slot(at));
                self.reads().on_reply(from, Question { life, number }, at);
            }
        }
        Ok(())
    }

    /// Refuses a ballot that is too low or whose configuration has ended: sends a `Nack` and
    /// returns true.
    fn refuses(&mut self, from: ReplicaId, ballot: Ballot) -> bool {
        if ballot >= self.ballot() && ballot.config >= self.members.number() {
            return false;
        }
        if mutant!(StaleTermNotTold) {
            return true;
        }
        let nack = wire::Nack {
            refused: ballot.into(),
            chosen: self.chosen.0,
            config: self.members.number(),
        };
        let message = self.message(from, Body::Nack(nack));
        self.outbox.send_after_meta(message);
        true
    }

    /// Follows the sender as the leader, unless this replica must refuse `ballot`. Returns whether
    /// this replica follows the sender.
    fn accept_leader(&mut self, from: ReplicaId, ballot: Ballot) -> bool {
        if self.refuses(from, ballot) {
            return false;
        }
        // A quorum has promised this ballot, which proves that no other leader holds a lease. So
        // this replica can follow the new leader immediately.
        self.enter_ballot(ballot);
        self.follow(from);
        true
    }

    /// Handles another replica's refusal of a request that this replica sent.
    fn on_nack(&mut self, from: ReplicaId, promised: Ballot, nack: wire::Nack) {
        self.note_ballot(promised);
        if Ballot::from(nack.refused) == self.ballot() && self.ballot().replica == self.id {
            match &self.role {
                // This leader's configuration has ended. The leader keeps its role only to inform
                // the other replicas of the change.
                Role::Leader(leader) if leader.protocol.is_over => {}
                Role::Leader(_) => self.on_refused_as_leader(from),
                // The configuration of the candidate's ballot has ended.
                Role::Candidate(_) if nack.config > self.ballot().config => self.give_up(),
                Role::Candidate(_) => {
                    self.can_win_without(from);
                }
                Role::Follower => {}
            }
        }
        self.on_chosen_report(from, Slot(nack.chosen));
    }
}
