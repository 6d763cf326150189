//! Reads one replica of a stopped member, and copies it to the member that continues alone.
//!
//! All entries in the replica's log count as chosen, as far as the log has no gap.

use std::sync::Arc;

use bytes::Bytes;
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_config::{Config, engine::Engine};
use conclave_consensus::{
    Ballot, Boot, Entry, GroupId, Kind, LogOp, Membership, ProposalId, ReplicaId, Slot,
    SnapshotMeta,
};
use conclave_kv::feature::{Feature, LEVEL_FIRST};
use conclave_membership::{group::is_sole_member, has_no_data};
use conclave_storage::{
    LogStore as _, LsmEngine, StateEngine as _, StateError, StateMachine, StateStore, is_destroyed,
};
use conclave_store::{
    boot::boot_engine,
    storage::{GroupStorage, Mark, OpenError},
};

use super::Survivor;

/// The size of the pieces in which a state is copied.
const PIECE_BYTES: usize = 1 << 20;

/// A replica of a stopped member. Its state is open as long as this value exists.
pub(super) struct StoppedReplica {
    group: GroupId,
    state: Arc<dyn StateStore>,
    checkpoint: Slot,
    /// The ballot and the slot of the last entry that the replica has stored.
    end: (Ballot, Slot),
    /// The entries after the checkpoint. One more entry follows them: it has `alone`.
    entries: Vec<Entry>,
    /// The membership in which the replica is the only member.
    alone: Membership,
    /// The operations that write this membership to the replica's own log.
    ops: Vec<LogOp>,
    /// Whether the member has found earlier that the state is damaged or wrong.
    pub(super) is_suspect: bool,
    /// Whether the replica votes, according to its own log.
    pub(super) votes: bool,
    /// Whether the replica is the only member already.
    pub(super) is_alone: bool,
}

impl StoppedReplica {
    /// Returns `None` if the member has no data of the group.
    pub(super) fn read(
        survivor: &Survivor,
        group: GroupId,
        engine: Engine,
        boot: impl Fn(&GroupStorage) -> Result<Boot, OpenError>,
    ) -> Result<Option<Self>, OpenError> {
        let log = survivor.storage.wal.state(group);
        if has_no_data(&log) || is_destroyed(&log) {
            return Ok(None);
        }
        let data = survivor.storage.group(group)?;
        let boot = boot(&data)?;
        // This finds damage that the node would find when it starts the replica.
        drop(machine(group, Arc::clone(&data.state))?);
        let (checkpoint, replica) = (boot.state.clone(), boot.replica);
        let mut entries = boot.entries.clone();
        let mut core = boot_engine(engine, boot, Config::default().consensus_settings())?;
        let membership = core.status().config;
        let ops = conclave_replica::sole_member_ops(core.as_mut(), survivor.node())?;
        let last = ops.iter().flat_map(LogOp::entries).filter(|entry| entry.kind == Kind::Config);
        let last = last.last().expect("the engine appends a membership");
        entries.retain(|entry| entry.slot < last.slot);
        let end = match entries.last() {
            Some(entry) => (entry.ballot, entry.slot),
            None => (checkpoint.ballot, checkpoint.slot),
        };
        let alone = Membership::decode(&last.payload).expect("the engine has encoded it");
        entries.push(last);
        Ok(Some(Self {
            group,
            state: data.state,
            checkpoint: checkpoint.slot,
            end,
            entries,
            alone,
            ops,
            is_suspect: survivor.storage.damage.has(group, Mark::Damaged)
                || group == DEFAULT && survivor.has_wrong_data,
            votes: membership.is_voter(replica),
            is_alone: is_sole_member(&membership, survivor.node()),
        }))
    }

    /// The slot of the last entry that the replica has stored.
    pub(super) fn end(&self) -> Slot {
        self.end.1
    }

    /// Whether this replica can have acknowledged writes that the other one lacks. The end of a log
    /// can have entries that a later leader has replaced, so the ballot comes before the length.
    pub(super) fn is_better_than(&self, other: &Self) -> bool {
        if self.is_suspect != other.is_suspect {
            return other.is_suspect;
        }
        self.end() > other.checkpoint && (other.end() <= self.checkpoint || self.end > other.end)
    }

    /// Applies all entries to a machine that is open on the checkpoint. This changes only memory.
    fn replay(&self, machine: &mut dyn StateMachine) {
        machine.apply(&self.entries, &|_| false, &mut Vec::new());
    }

    /// The data of a store after all entries.
    pub(super) fn store(&self) -> Result<(conclave_kv::Machine, conclave_kv::Reader), OpenError> {
        let (mut machine, reader) = store_machine(self.group, Arc::clone(&self.state))?;
        self.replay(&mut machine);
        Ok((machine, reader))
    }

    /// The catalog after all entries.
    pub(super) fn catalog(
        &self,
    ) -> Result<(conclave_catalog::Machine, conclave_catalog::Reader), OpenError> {
        let (mut machine, reader) = conclave_catalog::Machine::open(Arc::clone(&self.state), None)?;
        self.replay(&mut machine);
        Ok((machine, reader))
    }

    /// Adds a command that only a [copy](Self::copy_to) of this replica has. Returns its entry.
    pub(super) fn push(&mut self, payload: Bytes) -> Entry {
        let last = self.last();
        let (slot, ballot) = (last.slot.next(), last.ballot);
        let entry = Entry { slot, ballot, kind: Kind::Command, id: ProposalId::NONE, payload };
        self.entries.push(entry.clone());
        entry
    }

    fn last(&self) -> &Entry {
        self.entries.last().expect("the entries include the new membership")
    }

    /// The operations after which the replica continues alone, in its own data directory.
    pub(super) fn into_ops(self) -> Vec<LogOp> {
        if self.is_alone { Vec::new() } else { self.ops }
    }

    /// Gives `target` the state after all entries, as the group's only member with the id
    /// `replica`. The copy counts only after the returned operations are in the log of `target`.
    /// The entries are applied in `scratch`, so that the present state stays intact until then.
    pub(super) fn copy_to(
        self,
        target: &Survivor,
        replica: ReplicaId,
        scratch: &LsmEngine,
    ) -> Result<Vec<LogOp>, OpenError> {
        let group = self.group;
        scratch.remove(group)?;
        let mut staged = machine(group, scratch.store(group, 0)?)?;
        if self.state.checkpoint().is_some() {
            let copied = copy(&*machine(group, Arc::clone(&self.state))?, &*staged, 1)?;
            staged.install(&copied)?;
        }
        self.replay(&mut *staged);
        let (slot, ballot) = (self.last().slot, self.last().ballot);
        let config = self.alone.sole_member(replica, target.node());
        let config = Membership { number: self.alone.number, ..config };
        let job = staged.checkpoint(SnapshotMeta { slot, ballot, config, generation: 0 });
        job.expect("no other checkpoint runs").run()?;
        staged.checkpointed();
        // The source can be the target's own state, which must be closed now.
        drop(self.state);

        let log = target.storage.wal.state(group);
        let mut generation = log.reset.as_ref().map_or(0, |reset| reset.generation) + 1;
        if has_no_data(&log) || is_destroyed(&log) {
            target.storage.remove_state(group)?;
            generation = 1;
        }
        let receiver = machine(group, target.storage.state_for_repair(group)?)?;
        let copied = copy(&*staged, &*receiver, generation)?;
        drop(staged);
        scratch.remove(group)?;

        let promises = self.ops.into_iter().rfind(|op| matches!(op, LogOp::Meta(_)));
        let mut ops = vec![promises.expect("the engine enters a new ballot")];
        // A reset would keep the later entries if the old log has the same ballot at this slot.
        if (log.first..=log.last).contains(&slot) {
            ops.push(LogOp::TruncateFrom(slot));
        }
        ops.push(LogOp::Reset(Box::new(copied)));
        Ok(ops)
    }
}

fn store_machine(
    group: GroupId,
    state: Arc<dyn StateStore>,
) -> Result<(conclave_kv::Machine, conclave_kv::Reader), OpenError> {
    let level = if group == DEFAULT { LEVEL_FIRST } else { Feature::Stores.level() };
    Ok(conclave_kv::Machine::open_at_level(state, conclave_kv::Options::default(), level)?)
}

fn machine(group: GroupId, state: Arc<dyn StateStore>) -> Result<Box<dyn StateMachine>, OpenError> {
    Ok(match group {
        CATALOG => Box::new(conclave_catalog::Machine::open(state, None)?.0),
        _ => Box::new(store_machine(group, state)?.0),
    })
}

/// Stores the last checkpoint of one machine as a new generation of the other one.
fn copy(
    from: &dyn StateMachine,
    to: &dyn StateMachine,
    generation: u64,
) -> Result<SnapshotMeta, StateError> {
    let mut source = from.snapshot().expect("the machine has a checkpoint");
    let mut sink = to.receive(generation)?;
    while let Some(piece) = source.next(PIECE_BYTES)? {
        sink.piece(piece)?;
    }
    sink.finish()
}
