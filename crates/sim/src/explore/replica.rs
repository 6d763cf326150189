//! Simulates one replica for the exploration: a core, its clock, its disk, and its pending writes.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Boot, Consensus, Effect, Entry, Input, Kind, LogOp, Mark, Membership, MembershipChange,
    Message, NodeId, Outcome, Proposal, ProposalId, ReplicaId, Slot, SnapshotMeta, StepError, Time,
    Timing,
};

use super::{Bug, canonical};
use crate::{check::MirrorEntry, engine::Engine};

/// The election timeout is much longer than the sum of all heartbeat intervals in an exploration.
pub(super) const TIMING: Timing =
    Timing { heartbeat: Duration::from_millis(1), election: Duration::from_secs(3600) };
/// The error text with which a core refuses an answer from a replica outside the membership. Such a
/// refusal is correct behaviour.
const FROM_NON_MEMBER: &str = "an answer from a non-member";

/// An action on a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Action {
    /// The message with this index in the `Table` arrives.
    Receive(u32),
    /// The core's next deadline arrives.
    Tick,
    /// An election timeout passes without any event.
    Silence,
    /// The command with this number is proposed.
    Propose(u8),
    /// The oldest write completes.
    Persist,
    /// The replica crashes and boots. Its oldest `kept` pending writes survive.
    Crash { kept: u8 },
    /// The leader gets a request for a membership change. `number` identifies the request.
    Change { number: u8, change: Change },
}

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Change {
    /// Adds a voter on the last node.
    AddVoter,
    /// Adds a learner on the last node.
    AddLearner,
    Promote(ReplicaId),
    Remove(ReplicaId),
    /// Removes all replicas except the leader, in one request.
    Alone,
}

/// The result of an action.
#[derive(Debug)]
pub(super) enum Acted {
    /// The action is impossible in this state.
    Disabled,
    /// The action caused a violation.
    Broken(String),
    /// The new state, and the output of the replica.
    Done(Box<Replica>, Said),
}

/// The output of a replica during one action.
#[derive(Debug, Default)]
pub(super) struct Said {
    pub(super) sent: Vec<Message>,
    /// Proposals that the replica reported as dropped.
    pub(super) dropped: Vec<ProposalId>,
}

/// A core that can be cloned. A clone and its original behave in the same way.
pub(crate) trait Core: Consensus {
    fn copy(&self) -> Box<dyn Core>;
}

impl<T: Consensus + Clone + 'static> Core for T {
    fn copy(&self) -> Box<dyn Core> {
        Box::new(self.clone())
    }
}

impl Clone for Box<dyn Core> {
    fn clone(&self) -> Self {
        (**self).copy()
    }
}

/// The parts of an entry that the checks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cell {
    pub(super) id: ProposalId,
    pub(super) entry: MirrorEntry,
}

impl Cell {
    fn of(entry: &Entry) -> Self {
        Self { id: entry.id, entry: MirrorEntry::of(entry) }
    }

    /// Whether `self` and `other` are the same entry. Compares the ballots only if both entries
    /// have a ballot.
    pub(super) fn is(&self, other: &Self) -> bool {
        self.id == other.id && self.entry.is(&other.entry)
    }
}

/// A log from slot 1 on, possibly with gaps.
pub(super) type Cells = Vec<Option<Cell>>;

/// The parts of a replica that the checks need.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) id: ReplicaId,
    /// The membership in force on the replica.
    pub(super) membership: Membership,
    /// The memberships in the replica's log. Each pair has the index of an entry in `log`, and the
    /// membership that this entry contains.
    pub(super) configs: Vec<(usize, Membership)>,
    pub(super) ballot: Ballot,
    pub(super) leads: bool,
    /// The number of searches for a leader since the last boot, if the engine counts them.
    pub(super) searches: u64,
    pub(super) committed: usize,
    /// The log, including the pending writes.
    pub(super) log: Cells,
    /// The log on the disk, without the pending writes.
    pub(super) durable: Cells,
    pub(super) writes: usize,
}

#[derive(Clone, Debug, Default)]
struct Disk {
    meta: Bytes,
    log: BTreeMap<Slot, Entry>,
    /// Earlier values of `meta`, stored only for [`Bug::StaleRecord`].
    records: Vec<Bytes>,
}

#[derive(Clone, Debug)]
struct Write {
    /// The mark that tells the core which write has become durable. `None` if the core does not
    /// wait for this write.
    mark: Option<Mark>,
    ops: Vec<LogOp>,
    then: Vec<Message>,
}

#[derive(Clone, Debug)]
pub(super) struct Replica {
    /// The replica's id, or the default id while the node has no replica.
    id: ReplicaId,
    engine: Engine,
    /// The number of voters in the group's first membership.
    voters: u64,
    /// The core of the replica. `None` while the node has no replica.
    core: Option<Box<dyn Core>>,
    now: Time,
    disk: Disk,
    writes: VecDeque<Write>,
}

impl Disk {
    fn write(&mut self, ops: &[LogOp], bug: Option<Bug>) {
        for op in ops {
            match op {
                LogOp::Meta(meta) => {
                    if bug == Some(Bug::StaleRecord) {
                        self.records.push(self.meta.clone());
                    }
                    self.meta = meta.clone();
                }
                LogOp::Put(_) | LogOp::Accept { .. } => {
                    self.log.extend(op.entries().map(|entry| (entry.slot, entry)));
                }
                LogOp::TruncateFrom(slot) => drop(self.log.split_off(slot)),
                // Within the bounds, no core compacts its log or offers a snapshot.
                LogOp::CutBelow(_) | LogOp::Reset(_) => {}
            }
        }
    }

    fn cells(&self) -> Cells {
        let last = self.log.keys().next_back().map_or(0, |last| last.0);
        (1..=last).map(|slot| self.log.get(&Slot(slot)).map(Cell::of)).collect()
    }
}

/// The index of a slot in [`Cells`].
fn index(slot: Slot) -> usize {
    usize::try_from(slot.0.saturating_sub(1)).unwrap_or(usize::MAX)
}

/// The group's first membership, with this number of voters.
pub(super) fn founders(voters: u64) -> Membership {
    Membership::of_voters((1..=voters).map(|id| (ReplicaId(id), NodeId(id))))
}

impl Replica {
    /// A replica that has never run. `voters` is the number of the group's initial voters.
    pub(super) fn new(engine: Engine, id: u64, voters: u64) -> Result<Self, String> {
        let mut replica = Self { id: ReplicaId(id), ..Self::vacant(engine, voters) };
        replica.core = Some(replica.boot(&replica.disk)?);
        Ok(replica)
    }

    /// A node without a replica. `voters` is the number of the group's initial voters. These voters
    /// run on other nodes.
    pub(super) fn vacant(engine: Engine, voters: u64) -> Self {
        let (id, disk) = (ReplicaId(0), Disk::default());
        Self { id, engine, voters, core: None, now: Time(0), disk, writes: VecDeque::new() }
    }

    fn boot(&self, disk: &Disk) -> Result<Box<dyn Core>, String> {
        // An added replica starts with an empty membership, and learns the real one from its
        // leader.
        let config =
            if self.id.0 <= self.voters { founders(self.voters) } else { Membership::default() };
        let boot = Boot {
            replica: self.id,
            meta: disk.meta.clone(),
            state: SnapshotMeta { config, ..SnapshotMeta::default() },
            entries: disk.log.values().cloned().collect(),
            first: Slot(1),
            now: self.now,
            seed: 1,
        };
        let booted = self.engine.explored(boot, TIMING);
        booted
            .map_err(|error| format!("replica {} cannot boot from its own disk: {error}", self.id))
    }

    /// The text that identifies this state.
    pub(super) fn canonical(&self) -> String {
        let Some(core) = &self.core else { return String::new() };
        let mut text = canonical::reduce(&format!("{core:?}"), self.now);
        text.push_str(&format!("{:?}", self.disk));
        for write in &self.writes {
            text.push_str(&format!("{:?}{:?}{}", write.ops, write.then, write.mark.is_some()));
        }
        text
    }

    pub(super) fn view(&self) -> View {
        let mut written = self.disk.clone();
        for write in &self.writes {
            written.write(&write.ops, None);
        }
        let of = |entry: &Entry| {
            Membership::decode(&entry.payload).ok().filter(|_| entry.kind == Kind::Config)
        };
        let configs = written
            .log
            .values()
            .filter_map(|entry| Some((index(entry.slot), of(entry)?)))
            .collect();
        let status = self.core.as_ref().map(|core| core.status());
        let committed = status.as_ref().map_or(0, |status| status.committed.0);
        View {
            id: self.id,
            ballot: status.as_ref().map(|status| status.ballot).unwrap_or_default(),
            searches: self
                .core
                .as_ref()
                .map_or(0, |core| canonical::searches(&format!("{core:?}"))),
            leads: status.as_ref().is_some_and(|status| status.leader == Some(self.id)),
            committed: usize::try_from(committed).unwrap_or(usize::MAX),
            membership: status.map(|status| status.config).unwrap_or_default(),
            configs,
            log: written.cells(),
            durable: self.disk.cells(),
            writes: self.writes.len(),
        }
    }

    /// Executes an action and returns the result. For [`Action::Receive`], `message` is the message
    /// that arrives.
    pub(super) fn act(&self, action: Action, message: Option<&Message>, bug: Option<Bug>) -> Acted {
        let mut next = Box::new(self.clone());
        let done = catch_unwind(AssertUnwindSafe(|| next.perform(action, message, bug)));
        match done {
            Ok(Ok(Some(said))) => Acted::Done(next, said),
            Ok(Ok(None)) => Acted::Disabled,
            Ok(Err(broken)) => Acted::Broken(broken),
            Err(_) => Acted::Broken(format!("replica {} panicked", self.id)),
        }
    }

    fn perform(
        &mut self,
        action: Action,
        message: Option<&Message>,
        bug: Option<Bug>,
    ) -> Result<Option<Said>, String> {
        let mut said = Said::default();
        match action {
            Action::Receive(_) => {
                let Some(message) = message else { return Ok(None) };
                if self.core.is_none() {
                    self.id = message.to;
                    self.core = Some(self.boot(&self.disk)?);
                }
                let now = self.now;
                match self.core().step(now, Input::Message(message.clone())) {
                    // A core may refuse two kinds of messages: an answer from a non-member, and a
                    // message that is addressed to an earlier replica on this node.
                    Err(StepError::BadMessage { why: FROM_NON_MEMBER, .. }) => {
                        return Ok(Some(said));
                    }
                    Err(StepError::BadMessage { .. }) if message.to != self.id => {
                        return Ok(Some(said));
                    }
                    other => self.must(other)?,
                }
            }
            _ if self.core.is_none() => return Ok(None),
            Action::Tick => {
                let Some(deadline) = self.core().next_deadline() else { return Ok(None) };
                self.now = self.now.max(deadline);
                self.step(Input::Tick)?;
            }
            Action::Silence => {
                self.now = self.now.after(TIMING.election);
                return Ok(Some(said));
            }
            Action::Propose(number) => {
                let id = ProposalId { node: NodeId(1), sequence: u64::from(number) + 1 };
                let batch = vec![Proposal { id, payload: Bytes::new() }];
                let now = self.now;
                match self.core().step(now, Input::Propose { batch, only_in: None }) {
                    Err(StepError::NotLeader { .. } | StepError::Busy) => return Ok(None),
                    other => self.must(other)?,
                }
            }
            Action::Change { number, change } => {
                let id = ProposalId { node: NodeId(2), sequence: u64::from(number) + 1 };
                let (now, changes) = (self.now, self.changes(change));
                // If the core refuses the change, the action is impossible in this state.
                if self.core().step(now, Input::Reconfigure { id, changes }).is_err() {
                    return Ok(None);
                }
            }
            Action::Persist => {
                let Some(write) = self.writes.pop_front() else { return Ok(None) };
                self.disk.write(&write.ops, bug);
                if bug == Some(Bug::AcknowledgesEarly) {
                    return Ok(Some(said));
                }
                said.sent.extend(write.then);
                if let Some(mark) = write.mark {
                    self.step(Input::Persisted(mark))?;
                }
            }
            Action::Crash { kept } => {
                if usize::from(kept) > self.writes.len() {
                    return Ok(None);
                }
                for write in self.writes.drain(..).take(usize::from(kept)) {
                    self.disk.write(&write.ops, bug);
                }
                self.core = Some(self.reboot(bug)?);
                return Ok(Some(said));
            }
        }
        self.run_effects(&mut said, bug)?;
        Ok(Some(said))
    }

    fn core(&mut self) -> &mut dyn Core {
        self.core.as_deref_mut().expect("a vacant node does nothing")
    }

    fn changes(&mut self, change: Change) -> Vec<MembershipChange> {
        let last = NodeId(self.voters + 1);
        match change {
            Change::AddVoter => vec![MembershipChange::AddVoter(last)],
            Change::AddLearner => vec![MembershipChange::AddLearner(last)],
            Change::Promote(replica) => vec![MembershipChange::Promote(replica)],
            Change::Remove(replica) => vec![MembershipChange::Remove(replica)],
            Change::Alone => {
                let (me, membership) = (self.id, self.core().status().config);
                membership
                    .nodes
                    .keys()
                    .filter(|other| **other != me)
                    .map(|id| MembershipChange::Remove(*id))
                    .collect()
            }
        }
    }

    fn reboot(&self, bug: Option<Bug>) -> Result<Box<dyn Core>, String> {
        if bug == Some(Bug::StaleRecord) {
            for record in &self.disk.records {
                let disk = Disk { meta: record.clone(), ..self.disk.clone() };
                if let Ok(core) = self.boot(&disk) {
                    return Ok(core);
                }
            }
        }
        if bug == Some(Bug::ForgetsChanges) {
            let mut disk = self.disk.clone();
            for entry in disk.log.values_mut().filter(|entry| entry.kind == Kind::Config) {
                entry.kind = Kind::Noop;
            }
            return self.boot(&disk);
        }
        self.boot(&self.disk)
    }

    /// Executes the effects of the core until there are no more. Committed entries are applied
    /// immediately.
    fn run_effects(&mut self, said: &mut Said, bug: Option<Bug>) -> Result<(), String> {
        let mut effects = Vec::new();
        loop {
            self.core().drain(&mut effects);
            if effects.is_empty() {
                return Ok(());
            }
            for effect in effects.drain(..) {
                self.carry_out(effect, said, bug)?;
            }
        }
    }

    fn carry_out(
        &mut self,
        effect: Effect,
        said: &mut Said,
        bug: Option<Bug>,
    ) -> Result<(), String> {
        match effect {
            Effect::Send(message) => said.sent.push(message),
            Effect::Write { ops } => {
                self.writes.push_back(Write { mark: None, ops, then: Vec::new() })
            }
            Effect::Persist { mark, ops, then } if bug == Some(Bug::AcknowledgesEarly) => {
                self.writes.push_back(Write { mark: None, ops, then: Vec::new() });
                said.sent.extend(then);
                self.step(Input::Persisted(mark))?;
            }
            Effect::Persist { mark, ops, then } => {
                self.writes.push_back(Write { mark: Some(mark), ops, then });
            }
            Effect::Commit(entries) => {
                let durable = |entry: &Entry| {
                    self.disk
                        .log
                        .get(&entry.slot)
                        .is_some_and(|held| Cell::of(held).is(&Cell::of(entry)))
                };
                if let Some(entry) = entries.iter().find(|entry| bug.is_none() && !durable(entry)) {
                    return Err(format!(
                        "replica {} applies slot {}, which is not durable there",
                        self.id, entry.slot
                    ));
                }
                if let Some(last) = entries.last() {
                    self.step(Input::Applied(last.slot))?;
                }
            }
            Effect::Lost { id, outcome: Outcome::Dropped } => said.dropped.push(id),
            Effect::Lost { outcome: Outcome::Unknown, .. }
            | Effect::Membership { .. }
            | Effect::Role { .. } => {}
            other => return Err(format!("replica {} must not request {other:?}", self.id)),
        }
        Ok(())
    }

    fn step(&mut self, input: Input) -> Result<(), String> {
        let now = self.now;
        let stepped = self.core().step(now, input);
        self.must(stepped)
    }

    fn must(&self, stepped: Result<(), StepError>) -> Result<(), String> {
        stepped.map_err(|error| format!("replica {} refuses an input: {error}", self.id))
    }
}
