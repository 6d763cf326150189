//! Runs the program's state machine as the [`StateMachine`] of a consensus group.

use std::{
    any::Any,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, OnceLock, RwLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, Membership, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    Job, PieceSink, PieceSource, Replies as RepliesToHost, SnapshotSink, SnapshotSource,
    StateError, StateMachine, StateStore,
};
use tokio::sync::watch;

use crate::{
    Failure, Machine, StartError,
    digests::Digests,
    machine::{Decoded, decode_entry, decode_members},
    replies::Replies,
    roster::{Roster, RosterChange},
    saved::{FORMAT, Record, SaveJob, check_header, load},
};

/// Maximum number of entries that the node applies while it holds the lock on the state. After this
/// many entries, the node releases the lock, so that readers can run.
const SLICE_ENTRIES: usize = 64;
/// Estimated overhead of an entry in bytes, on top of its command. The node uses the estimate to
/// decide when to save the state.
const ENTRY_BYTES: usize = 64;
/// A save is worth its cost only if the new commands add up to at least
/// `state size / WORTHWHILE_PART` bytes.
const WORTHWHILE_PART: usize = 8;

/// The state that the node's callers share with the thread that applies commands.
pub(crate) struct Shared<M: Machine> {
    /// The lock is poisoned if `apply` has panicked. The state is then unusable.
    pub(crate) machine: RwLock<M>,
    pub(crate) replies: Replies<M::Reply>,
    pub(crate) roster: watch::Sender<Roster>,
    /// Signals that the state may have changed.
    pub(crate) changes: watch::Sender<()>,
    pub(crate) digests: Arc<Digests>,
    /// Why this node can no longer apply commands.
    pub(crate) failure: Arc<OnceLock<String>>,
}

impl<M: Machine> Shared<M> {
    /// Records why this node cannot continue, and stops the node. Only the thread that applies
    /// commands can call this method.
    fn fail(&self, why: String) -> ! {
        tracing::error!("{why}");
        let _ = self.failure.set(why.clone());
        panic!("{why}");
    }

    /// Reads a received snapshot. Stops the node if this program cannot use the snapshot.
    fn received(&self, store: &dyn StateStore, generation: u64) -> Result<(M, Record), StateError> {
        let incomplete = || StateError::Damaged("a snapshot has no state".to_owned());
        let saved = load(&*store.built(generation)?)?.ok_or_else(incomplete)?;
        match saved.restore() {
            Ok(machine) => Ok((machine, saved.record)),
            Err(why) => self.fail(format!(
                "this node keeps its own state, because it cannot use the state of another node: \
                 {why}"
            )),
        }
    }

    /// The reason why the state machine can no longer be used.
    pub(crate) fn machine_failure(&self) -> Failure {
        let why = self.failure.get().cloned();
        Failure::Machine(why.unwrap_or_else(|| "the state machine has panicked".to_owned()))
    }
}

pub(crate) struct Replicated<M: Machine> {
    shared: Arc<Shared<M>>,
    store: Arc<dyn StateStore>,
    roster: Roster,
    applied: Slot,
    /// The size of the commands that are not durably saved yet.
    pending_bytes: usize,
    /// How many of the `pending_bytes` are being saved right now. `None` if no save is running.
    saving_bytes: Option<usize>,
    /// The size of the last saved state.
    saved_bytes: Arc<AtomicUsize>,
}

impl<M: Machine> Replicated<M> {
    /// Opens the last saved state. Without a saved state, the state is `initial`, and the members
    /// are the founders.
    pub(crate) fn open(
        store: Arc<dyn StateStore>,
        initial: M,
        founders: &Roster,
    ) -> Result<(Self, Arc<Shared<M>>), StartError> {
        let view = store.view();
        let (machine, record) = match load(&*view)? {
            Some(saved) => (saved.restore_at_start()?, saved.record),
            None => (initial, Record { roster: founders.clone(), bytes: 0, version: 0 }),
        };
        let applied = view.checkpoint().map_or(Slot(0), |last| last.meta.slot);
        let shared = Arc::new(Shared {
            digests: Arc::new(Digests::new(M::STATE_VERSION, applied)),
            machine: RwLock::new(machine),
            replies: Replies::default(),
            roster: watch::Sender::new(record.roster.clone()),
            changes: watch::Sender::new(()),
            failure: Arc::default(),
        });
        let replicated = Self {
            shared: Arc::clone(&shared),
            applied,
            store,
            roster: record.roster,
            pending_bytes: 0,
            saving_bytes: None,
            saved_bytes: Arc::new(AtomicUsize::new(record.bytes as usize)),
        };
        Ok((replicated, shared))
    }

    /// The addresses of the members in the saved state, and of the members added by the log entries
    /// in `later`. The entries matter because members may have joined since the last save.
    pub(crate) fn addresses(&self, membership: &Membership, later: &[Entry]) -> Vec<String> {
        let commands = later.iter().filter(|entry| entry.kind == Kind::Command);
        let added =
            commands.filter_map(|entry| match decode_members::<RosterChange>(&entry.payload)? {
                RosterChange::Put { address, .. } => Some(address),
                _ => None,
            });
        let saved = self.roster.members(membership).into_iter().map(|(address, _)| address);
        saved.chain(added).collect()
    }

    fn apply_slice(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut RepliesToHost,
    ) {
        let shared = Arc::clone(&self.shared);
        // Stop before the lock is taken, so that `read_local` can still show a state that differs.
        if let Some(why) = shared.failure.get() {
            shared.fail(why.clone());
        }
        let Ok(mut machine) = shared.machine.write() else {
            shared.fail("the state machine has panicked before".to_owned())
        };
        for entry in entries {
            shared.digests.take_if_due(self.applied, &*machine);
            self.applied = entry.slot;
            self.pending_bytes += entry.payload.len() + ENTRY_BYTES;
            if entry.kind != Kind::Command {
                continue;
            }
            match decode_entry::<M::Command, RosterChange>(&entry.payload) {
                Ok(Decoded::Command(command)) => {
                    let applied = catch_unwind(AssertUnwindSafe(|| machine.apply(command)));
                    let reply = match applied {
                        Ok(reply) => reply,
                        Err(panic) => shared.fail(format!(
                            "the state machine panicked at the command in slot {}{}; correct the \
                             program, and start it again",
                            entry.slot,
                            message_of(&*panic)
                        )),
                    };
                    if waits(entry.id) {
                        replies.push((entry.id, shared.replies.keep(reply)));
                    }
                }
                Ok(Decoded::Members(change)) => {
                    self.roster.apply(change, entry.slot);
                    shared.roster.send_replace(self.roster.clone());
                }
                Err(why) => shared.fail(format!(
                    "this node cannot read the command in slot {} ({why}): another node runs a \
                     newer version of the program; install that version here too",
                    entry.slot
                )),
            }
        }
        shared.digests.set_applied(self.applied);
    }
}

/// The message of a panic, with a colon before it. Empty if the panic has no message.
fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.map(|text| format!(": {text}")).unwrap_or_default()
}

impl<M: Machine> StateMachine for Replicated<M> {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut RepliesToHost,
    ) {
        for slice in entries.chunks(SLICE_ENTRIES) {
            self.apply_slice(slice, waits, replies);
        }
        // This fails cheaply if no caller waits.
        let _ = self.shared.changes.send(());
    }

    /// A node that joins fetches the group's first state before it starts.
    fn begins_equal(&self) -> bool {
        true
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// A save is expensive, because it writes the whole state. So the next save is due only when
    /// the new commands add up to at least the size of the last saved state.
    fn checkpoint_bytes_min(&self) -> usize {
        self.saved_bytes.load(Ordering::Relaxed)
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        let saved_bytes = self.saved_bytes.load(Ordering::Relaxed);
        if self.saving_bytes.is_some() || self.pending_bytes < saved_bytes / WORTHWHILE_PART {
            return None;
        }
        let machine = self.shared.machine.read().ok()?.clone();
        self.saving_bytes = Some(self.pending_bytes);
        self.roster.forget_removed(&meta.config);
        let (store, saved_bytes) = (Arc::clone(&self.store), Arc::clone(&self.saved_bytes));
        Some(Box::new(SaveJob::new(store, meta, self.roster.clone(), machine, saved_bytes)))
    }

    fn checkpointed(&mut self) {
        self.pending_bytes -= self.saving_bytes.take().unwrap_or(0);
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        if self.shared.failure.get().is_some() {
            return None;
        }
        let view = self.store.view();
        let record = view.checkpoint()?.record;
        let pairs = view.scan(std::ops::Bound::Unbounded);
        let source = PieceSource::new(view, FORMAT, Ok(record), pairs)?;
        Some(Box::new(source))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        let builder = self.store.build(generation)?;
        let pieces = Box::new(PieceSink::new(builder, generation, check_header));
        let (shared, store) = (Arc::clone(&self.shared), Arc::clone(&self.store));
        Ok(Box::new(Arriving { pieces, shared, store }))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let (machine, record) = self.shared.received(&*self.store, meta.generation)?;
        self.store.switch(meta.generation)?;
        if let Ok(mut current) = self.shared.machine.write() {
            *current = machine;
            self.shared.digests.restart_at(meta.slot);
        }
        self.shared.roster.send_replace(record.roster.clone());
        self.roster = record.roster;
        self.applied = meta.slot;
        self.saved_bytes.store(record.bytes as usize, Ordering::Relaxed);
        (self.pending_bytes, self.saving_bytes) = (0, None);
        let _ = self.shared.changes.send(());
        Ok(())
    }
}

impl<M: Machine> fmt::Debug for Replicated<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated")
            .field("applied", &self.applied)
            .field("pending_bytes", &self.pending_bytes)
            .finish_non_exhaustive()
    }
}

/// Receives a snapshot, and checks that the program can use it. A check in `install` would come too
/// late: by then, the log has made the snapshot the state with which the node starts.
struct Arriving<M: Machine> {
    pieces: Box<PieceSink>,
    shared: Arc<Shared<M>>,
    store: Arc<dyn StateStore>,
}

impl<M: Machine> SnapshotSink for Arriving<M> {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        self.pieces.piece(bytes)
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let meta = self.pieces.finish()?;
        self.shared.received(&*self.store, meta.generation)?;
        Ok(meta)
    }
}

impl<M: Machine> fmt::Debug for Arriving<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pieces.fmt(f)
    }
}
