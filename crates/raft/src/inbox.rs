//! Checks incoming messages, and passes them to their handlers.
//!
//! A replica accepts *requests* from any replica, even if its own configuration does not contain
//! the sender (Ongaro's thesis, section 4.1). There are two reasons:
//! * A new replica does not know the members yet. It must follow the leader that sends messages to
//!   it.
//! * A replica can lack a membership change, or hold a change that will never be committed. If
//!   replicas voted only for candidates in their own configuration, a group with a live quorum
//!   might be unable to elect a leader.
//!
//! It is safe to accept these requests, because the sender uses its own configuration to decide
//! whose answers count.
//!
//! A replica accepts *answers* only from members, from the current leader, and from peers that are
//! being removed ([`crate::reconfigure`]). If a peer is being removed, its answers count for no
//! quorum. They do not depose the leader, even if they contain a higher term. The transport
//! guarantees that the sender is authentic.

use std::time::Duration;

use conclave_consensus::{Message, ReplicaId, Slot, StepError, mutant, parts::Question};

use crate::{
    core::{Raft, Role},
    wire::{self, Body, ReadAsk, ReadReply},
};

impl Raft {
    /// Whether the replica is a member, a peer that is being removed, or the current leader.
    fn is_known(&self, replica: ReplicaId) -> bool {
        self.members.contains(replica)
            || self.leader == Some(replica)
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
        let (term, body) = wire::decode(&message).map_err(bad)?;
        if body.is_answer() && !self.members.contains(from) {
            if !self.is_known(from) {
                return Err(bad("an answer from a non-member"));
            }
            if term > self.meta.term {
                return Ok(()); // A removed peer's higher term must not depose the leader.
            }
        }
        if matches!(body, Body::PreVote(_) | Body::Vote(_)) {
            self.wake_by_candidate(from, term);
        }
        match &body {
            // A request for a pre-vote never raises the receiver's term. This is the purpose of
            // pre-votes.
            Body::PreVote(candidacy) => {
                self.on_pre_vote(from, term, *candidacy);
                return Ok(());
            }
            // Ignore candidates while this replica hears from a leader, because a vote could break
            // the leader's lease. An earlier message may already have raised this replica's term to
            // the candidate's term. So the check uses `>=`, to include candidates of the current
            // term.
            Body::Vote(candidacy)
                if term >= self.meta.term && !candidacy.transfer && self.hears_leader() =>
            {
                return Ok(());
            }
            Body::PreVoteReply(reply) if term <= self.meta.term => {
                self.on_pre_vote_reply(from, *reply);
                return Ok(());
            }
            _ => {}
        }
        if term < self.meta.term {
            self.on_stale(from, &body);
            return Ok(());
        }
        self.check_for_this_term(term, from, &body).map_err(bad)?;
        if let Body::Append(append) = &body
            && self.would_decrease_terms(append, &message.entries)
        {
            return Err(bad("terms decrease along the log"));
        }
        if term > self.meta.term {
            let has_slept = self.is_asleep() || self.sleep.is_light();
            let slept_by =
                self.leader.filter(|leader| has_slept && *leader != self.id && *leader != from);
            self.become_follower(term, None);
            if let Some(leader) = slept_by {
                // Wake the old leader, which may still be asleep and believe that it leads.
                let message = self.message(leader, Body::Stale(wire::Stale {}));
                self.outbox.send_after_meta(message);
            }
        }
        match body {
            _ if !self.is_leader() => {}
            Body::BeatReply(_) => {}
            Body::AppendReply(_) | Body::ReadAsk(_) => self.stir(),
            _ => self.wake(),
        }
        match body {
            Body::PreVote(_) | Body::PreVoteReply(_) | Body::Stale(_) => Ok(()),
            Body::Vote(candidacy) => {
                self.on_vote(from, candidacy);
                Ok(())
            }
            Body::VoteReply(reply) => {
                self.on_vote_reply(from, reply);
                Ok(())
            }
            Body::Append(append) => {
                self.follow(from);
                self.on_append(append, message.entries)
            }
            Body::AppendReply(reply) => {
                self.on_append_reply(from, reply);
                Ok(())
            }
            Body::Beat(beat) => {
                self.promise(Duration::from_micros(beat.promise_us));
                self.follow(from);
                self.on_beat(from, beat);
                Ok(())
            }
            Body::BeatReply(reply) => {
                self.on_beat_reply(from, reply);
                Ok(())
            }
            Body::SnapshotOffer(offer) => {
                self.follow(from);
                self.wake();
                self.on_snapshot_offer(from, offer);
                Ok(())
            }
            Body::TimeoutNow(_) => {
                self.on_timeout_now(from);
                Ok(())
            }
            Body::ReadAsk(ReadAsk { life, number }) => {
                self.reads().on_ask(from, Question { life, number });
                Ok(())
            }
            Body::ReadReply(ReadReply { life, number, at, refused }) => {
                if !refused && self.waits_for(from) {
                    self.follow(from);
                }
                let at = (!refused).then_some(Slot(at));
                self.reads().on_reply(from, Question { life, number }, at);
                Ok(())
            }
        }
    }

    /// Refuses a message of the current term if no correct peer would send it. Must be called
    /// before the message changes any state.
    fn check_for_this_term(
        &self,
        term: u64,
        from: ReplicaId,
        body: &Body,
    ) -> Result<(), &'static str> {
        if matches!(body, Body::Append(_) | Body::Beat(_) | Body::SnapshotOffer(_))
            && term == self.meta.term
            && self.leader.is_some_and(|leader| leader != from)
        {
            return Err("a second leader in one term");
        }
        if term > self.meta.term {
            return Ok(());
        }
        match (body, &self.role) {
            (Body::AppendReply(reply), Role::Leader(_)) if Slot(reply.slot) > self.log.last() => {
                Err("acknowledges an entry that was never sent")
            }
            (Body::BeatReply(reply), Role::Leader(leader)) if reply.round > leader.reads.last() => {
                Err("answers a round that never began")
            }
            _ => Ok(()),
        }
    }

    /// Tells the sender that its term is outdated. If the sender is a leader, it then steps down.
    /// Without this answer, this replica could be excluded from the group forever. It would refuse
    /// the leader's messages because of their lower term. And it could win no election, because the
    /// other replicas still hear from the leader.
    fn on_stale(&mut self, from: ReplicaId, body: &Body) {
        if mutant!(StaleTermNotTold) {
            return;
        }
        match body {
            Body::Append(_)
            | Body::Beat(_)
            | Body::SnapshotOffer(_)
            | Body::Vote(_)
            | Body::ReadAsk(_) => {
                let message = self.message(from, Body::Stale(wire::Stale {}));
                self.outbox.send_after_meta(message);
            }
            _ => {}
        }
    }
}
