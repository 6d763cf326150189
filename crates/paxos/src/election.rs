//! Elects a leader by quorum connection (Ng, Haridi and Carbone, *Omni-Paxos*, 2023, section 5).
//!
//! In Paxos any replica can lead, even if its log lacks entries, because phase 1 supplies the
//! missing entries. So a leader only needs to reach a quorum. The paper calls this condition
//! *quorum connection*.
//!
//! A replica without a leader searches: it sends *rounds* of heartbeats. Every receiver answers,
//! and reports whether it is *free*, which means that it has no leader. The searching replica
//! becomes a candidate under two conditions: the replicas that answer form a quorum for choosing
//! entries, and the free replicas form a quorum for an election. The candidate takes a ballot above
//! all ballots that it has seen, and runs phase 1 ([`crate::recovery`]).
//!
//! Several replicas can qualify at the same time. The replica with the highest priority becomes a
//! candidate first. Among replicas of equal priority, the replica that knows the most chosen
//! entries is first. If that replica does not become a candidate, other replicas become candidates
//! after a short wait. If two replicas become candidates at the same time, invariant 6 says which
//! one becomes the leader.
//!
//! # Invariants
//!
//! 1. A search does not change what a replica has promised. Replicas also do not spread their
//!    ballots to other replicas by gossip. So a replica that was cut off can return without
//!    disturbing the group. (Raft needs pre-votes for this purpose. Here, the heartbeats of the
//!    search are enough.)
//! 2. For one election timeout after a message from its leader, a replica promises no ballot to
//!    other replicas. The exceptions are an election that the leader itself asked for, and a hint
//!    that the leader is gone ([`crate::failover`]). A rebooted replica also waits for one election
//!    timeout, because it may have answered a leader just before the crash.
//! 3. Within each election timeout, a leader needs answers from enough replicas to choose entries
//!    and to confirm reads. Without these answers, it steps down and tells the other replicas. The
//!    leader also steps down if its disk hangs for an election timeout, and the disk of another
//!    voter works. A replica stores a new configuration before it answers again. Until that
//!    configuration is settled, a leader on a slow disk therefore waits longer for the answers.
//! 4. A replica that has promised a higher ballot refuses the leader's messages. If enough other
//!    replicas still follow the leader, the leader immediately starts a new election. These
//!    followers promise ballots only to their leader, so the leader wins. Without this rule, a late
//!    candidate would depose the leader.
//!    - Before the new election, enough replicas must have answered the leader since its last
//!      election. Without this condition, two successive leaders would depose each other again and
//!      again.
//!    - If too few replicas follow the leader, it steps down and searches again. If another leader
//!      was elected in the meantime, the search finds too few free replicas, so it cannot depose
//!      that leader.
//!    - A new leader serves for at least one heartbeat interval before it starts another election.
//!      All replicas send their waiting proposals as soon as they know the new leader, and the
//!      delay lets the leader handle these proposals first.
//!    - The leader keeps proposals that arrive during the new election, and proposes them when it
//!      leads again.
//! 5. A failed candidate starts a new search before it becomes a candidate again. It needs new
//!    answers, because the replicas may have promised other ballots since the old search.
//! 6. If two replicas are candidates at the same time, the first of them that gets enough promises
//!    becomes the leader and stays the leader. A replica that has promised a ballot waits a moment
//!    before it promises another ballot. A candidate delays its promise to a rival in the same way,
//!    as long as it can still win. Without this rule, the second candidate would immediately depose
//!    the first candidate, and the entries that the first candidate has proposed would be lost. If
//!    neither candidate gets enough promises, the higher ballot wins. The candidate with the lower
//!    ballot announces that it gives up, and its *supporters* stop waiting. The supporters are the
//!    replicas that promised its ballot.

use std::collections::BTreeMap;

use conclave_consensus::{Ballot, MEMBERS_MAX, Membership, ReplicaId, Slot, Time, mutant};

use crate::{
    core::{Paxos, Role},
    progress::Peer,
    proposal::Waiting,
    wire::{self, Beat, BeatReply, Body},
};

/// Number of heartbeat intervals for which a replica delays its candidacy, to let a better replica
/// become a candidate first.
const PATIENCE_BEATS: u32 = 2;

/// Number of heartbeat intervals for which other replicas wait for a candidate that is silent in
/// phase 1. The time is enough for a few round trips and syncs.
const CANDIDATE_BEATS: u32 = 3;

/// The order of preference among possible leaders: priority, then the last slot known to be chosen,
/// then the replica id.
type Rank = (u8, Slot, ReplicaId);

/// What this replica knows about another replica while there is no leader.
#[derive(Clone, Copy, Debug, Default)]
struct Neighbour {
    /// The time at which the other replica last answered a search round of this replica.
    answered: Option<Time>,
    /// Whether the other replica would promise a ballot to this replica.
    free: bool,
    /// `Some` if the other replica has announced that it reaches a quorum but finds no leader.
    /// Holds the time of the last announcement, and that replica's `Rank`.
    seeks: Option<(Time, Rank)>,
}

/// What this replica has learned in its search for a leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seek {
    /// The number of the last search round. In each round, the replica sends a heartbeat to all
    /// voters. The number starts at zero at every boot.
    round: u64,
    /// `Some` while this replica reaches a quorum but finds no leader. Holds the time at which this
    /// state began.
    connected_since: Option<Time>,
    neighbours: BTreeMap<ReplicaId, Neighbour>,
    /// The highest ballot round that this replica has seen.
    ballots_seen: u64,
    /// The highest configuration number that this replica has seen in a ballot. All earlier
    /// configurations have ended: the entry that ends each of them (its *stop*) is chosen.
    config_seen: u64,
    /// Whether a promise has arrived after this replica had given up its last candidacy. The voters
    /// are then slow, and the next candidacy waits longer.
    pub(crate) was_hasty: bool,
}

/// Whether a leader reaches enough replicas to choose entries and to confirm reads. `reaches` must
/// return true for the leader itself and for each reachable replica, and false for all others.
pub(crate) fn can_lead(membership: &Membership, reaches: &dyn Fn(ReplicaId) -> bool) -> bool {
    membership.is_commit_quorum(reaches) && membership.meets_every_elect_quorum(reaches)
}

impl Paxos {
    /// Sets the time of the next search: between 1 and 1.5 election timeouts from now, and not
    /// before this replica's lease promise ends.
    pub(crate) fn rearm_election(&mut self) {
        let least = self.settings.timing.election;
        let drawn = self.random.between(least, least + least / 2);
        self.election_due = self.now.after(drawn).max(self.promised_until);
    }

    /// Whether this replica must refuse to elect another leader. True if this replica leads,
    /// sleeps, has heard from a leader recently, or is still bound by a lease promise.
    pub(crate) fn hears_leader(&self) -> bool {
        self.is_leader()
            || self.is_asleep()
            || self.now < self.heard_until
            || self.now < self.promised_until
    }

    /// Whether this replica would promise a ballot to `asker`.
    fn is_free_for(&self, asker: ReplicaId) -> bool {
        if self.leader == Some(asker) {
            return true;
        }
        let must_wait = self.must_wait() && self.ballot().replica != asker;
        !self.hears_leader() && !must_wait && !matches!(self.role, Role::Candidate(_))
    }

    /// Whether another candidate is probably still in phase 1.
    fn must_wait(&self) -> bool {
        self.now < self.candidate_until && self.ballot().replica != self.id
    }

    pub(crate) fn note_ballot(&mut self, ballot: Ballot) {
        self.seek.ballots_seen = self.seek.ballots_seen.max(ballot.round);
        self.seek.config_seen = self.seek.config_seen.max(ballot.config);
    }

    pub(crate) fn other_voters(&self) -> Vec<ReplicaId> {
        let membership = self.members.current();
        membership
            .members()
            .filter(|replica| *replica != self.id && membership.is_voter(*replica))
            .collect()
    }

    /// Ends this replica's role as a leader or candidate.
    pub(crate) fn become_follower(&mut self, leader: Option<ReplicaId>) {
        self.wake();
        match std::mem::replace(&mut self.role, Role::Follower) {
            Role::Follower => {}
            Role::Candidate(candidate) => {
                self.drop_waiting(candidate.waiting);
                self.rearm_election();
            }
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

    /// Follows the leader of the promised ballot. Called when a message from this leader arrives.
    pub(crate) fn follow(&mut self, leader: ReplicaId) {
        self.suspicion = None;
        if self.leader != Some(leader) || !matches!(self.role, Role::Follower) {
            self.become_follower(Some(leader));
        }
        self.stir();
        self.heard_until = self.heard_until.max(self.now.after(self.settings.timing.election));
        self.candidate_until = Time(0);
        self.seek.was_hasty = false;
        self.seek.connected_since = None;
        self.rearm_election();
    }

    /// Promises a ballot if it is higher than the last promised ballot. Messages that depend on
    /// this promise wait until it is durable.
    pub(crate) fn enter_ballot(&mut self, ballot: Ballot) {
        if ballot > self.ballot() {
            self.become_follower(None);
            self.suspicion = None;
            self.meta.promise = crate::synod::Promise::new(ballot);
            self.note_ballot(ballot);
            self.write_meta();
            self.acknowledges = false;
            self.accepted_beyond.clear();
            self.received = self.chosen;
        }
    }

    /// Whether this replica can become a candidate as soon as it reaches a quorum.
    fn may_campaign(&self) -> bool {
        self.members.current().is_voter(self.id)
            && !self.fetch.is_installing()
            && !self.disk_stalls()
    }

    /// Sends a heartbeat to each of the other voters, to ask whether they have a leader. Called
    /// when this replica has not heard from a leader for too long.
    pub(crate) fn look_for_leader(&mut self) {
        if !self.may_campaign() {
            self.rearm_election();
            return;
        }
        self.become_follower(None);
        let heartbeat = self.settings.timing.heartbeat;
        self.election_due = self.now.after(self.random.between(heartbeat, heartbeat * 2));
        self.seek.round += 1;
        let hears_quorum = self.is_connected();
        for to in self.other_voters() {
            let beat = self.beat_of(wire::SEEKS, self.seek.round, hears_quorum);
            let message = self.message(to, Body::Beat(beat));
            self.outbox.send_after_meta(message);
        }
        self.campaign_if_connected();
    }

    fn beat_of(&self, stage: u32, round: u64, hears_quorum: bool) -> Beat {
        Beat {
            round,
            stage,
            hears_quorum,
            chosen: self.chosen.0,
            settled: self.members.settled(),
            promise_us: 0,
            priority: u32::from(self.settings.priority),
            sleep: false,
        }
    }

    /// Sends a candidate's heartbeats, so that the replicas that promised its ballot do not start a
    /// search for a leader.
    pub(crate) fn beat_as_candidate(&mut self) {
        for to in self.other_voters() {
            let message = self.message(to, Body::Beat(self.beat_of(wire::PREPARES, 0, true)));
            self.outbox.send_after_meta(message);
        }
    }

    fn has_answered(&self, replica: ReplicaId, needs_free: bool) -> bool {
        let Some(neighbour) = self.seek.neighbours.get(&replica) else { return false };
        let recent =
            neighbour.answered.is_some_and(|at| self.now.since(at) < self.settings.timing.election);
        recent && (neighbour.free || !needs_free)
    }

    /// Whether enough replicas answer this replica, both to elect it and to choose its proposals.
    fn is_connected(&self) -> bool {
        let membership = self.members.current();
        let is_here = |replica: ReplicaId| replica == self.id || self.has_answered(replica, false);
        membership.is_elect_quorum(is_here) && membership.is_commit_quorum(is_here)
    }

    fn campaign_if_connected(&mut self) {
        if self.must_wait() {
            // This replica has promised the ballot of another candidate. The answers to this
            // replica's search may be older than that promise, so they may be outdated.
            return;
        }
        let is_free = |replica: ReplicaId| {
            if replica == self.id { !self.hears_leader() } else { self.has_answered(replica, true) }
        };
        if !self.is_connected() || !self.members.current().is_elect_quorum(is_free) {
            self.seek.connected_since = None;
            return;
        }
        let (now, heartbeat) = (self.now, self.settings.timing.heartbeat);
        let since = *self.seek.connected_since.get_or_insert(now);
        let rank = (self.settings.priority, self.chosen, self.id);
        let better = self.seek.neighbours.values().filter_map(|neighbour| neighbour.seeks);
        // After a hint, the replicas have already waited for their turns.
        let is_ordered = self.suspicion.is_some_and(|suspicion| suspicion.holds(now));
        let waits = !is_ordered
            && better.into_iter().any(|(said, other)| {
                other > rank && now.since(said) < heartbeat * (PATIENCE_BEATS + 1)
            });
        // This replica may still be fetching a snapshot. If it became the leader now, the whole
        // group would wait for the fetch. So it lets other replicas become candidates first.
        let patience = match (self.fetch.is_idle(), waits) {
            (false, _) => self.settings.timing.election,
            (true, true) => heartbeat * PATIENCE_BEATS,
            (true, false) => std::time::Duration::ZERO,
        };
        if now.since(since) < patience {
            return;
        }
        if self.last_config() > self.members.number() && self.catch_up.is_asking() {
            // This replica is fetching newer chosen entries from a peer. Wait for them, because one
            // of them may remove this replica from the voters.
            return;
        }
        self.campaign(false);
    }

    /// The highest configuration number that this replica has seen. The replica might not know the
    /// members of that configuration.
    pub(crate) fn last_config(&self) -> u64 {
        self.members.number().max(self.ballot().config).max(self.seek.config_seen)
    }

    /// Becomes a candidate: picks a new ballot and starts phase 1. The ballot belongs to the latest
    /// configuration, because replicas refuse ballots of earlier configurations. `transfer` is true
    /// if the previous leader asked for this election, to hand over its leadership.
    pub(crate) fn campaign(&mut self, transfer: bool) {
        let handed_over_in = transfer.then(|| self.ballot());
        let round = self.ballot().round.max(self.seek.ballots_seen);
        if round >= wire::ROUND_MAX {
            return;
        }
        self.enter_ballot(Ballot {
            config: self.last_config(),
            round: round + 1,
            replica: self.id,
        });
        let supporters = self
            .other_voters()
            .into_iter()
            .filter(|replica| self.has_answered(*replica, true))
            .collect();
        self.seek.connected_since = None;
        self.seek.neighbours.values_mut().for_each(|neighbour| neighbour.answered = None);
        self.meta.lease = std::time::Duration::ZERO;
        let promised_in = self.write_meta();
        self.start_promise_wait();
        self.prepare(promised_in, supporters, handed_over_in);
    }

    /// Records a heartbeat of a replica that searches for a leader, and answers this heartbeat.
    pub(crate) fn on_search(&mut self, from: ReplicaId, ballot: Ballot, beat: Beat) {
        self.note_ballot(ballot);
        self.check_leader(from);
        let free = self.is_free_for(from);
        if free && mutant!(PreVoteRefreshesContact) {
            self.heard_until = self.heard_until.max(self.now.after(self.settings.timing.election));
        }
        let (received, priority) = (self.received.0, u32::from(self.settings.priority));
        let reply = BeatReply {
            round: beat.round,
            free,
            received,
            chosen: self.chosen.0,
            priority,
            search: true,
            asleep: false,
            light: false,
        };
        let message = self.message(from, Body::BeatReply(reply));
        self.outbox.send_after_meta(message);
        if self.members.contains(from) {
            let priority = u8::try_from(beat.priority).unwrap_or(u8::MAX);
            let rank = (priority, Slot(beat.chosen), from);
            let now = self.now;
            if let Some(neighbour) = self.neighbour(from) {
                neighbour.seeks = beat.hears_quorum.then_some((now, rank));
            }
        }
        self.on_chosen_report(from, Slot(beat.chosen));
    }

    /// Handles an answer to this replica's search for a leader.
    pub(crate) fn on_search_reply(&mut self, from: ReplicaId, ballot: Ballot, reply: BeatReply) {
        self.note_ballot(ballot);
        // Accept only answers to the current round and the previous round. All older answers are
        // stale.
        let is_recent = reply.round <= self.seek.round && reply.round + 1 >= self.seek.round;
        if !is_recent || reply.round == 0 {
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.supporters.extend(reply.free.then_some(from));
            return;
        }
        let now = self.now;
        if let Some(neighbour) = self.neighbour(from) {
            (neighbour.answered, neighbour.free) = (Some(now), reply.free);
        }
        self.on_chosen_report(from, Slot(reply.chosen));
        if self.leader.is_none() && self.may_campaign() {
            self.campaign_if_connected();
        }
    }

    fn neighbour(&mut self, replica: ReplicaId) -> Option<&mut Neighbour> {
        let members = &self.members;
        if self.seek.neighbours.len() >= 2 * MEMBERS_MAX {
            self.seek.neighbours.retain(|known, _| members.contains(*known));
        }
        members.contains(replica).then(|| self.seek.neighbours.entry(replica).or_default())
    }

    /// Handles a heartbeat of a candidate that is still in phase 1. If this replica has promised
    /// the candidate's ballot, it gives the candidate more time.
    pub(crate) fn on_candidate_beat(&mut self, ballot: Ballot) {
        if ballot == self.ballot() && matches!(self.role, Role::Follower) && self.leader.is_none() {
            self.wait_for_candidate();
        }
    }

    pub(crate) fn wait_for_candidate(&mut self) {
        let patience = self.settings.timing.heartbeat * CANDIDATE_BEATS;
        self.candidate_until = self.now.after(patience);
        self.election_due = self.election_due.max(self.now.after(patience));
    }

    /// Starts a short wait, during which this replica promises no ballot to other candidates. Must
    /// be called each time that this replica promises a ballot, even its own ballot.
    pub(crate) fn start_promise_wait(&mut self) {
        self.firm_until = self.now.after(self.settings.timing.heartbeat * CANDIDATE_BEATS);
    }

    /// Whether this replica must wait before it promises the higher ballot of `rival`. It waits
    /// while the candidate that it already supports can still become the leader.
    pub(crate) fn must_wait_for_candidate(&mut self, rival: ReplicaId) -> bool {
        if self.now >= self.firm_until || self.ballot().replica == rival {
            return false;
        }
        let is_own = self.ballot().replica == self.id;
        !is_own || self.can_win_without(rival)
    }

    /// Records that the replica `rival` has promised another ballot, so `rival` no longer supports
    /// this candidate. The candidate gives up if the remaining supporters cannot elect it. Returns
    /// whether the candidate continues.
    pub(crate) fn can_win_without(&mut self, rival: ReplicaId) -> bool {
        let Role::Candidate(candidate) = &mut self.role else { return false };
        candidate.supporters.remove(&rival);
        let supporters = |replica| replica == self.id || candidate.supporters.contains(&replica);
        let continues = self.members.current().is_elect_quorum(supporters);
        if !continues {
            self.give_up();
        }
        continues
    }

    /// Gives up the candidacy, and tells the other voters. Without this message, the supporters of
    /// this candidate would still delay their promises to other candidates.
    pub(crate) fn give_up(&mut self) {
        for to in self.other_voters() {
            let message = self.message(to, Body::Beat(self.beat_of(wire::RESIGNED, 0, false)));
            self.outbox.send_after_meta(message);
        }
        self.become_follower(None);
        let heartbeat = self.settings.timing.heartbeat;
        self.election_due = self.now.after(self.random.between(heartbeat, heartbeat * 3));
    }

    /// Handles the message with which a leader or candidate announces that it has given up its
    /// role.
    pub(crate) fn on_resigned(&mut self, from: ReplicaId, ballot: Ballot) {
        if ballot != self.ballot() || ballot.replica != from {
            return;
        }
        (self.candidate_until, self.firm_until) = (Time(0), Time(0));
        if self.leader == Some(from) {
            self.become_follower(None);
            self.heard_until = self.now;
            self.election_due = self.now.max(self.promised_until);
        }
    }

    /// Gives up the leadership, and announces this to the other replicas, so that they do not wait
    /// for a timeout.
    pub(crate) fn resign(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let beat = self.beat_of(wire::RESIGNED, leader.reads.last(), false);
        let peers: Vec<ReplicaId> = leader.peers.replicas().collect();
        for to in peers {
            let message = self.message(to, Body::Beat(beat));
            self.outbox.send(message);
        }
        self.become_follower(None);
    }

    /// Handles a peer's refusal of this leader's ballot. The peer has promised a higher ballot.
    pub(crate) fn on_refused_as_leader(&mut self, peer: ReplicaId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(peer)
        {
            peer.refused = true;
        }
        self.campaign_again_if_refused();
    }

    /// If a peer has refused this leader's ballot, steps down or starts a new election.
    ///
    /// A new election requires that enough peers have answered this leader since it was elected.
    /// The promises from the last election do not count, because a peer may have promised a higher
    /// ballot since then.
    pub(crate) fn campaign_again_if_refused(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !leader.peers.values().any(|peer| peer.refused) {
            return;
        }
        let membership = self.members.current();
        let is_followed_by = |counts: fn(&Peer) -> bool| {
            let follows = |replica: ReplicaId| {
                let peer = leader.peers.get(replica);
                replica == self.id || peer.is_some_and(|peer| counts(peer) && self.is_active(peer))
            };
            membership.is_elect_quorum(follows) && membership.is_commit_quorum(follows)
        };
        let is_last = self.last_config() == self.members.number();
        let may_be_followed = is_followed_by(|peer| !peer.refused);
        if !may_be_followed || !is_last || leader.transfers.is_under_way() || !self.may_campaign() {
            self.resign();
            self.election_due = self.now;
        } else if self.now >= leader.protocol.anew_after
            && is_followed_by(|peer| !peer.refused && peer.follows)
        {
            // Keep the proposals that arrive during the election, unless this leader has proposed a
            // *stop*. A stop ends the configuration, and no proposal may follow it.
            let keeps = leader.protocol.stop.is_none();
            self.campaign(false);
            if let Role::Candidate(candidate) = &mut self.role {
                candidate.waiting = keeps.then(Waiting::default);
            }
        }
    }

    pub(crate) fn is_active(&self, peer: &Peer) -> bool {
        peer.contact.is_active(self.now, &self.settings)
    }

    /// Handles a tick of the leader. The leader steps down if it has no quorum, or if its disk
    /// hangs and another voter's works. In all other cases, the leader sends heartbeats.
    pub(crate) fn tick_leader(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let mut patience = self.settings.timing.election;
        if !self.members.is_settled() {
            patience += self.outbox.slack(&self.settings);
        }
        let has_answered = |peer: &Peer| self.now.since(peer.contact.heard) < patience;
        let is_here = |replica: ReplicaId| {
            replica == self.id || leader.peers.get(replica).is_some_and(has_answered)
        };
        let hears_quorum = can_lead(self.members.current(), &is_here);
        let hears_quorum = hears_quorum || mutant!(PreVoteWithoutCheckQuorum);
        if !hears_quorum || self.outbox.must_resign(self.now, &self.settings) {
            self.resign();
            return;
        }
        self.give_up_late_transfer();
        self.widen_late_round();
        self.beat_if_due();
    }

    /// Forgets the other replicas' answers to the search for a leader, because these answers belong
    /// to the previous configuration.
    pub(crate) fn forget_neighbours(&mut self) {
        self.seek.neighbours.clear();
        self.seek.connected_since = None;
    }
}
