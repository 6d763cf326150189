//! Drills: one fault happens in an otherwise healthy cluster, and the cluster must continue to make
//! progress.
//!
//! Random faults show that the cluster stays safe, but they show little about progress: the faults
//! can stop a majority, and then writes cannot succeed. In a drill a majority is always healthy, so
//! writes must succeed (Ongaro's thesis, sections 3.10, 6.2, 9.6).

use super::{Op, World, node::GROUP};
use crate::{
    check::Violation,
    clock::{SECOND, SimTime},
    history::Operation,
};

/// The fault of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Drill {
    /// There is no fault. Leadership is transferred, and the target of the transfer must become the
    /// leader.
    Transfer,
    /// The leader receives no messages. The leader must step down, and the other nodes must
    /// continue to accept writes.
    UnreachableLeader,
    /// The leader's disk hangs. The leader must step down, and the other nodes must continue to
    /// accept writes.
    HungDisk,
    /// The leader's disk is full. The other nodes must continue to accept writes. When the disk has
    /// room again, the old leader must accept writes too.
    FullDisk,
    /// The leader has two followers, A and B. A is cut off from the leader and wants to become the
    /// leader itself. B receives the leader's messages, but reboots repeatedly. B must not help A
    /// to win an election.
    Reboots,
    /// Leadership is transferred to a follower whose messages are lost. The follower starts an
    /// election in a new term. It must rejoin the group once its messages get through again.
    LostElection,
    /// An old leader restarts with an entry that it had already truncated. The group has three
    /// nodes:
    ///
    /// 1. The leader is replaced while it has an entry that no other node has.
    /// 2. The old leader follows the new leader and truncates the entry.
    /// 3. The old leader loses power before the truncation is durable.
    /// 4. The old leader restarts with the entry, and can become leader again.
    Resurrection,
}

/// Maximum number of attempts to write through the other nodes after the leader has failed. Each
/// attempt takes up to two election timeouts: the nodes need one timeout to detect the failure, and
/// then time for an election.
const ATTEMPTS: u32 = 4;
/// While a drill waits, it advances the simulated time in steps of this length. A step is shorter
/// than the delay of any packet.
const STEP: SimTime = 50_000;
/// Number of times that the follower reboots in [`Drill::Reboots`].
const REBOOTS: u32 = 6;

impl Drill {
    pub(crate) const ALL: [Self; 7] = [
        Self::Transfer,
        Self::UnreachableLeader,
        Self::HungDisk,
        Self::FullDisk,
        Self::Reboots,
        Self::LostElection,
        Self::Resurrection,
    ];
}

impl World {
    /// Runs a drill, which is one planned fault. The drill runs only if there is a leader and if
    /// enough other nodes are healthy. Afterwards all links and disks work again.
    pub(crate) fn drill(&mut self, drill: Drill) -> Result<(), Violation> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let voters: Vec<u64> =
            self.healthy().into_iter().filter(|node| self.votes(*node)).collect();
        let others: Vec<u64> = voters.iter().copied().filter(|node| *node != leader).collect();
        let membership = self.context.run.membership.newest();
        let (majority, members) = (membership.voters.len() / 2 + 1, membership.nodes.len());
        match drill {
            Drill::Transfer => self.drill_transfer(&others)?,
            Drill::Resurrection => {
                if let ([one, two], 3) = (others.as_slice(), members) {
                    self.drill_resurrection(leader, [*one, *two])?;
                }
            }
            Drill::LostElection => self.drill_lost_election(&others)?,
            _ if others.len() < majority => {}
            Drill::UnreachableLeader => self.drill_unreachable(leader, &others)?,
            Drill::HungDisk => self.drill_hung(leader, &others)?,
            Drill::FullDisk => self.drill_full(leader, &others)?,
            Drill::Reboots => {
                if let ([apart, rebooted], 3) = (others.as_slice(), members) {
                    self.drill_reboots(leader, *apart, *rebooted)?;
                }
            }
        }
        self.context.net.heal(crate::options::NetworkOptions::healthy());
        self.run_until(self.context.now + 2 * SECOND)
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        let leads = |node: &super::Node| node.leads().map(|ballot| (ballot, node.id));
        self.nodes.iter().filter_map(leads).max().map(|(_, id)| id)
    }

    /// The longest time for which a node still pauses before it fetches a snapshot again.
    pub(crate) fn fetch_pause(&self) -> SimTime {
        let lives = self.nodes.iter().filter_map(|node| node.life.as_ref());
        let longest = lives.map(|life| life.host.fetch_pause(GROUP)).max().unwrap_or_default();
        u64::try_from(longest.as_nanos()).unwrap_or(SimTime::MAX)
    }

    /// The duration of `count` election timeouts.
    pub(crate) fn elections(&self, count: u32) -> SimTime {
        u64::try_from((self.context.options.timing.election * count).as_nanos())
            .unwrap_or(SimTime::MAX)
    }

    /// Asks the current leader to transfer its leadership to `target`.
    pub(crate) fn hand_over(&mut self, target: u64) -> Result<(), Violation> {
        self.nodes.iter_mut().try_for_each(|node| node.hand_over(&mut self.context, target))
    }

    fn drill_transfer(&mut self, others: &[u64]) -> Result<(), Violation> {
        // A node whose disk was recently slow hands the leadership back.
        let keeps = |node: &u64| {
            self.node(*node).life.as_ref().is_some_and(|life| !life.host.has_slow_disk())
        };
        let Some(target) = others.iter().copied().find(keeps) else { return Ok(()) };
        self.hand_over(target)?;
        self.run_until(self.context.now + self.elections(2))?;
        match self.leader() {
            Some(leader) if leader == target => Ok(()),
            leader => {
                let what = format!("node {target} was given leadership; {leader:?} leads");
                Err(Violation::new("transfer", what))
            }
        }
    }

    fn drill_lost_election(&mut self, others: &[u64]) -> Result<(), Violation> {
        let Some(target) = others.first().copied() else { return Ok(()) };
        let all = 1..=self.context.options.nodes;
        let links = all.filter(|node| *node != target).map(|node| (target, node)).collect();
        self.context.net.cut_links(links, self.context.now + self.elections(1) / 2);
        for node in &mut self.nodes {
            node.hand_over(&mut self.context, target)?;
        }
        self.run_until(self.context.now + self.elections(1))?;
        self.must_write(&[target], self.elections(2), ATTEMPTS, "after a lost election")
    }

    /// Runs [`Drill::Resurrection`]. The old leader's extra entry can end up chosen or lost. Both
    /// outcomes are valid, and the client never learns the outcome.
    fn drill_resurrection(&mut self, old: u64, others: [u64; 2]) -> Result<(), Violation> {
        let both = |a, b| [(a, b), (b, a)];
        let apart = others.iter().flat_map(|node| both(old, *node)).collect();
        self.context.net.cut_links(apart, SimTime::MAX);
        self.probe(&[old], self.elections(20));
        // Wait until there is a new leader. Each step is shorter than the delivery of a packet, so
        // the loop ends before another node can receive the new leader's first entry.
        let until = self.context.now + self.elections(6);
        while self.leader().is_none_or(|leader| leader == old) && self.context.now < until {
            self.run_until(self.context.now + STEP)?;
        }
        let Some(new) = self.leader().filter(|new| *new != old) else { return Ok(()) };
        let third = others[0] + others[1] - new;
        self.context.net.heal(crate::options::NetworkOptions::healthy());
        let links = both(third, old).into_iter().chain(both(third, new)).collect();
        self.context.net.cut_links(links, SimTime::MAX);
        self.nodes[third as usize - 1].halt(&mut self.context);
        // Wait until the old leader has durably stored the new ballot. Then make the old leader's
        // disk hang, so that later changes to its log do not become durable.
        let ballot = self.node(new).leads();
        let until = self.context.now + self.elections(1);
        while !self.node(old).has_stored(ballot) && self.context.now < until {
            self.run_until(self.context.now + STEP)?;
        }
        self.node(old).hangs = true;
        self.run_until(self.context.now + self.elections(1) / 2)?;
        self.node(old).hangs = false;
        self.crash(old);
        self.context.net.heal(crate::options::NetworkOptions::healthy());
        let links = both(new, old).into_iter().chain(both(new, third)).collect();
        self.context.net.cut_links(links, SimTime::MAX);
        self.run_until(self.context.now + self.elections(2))?;
        if self.node(old).broken || self.node(third).broken {
            // The old leader or the third node has found damage on its disk during the restart, and
            // has stopped. The drill cannot continue, because a quorum needs both of these nodes.
            return Ok(());
        }
        self.must_write(&[old, third], self.elections(2), ATTEMPTS, "after a leader was cut off")
    }

    fn drill_unreachable(&mut self, leader: u64, others: &[u64]) -> Result<(), Violation> {
        let all = 1..=self.context.options.nodes;
        let links = all.filter(|node| *node != leader).map(|node| (node, leader)).collect();
        self.context.net.cut_links(links, SimTime::MAX);
        self.others_write(others, "receives nothing")
    }

    fn drill_hung(&mut self, leader: u64, others: &[u64]) -> Result<(), Violation> {
        self.node(leader).hangs = true;
        // Send writes to the other nodes, which forward these writes to the leader. The hanging
        // disk has an effect only when the leader writes to its log.
        self.probe(others, self.elections(1));
        self.run_until(self.context.now + self.elections(3))?;
        if self.leader() == Some(leader) && self.node(leader).is_syncing() {
            let what =
                format!("node {leader} leads three election timeouts after its disk began to hang");
            return Err(Violation::new("hung leader", what));
        }
        let done = self.others_write(others, "has a disk that hangs");
        let context = &mut self.context;
        self.nodes[leader as usize - 1].stop_hanging(context);
        done
    }

    fn drill_full(&mut self, leader: u64, others: &[u64]) -> Result<(), Violation> {
        self.node(leader).fill_up(None);
        self.others_write(others, "has a full disk")?;
        self.node(leader).make_room();
        self.run_until(self.context.now + SECOND)?;
        self.must_write(&[leader], self.elections(2), ATTEMPTS, "after its disk was full")
    }

    fn drill_reboots(&mut self, leader: u64, apart: u64, rebooted: u64) -> Result<(), Violation> {
        let before = self.node(leader).leads();
        self.context.net.cut_links(vec![(leader, apart), (apart, leader)], SimTime::MAX);
        self.run_until(self.context.now + self.elections(3))?;
        for _ in 0..REBOOTS {
            if self.node(leader).leads() == before {
                let node = &mut self.nodes[rebooted as usize - 1];
                node.halt(&mut self.context);
            }
            self.run_until(self.context.now + self.elections(1))?;
        }
        if self.node(leader).leads() == before {
            return Ok(());
        }
        let what = format!(
            "node {leader} led and was heard by node {rebooted}, which booted; node {:?} leads now",
            self.leader()
        );
        Err(Violation::new("stable leader", what))
    }

    fn others_write(&mut self, others: &[u64], why: &str) -> Result<(), Violation> {
        // A node can still forward a request to the old leader. Such a request is lost, and the
        // client must repeat it.
        let patience = self.elections(2);
        self.must_write(others, patience, ATTEMPTS, &format!("while the leader {why}"))
    }

    /// Checks that every healthy node completes a write at the first attempt. A node is allowed to
    /// fail for one of these reasons:
    ///
    /// * The node is behind: it has still not applied all entries that other nodes had applied
    ///   before the write began.
    /// * The node installed a snapshot after the write began. A snapshot does not show the outcome
    ///   of a write, so the node may be unable to answer.
    /// * Too few voters were up to date to form a majority.
    ///
    /// Returns the nodes that failed for one of these reasons.
    pub(crate) fn must_write_or_lack(
        &mut self,
        patience: SimTime,
        when: &str,
    ) -> Result<Vec<u64>, Violation> {
        let (asked, chosen) = (self.context.now, self.context.checks.machines.last());
        let unanswered = self.demand(&self.healthy(), patience)?;
        let lacked = |node: u64| self.nodes[node as usize - 1].lacked(asked, chosen);
        let able = self.healthy().into_iter().filter(|node| self.votes(*node) && !lacked(*node));
        let has_quorum = able.count() > self.context.run.membership.newest().voters.len() / 2;
        let lacks = |op: &Op| {
            let operation = self.context.run.history.get(*op);
            !has_quorum || operation.is_some_and(|operation| lacked(operation.node))
        };
        let (lacking, silent): (Vec<Op>, Vec<Op>) = unanswered.into_iter().partition(lacks);
        if silent.is_empty() {
            Ok(self.asked_at(&lacking))
        } else {
            Err(self.silence(&silent, when))
        }
    }

    /// Checks that each of these nodes completes a write. Each attempt takes up to `patience`.
    pub(crate) fn must_write(
        &mut self,
        nodes: &[u64],
        patience: SimTime,
        attempts: u32,
        when: &str,
    ) -> Result<(), Violation> {
        let mut nodes = nodes.to_vec();
        let mut unanswered = Vec::new();
        for _ in 0..attempts {
            unanswered = self.demand(&nodes, patience)?;
            nodes = self.asked_at(&unanswered);
            if nodes.is_empty() {
                return Ok(());
            }
        }
        Err(self.silence(&unanswered, when))
    }

    /// Sends a write to each of these nodes, and returns the operations that were not answered in
    /// time.
    fn demand(&mut self, nodes: &[u64], patience: SimTime) -> Result<Vec<Op>, Violation> {
        let mut unanswered = self.probe(nodes, patience);
        let until = self.context.now + patience + SECOND;
        while self.context.now < until && !unanswered.iter().all(|op| self.is_answered(*op)) {
            self.run_until(until.min(self.context.now + SECOND / 10))?;
        }
        unanswered.retain(|op| !self.is_answered(*op));
        Ok(unanswered)
    }

    fn asked_at(&self, ops: &[Op]) -> Vec<u64> {
        ops.iter().filter_map(|op| Some(self.context.run.history.get(*op)?.node)).collect()
    }

    fn silence(&self, unanswered: &[Op], when: &str) -> Violation {
        let unanswered: Vec<_> =
            unanswered.iter().map(|op| self.context.run.history.get(*op)).collect();
        Violation::new("liveness", format!("{when}: no answer in time to {unanswered:?}"))
    }

    pub(crate) fn is_answered(&self, op: Op) -> bool {
        let answer = self.context.run.history.get(op).and_then(Operation::answer);
        answer.is_some_and(|answer| answer.done)
    }
}

impl super::Node {
    fn is_syncing(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.syncing.is_some())
    }

    /// Whether the node knows the ballot and no write to its log is in progress.
    fn has_stored(&self, ballot: Option<conclave_consensus::Ballot>) -> bool {
        let known = self.life.as_ref().is_some_and(|life| Some(life.service.ballot) == ballot);
        known && !self.is_syncing()
    }

    /// Lets the disk complete its syncs again.
    fn stop_hanging(&mut self, context: &mut super::Context) {
        self.hangs = false;
        if self.is_syncing() {
            context.schedule(context.now + 1, self.id, self.lives, Self::log_done);
        }
    }
}
