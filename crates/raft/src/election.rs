//! Elections: pre-vote, vote, and the conditions under which a leader steps down.
//!
//! Pre-vote (Ongaro's thesis, section 9.6) and check-quorum (section 6.2) belong together. With
//! pre-vote, a replica that cannot win an election does not depose the leader. With check-quorum, a
//! leader steps down if it does not hear from a quorum. Without check-quorum, a leader would
//! continue to lead after it has lost its quorum. Any follower that still heard from this leader
//! would ignore all candidates.

use std::{cmp::Ordering, collections::BTreeSet};

use conclave_consensus::{Ballot, Kind, Membership, ProposalId, ReplicaId, Slot, mutant};

use crate::{
    core::{Leader, Raft, Role, TermState},
    progress::Peer,
    wire::{Body, Candidacy, VoteReply},
};

/// The votes or pre-votes that a candidate has received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Candidate {
    granted: BTreeSet<ReplicaId>,
    /// The number of the write batch that contains this replica's vote for itself. The vote counts
    /// only after this batch is durable.
    voted_in: u64,
    /// For a pre-candidate whose election in the current term has timed out: the votes of that
    /// election. A voter with a slow disk answers late, and its vote can still decide.
    earlier_votes: Option<BTreeSet<ReplicaId>>,
}

/// Whether a leader reaches enough replicas to continue leading. `reaches` must return true for the
/// leader itself and for each reachable replica, and false for all others.
pub(crate) fn can_lead(membership: &Membership, reaches: &dyn Fn(ReplicaId) -> bool) -> bool {
    membership.meets_every_elect_quorum(reaches)
}

impl Raft {
    /// Draws a random time for the next election, between one and two election timeouts from now
    /// (Raft paper, section 5.2). If the lease promise is longer than an election timeout, the
    /// replica waits at least until the promise ends.
    pub(crate) fn rearm_election(&mut self) {
        let (least, election) = (self.vote_refusal_time(), self.settings.timing.election);
        self.election_due = self.now.after(self.random.between(least, least + election));
    }

    /// Prolongs an election after this replica has stored its term or vote slowly. The other voters
    /// may need as long, and a new election would make their votes useless.
    pub(crate) fn wait_for_slow_voters(&mut self) {
        if self.leader.is_none() {
            self.election_due = self.election_due.after(self.outbox.slack(&self.settings));
        }
    }

    /// Whether this replica ignores candidates, so that it does not help to depose a live leader.
    /// True in these cases:
    ///
    /// - The replica leads or sleeps.
    /// - It heard from a leader within the last election timeout.
    /// - It rebooted within the last election timeout. It may have answered a leader just before
    ///   the reboot.
    pub(crate) fn hears_leader(&self) -> bool {
        self.is_leader() || self.now < self.quiet_until || self.is_asleep()
    }

    /// Whether the candidate's log is at least as complete as the log of this replica (Raft paper,
    /// section 5.4.1). This means that the candidate's last entry has a higher term, or has the
    /// same term and at least the same slot.
    fn is_up_to_date(&self, candidacy: Candidacy) -> bool {
        self.compare_log(candidacy).is_le()
    }

    fn compare_log(&self, candidacy: Candidacy) -> Ordering {
        let theirs = (Ballot::term(candidacy.last_term), Slot(candidacy.last_slot));
        (self.log.last_ballot(), self.log.last()).cmp(&theirs)
    }

    fn candidacy(&self, transfer: bool) -> Candidacy {
        Candidacy {
            last_slot: self.log.last().0,
            last_term: self.log.last_ballot().round,
            transfer,
        }
    }

    fn other_voters(&self) -> Vec<ReplicaId> {
        let membership = self.members.current();
        if mutant!(NonVotersCounted) {
            return membership.members().filter(|replica| *replica != self.id).collect();
        }
        membership
            .members()
            .filter(|replica| *replica != self.id && membership.is_voter(*replica))
            .collect()
    }

    /// Becomes a follower in the given term, which can be the current term. This ends the replica's
    /// role as a leader or candidate.
    pub(crate) fn become_follower(&mut self, term: u64, leader: Option<ReplicaId>) {
        self.wake();
        if term > self.meta.term {
            self.meta.term = term;
            self.meta.vote = None;
            self.suspicion = None;
            self.outbox.write_meta(self.meta.encode());
            self.acknowledge = None;
        }
        match std::mem::replace(&mut self.role, Role::Follower) {
            Role::Follower => {}
            Role::PreCandidate(_) | Role::Candidate(_) => self.rearm_election(),
            Role::Leader(leading) => {
                self.leave_leadership(*leading);
                self.rearm_election();
            }
        }
        if self.leader != leader {
            self.leader = leader;
            self.outbox.extend(self.asking.fail());
        }
    }

    /// Handles a message from the leader of the current term: follows this leader and restarts the
    /// election timeout.
    pub(crate) fn follow(&mut self, leader: ReplicaId) {
        self.suspicion = None;
        if self.leader != Some(leader) || !matches!(self.role, Role::Follower) {
            self.become_follower(self.meta.term, Some(leader));
        }
        self.stir();
        self.quiet_until = self.quiet_until.max(self.now.after(self.vote_refusal_time()));
        self.called = false;
        self.rearm_election();
    }

    /// Whether this replica may start an election. There are two cases (thesis, section 4.2.2):
    ///
    /// * The replica is a voter in the last committed configuration or in a later configuration.
    /// * The replica is a learner, and a candidate with a shorter log has asked for its vote. The
    ///   request shows that the candidate already counts the learner as a voter. The learner may be
    ///   the only replica that can win. The learner's own vote does not count.
    pub(crate) fn may_campaign(&self) -> bool {
        self.members.may_campaign(self.id) || (self.called && self.members.contains(self.id))
    }

    /// Whether this replica could lead now. It cannot while it installs a snapshot, or while its
    /// disk hangs.
    pub(crate) fn can_campaign(&self) -> bool {
        self.may_campaign() && !self.fetch.is_installing() && !self.disk_stalls()
    }

    /// Handles the end of the election timeout: asks the other voters for pre-votes.
    pub(crate) fn election_timeout(&mut self) {
        if !self.can_campaign() {
            self.rearm_election();
            return;
        }
        let earlier_votes = match &mut self.role {
            Role::Candidate(candidate) => Some(std::mem::take(&mut candidate.granted)),
            Role::PreCandidate(candidate) => candidate.earlier_votes.take(),
            Role::Follower | Role::Leader(_) => None,
        };
        self.become_follower(self.meta.term, None);
        let heartbeat = self.settings.timing.heartbeat;
        // If this attempt fails, the replica soon asks again. Pre-votes change no state, so several
        // replicas can ask at the same time without harm.
        self.election_due = self.now.after(self.random.between(heartbeat, heartbeat * 3));
        let granted = BTreeSet::from([self.id]);
        let wins = self.members.current().is_elect_quorum(|replica| granted.contains(&replica));
        self.role = Role::PreCandidate(Candidate { granted, voted_in: 0, earlier_votes });
        if wins {
            self.campaign(false);
            return;
        }
        let body = Body::PreVote(self.candidacy(false));
        for to in self.other_voters() {
            let message = self.message(to, body);
            self.outbox.send_after_meta(message);
        }
    }

    /// Starts an election in the next term (Raft paper, section 5.2).
    pub(crate) fn campaign(&mut self, transfer: bool) {
        if self.meta.term >= crate::wire::TERM_MAX {
            return;
        }
        self.become_follower(self.meta.term + 1, None);
        self.rearm_election();
        self.meta.vote = Some(self.id);
        self.meta.promise = std::time::Duration::ZERO;
        let voted_in = self.outbox.write_meta(self.meta.encode());
        let granted = if mutant!(VoteBeforeDurable) { [self.id].into() } else { BTreeSet::new() };
        self.role = Role::Candidate(Candidate { granted, voted_in, ..Candidate::default() });
        let body = Body::Vote(self.candidacy(transfer));
        for to in self.other_voters() {
            // The request depends on the log and on this replica's own vote. So send the request
            // only after both are durable.
            let message = self.message(to, body);
            if mutant!(VoteBeforeDurable) {
                self.outbox.send(message);
                continue;
            }
            self.outbox.send_after_writes(message);
        }
    }

    /// Call this when a candidate asks for a vote or pre-vote. Wakes this replica in two cases:
    ///
    /// - This replica leads, and the candidate wants to replace it.
    /// - The candidate is this replica's leader. The request shows that the candidate no longer
    ///   leads, although its node is alive.
    pub(crate) fn wake_by_candidate(&mut self, from: ReplicaId, term: u64) {
        if !(self.is_asleep() || self.sleep.is_light()) || term < self.meta.term {
            return;
        }
        if self.is_leader() {
            self.wake();
        } else if self.leader == Some(from) {
            self.become_follower(self.meta.term, None);
        }
    }

    /// Answers a request for a pre-vote. This changes no term or vote. It changes the election
    /// timeout only while this replica suspects its leader.
    pub(crate) fn on_pre_vote(&mut self, from: ReplicaId, term: u64, candidacy: Candidacy) {
        if term >= self.meta.term && self.hears_leader() {
            self.check_leader();
            return;
        }
        let is_up_to_date = self.is_up_to_date(candidacy);
        // `called` lets this replica start an election. Set it only if this replica hears from no
        // leader: with a live leader, no election is necessary. The first `if` of this function
        // lets a late request from an earlier term pass, even with a live leader. So call
        // `hears_leader` again here.
        self.called |= !is_up_to_date && !self.hears_leader();
        let goes_before =
            term == self.meta.term && self.goes_before(from, self.compare_log(candidacy));
        let granted = term >= self.meta.term && is_up_to_date && !goes_before;
        if granted && mutant!(PreVoteRefreshesContact) {
            self.rearm_election();
        }
        let message = self.message(from, Body::PreVoteReply(VoteReply { granted, asked_in: term }));
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn on_pre_vote_reply(&mut self, from: ReplicaId, reply: VoteReply) {
        let Role::PreCandidate(candidate) = &mut self.role else { return };
        if !reply.granted || reply.asked_in != self.meta.term {
            return;
        }
        candidate.granted.insert(from);
        let granted = &candidate.granted;
        if self.members.current().is_elect_quorum(|replica| granted.contains(&replica)) {
            self.campaign(false);
        }
    }

    pub(crate) fn on_vote(&mut self, from: ReplicaId, candidacy: Candidacy) {
        let free = self.meta.vote.is_none_or(|vote| vote == from) && self.leader.is_none();
        let granted = free && self.is_up_to_date(candidacy);
        if granted && self.meta.vote.is_none() {
            self.meta.vote = Some(from);
            self.outbox.write_meta(self.meta.encode());
            self.rearm_election();
        }
        let asked_in = self.meta.term;
        let message = self.message(from, Body::VoteReply(VoteReply { granted, asked_in }));
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn on_vote_reply(&mut self, from: ReplicaId, reply: VoteReply) {
        let (Role::Candidate(Candidate { granted, .. })
        | Role::PreCandidate(Candidate { earlier_votes: Some(granted), .. })) = &mut self.role
        else {
            return;
        };
        if reply.granted && reply.asked_in == self.meta.term {
            granted.insert(from);
            self.start_leading_if_elected();
        }
    }

    pub(crate) fn count_own_vote(&mut self) {
        let (id, durable) = (self.id, self.outbox.durable());
        let Role::Candidate(candidate) = &mut self.role else { return };
        if durable >= candidate.voted_in {
            candidate.granted.insert(id);
            self.start_leading_if_elected();
        }
    }

    fn start_leading_if_elected(&mut self) {
        let (Role::Candidate(Candidate { granted, .. })
        | Role::PreCandidate(Candidate { earlier_votes: Some(granted), .. })) = &self.role
        else {
            return;
        };
        if !self.members.current().is_elect_quorum(|replica| granted.contains(&replica)) {
            return;
        }
        let next = self.log.last().next();
        let others = self.members.current().members().filter(|replica| *replica != self.id);
        let peers = others.map(|replica| (replica, Peer::new(next, self.now))).collect();
        self.leader = Some(self.id);
        self.called = false;
        let state = TermState { began_at: next, leaving: Vec::new() };
        self.role = Role::Leader(Box::new(Leader::new(peers, state, self.now, &self.settings)));
        // The new leader appends an entry immediately. Until an entry of its own term is committed,
        // it does not know which earlier entries are committed (Raft paper, sections 5.4.2 and 8).
        if next == Slot(1) {
            // The log is empty, so make the first entry the initial membership. A replica that is
            // added later learns the initial members from this entry.
            let founding = self.members.current().encode();
            self.append(Kind::Config, ProposalId::NONE, founding);
        } else {
            self.append(Kind::Noop, ProposalId::NONE, bytes::Bytes::new());
        }
    }

    fn leave_leadership(&mut self, mut leading: Leader) {
        if self.leader == Some(self.id) {
            self.leader = None;
        }
        self.outbox.extend(leading.reads.fail());
        self.outbox.extend(leading.transfers.leadership_ended());
    }

    pub(crate) fn is_active(&self, peer: &Peer) -> bool {
        peer.contact.is_active(self.now, &self.settings)
    }

    /// Handles a tick of the leader. The leader steps down if it does not hear from a quorum, or if
    /// its disk hangs and another voter's works. In all other cases, the leader does its
    /// periodic work.
    pub(crate) fn tick_leader(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let hears_quorum = can_lead(self.members.current(), &|replica| {
            replica == self.id || leader.peers.get(replica).is_some_and(|peer| self.is_active(peer))
        });
        let hears_quorum = hears_quorum || mutant!(PreVoteWithoutCheckQuorum);
        if !hears_quorum || self.outbox.must_resign(self.now, &self.settings) {
            // Step down, so that another replica can lead. Without a quorum or a working disk, this
            // leader can deliver no new entries, and its clients would wait in vain.
            self.become_follower(self.meta.term, None);
            return;
        }
        self.give_up_late_transfer();
        self.leave_joint_if_committed();
        self.widen_late_round();
        self.beat_if_due();
    }
}
