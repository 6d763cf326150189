//! Runs a [`Machine`], whose state is a value in memory. Each checkpoint saves a clone of the whole
//! value, together with the ledger.

use std::{
    fmt,
    ops::Bound,
    sync::{
        Arc, RwLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::{Ballot, Entry, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    Job, LsmOptions, PieceSink, PieceSource, Replies, SnapshotSink, SnapshotSource, StateError,
    StateMachine, StateStore,
};

use crate::{
    Machine, SaveError, StartError, State,
    backup::Image,
    commands::{ToReply, Typed, apply_command},
    digests::Digests,
    disk::open_store,
    first_state,
    ledger::Ledger,
    saved::{FORMAT, Record, SaveJob, check_header, load},
    state::{Adapter, Form, Keeper, Opened, Purpose, Reader, Site},
    verdict::Verdict,
};

/// Maximum number of entries that the node applies while it holds the lock on the state. After this
/// many entries, the node releases the lock, so that `read_local` can run.
const SLICE_ENTRIES: usize = 64;
/// Estimated overhead of an entry in bytes, on top of its command. The node uses the estimate to
/// decide when to save the state.
pub(crate) const ENTRY_BYTES: usize = 64;
/// A save is worth its cost only if the new commands add up to at least
/// `state size / WORTHWHILE_PART` bytes.
const WORTHWHILE_PART: usize = 8;
/// Size of the cache for the saved state. The state is always read as a whole, so a cache does not
/// help and can be small.
const CACHE_BYTES: u64 = 1 << 20;

impl<M: Machine> State for M {
    type Command = <M as Machine>::Command;
    type Reply = <M as Machine>::Reply;
    type View = M;

    #[expect(private_interfaces, reason = "the private type seals the trait")]
    fn adapter(self) -> Box<dyn Adapter<Self>> {
        Box::new(Given(self))
    }
}

/// The first state that the program has given.
struct Given<M>(M);

impl<M: Machine> Adapter<M> for Given<M> {
    fn form(&self) -> Form {
        Form::Machine
    }

    fn first_state(&self) -> Option<Result<Image, SaveError>> {
        Some(Image::of(&self.0))
    }

    fn founder_fingerprint(&self, first_state: &Image) -> Option<u64> {
        let of_bytes = M::DIFFERS_ONLY_IN_ORDER.then(|| first_state.fingerprint());
        of_bytes.into_iter().chain(self.0.state_digest()).reduce(u64::wrapping_add)
    }

    fn open(self: Box<Self>, site: &Site<'_>) -> Result<Opened<M>, StartError> {
        let options = LsmOptions { cache_bytes: CACHE_BYTES };
        let store = open_store(site.directory, site.generation, &options)?;
        let founders = Ledger::of(site.assignment.founders.clone());
        if let Purpose::Plant(members) = &site.purpose {
            let machine = Image::read(&first_state::path(site.directory))?.restore::<M>();
            let machine = machine.map_err(|why| StartError::Incompatible(why.to_string()))?;
            let config = members.clone();
            let meta =
                SnapshotMeta { slot: Slot(1), ballot: Ballot::term(1), config, generation: 0 };
            let store = Arc::clone(&store);
            Box::new(SaveJob::new(store, meta, founders.clone(), machine, Arc::default())).run()?;
        }
        let (machine, saved_bytes, ledger) = match load(&*store.view())? {
            Some(saved) => {
                (saved.restore_at_start()?, saved.record.bytes, saved.record.into_ledger())
            }
            None => {
                let machine = first_state::choose(site.directory, self.0)?;
                if site.purpose == Purpose::Resume && site.assignment.founded_from.is_none() {
                    first_state::store_if_missing(site.directory, &machine)?;
                }
                (machine, 0, founders)
            }
        };
        let saved = store.checkpoint().map(|last| last.meta);
        let (codec, to_reply) = Typed::pair(M::REPLY_FORMAT);
        let keeper = InMemory::new(store, machine, saved_bytes, to_reply, site.verdict.clone());
        let reader = Arc::clone(&keeper.value);
        let digests = Some(Arc::clone(&reader.digests));
        Ok(Opened { keeper: Box::new(keeper), saved, ledger, codec, reader, digests })
    }
}

struct Value<M> {
    /// The lock is poisoned if `apply` has panicked. The state is then unusable.
    machine: RwLock<M>,
    digests: Arc<Digests>,
}

impl<M: Machine> Reader<M> for Value<M> {
    fn visit(&self, read: &mut dyn FnMut(&M)) {
        if let Ok(machine) = self.machine.read() {
            read(&machine);
        }
    }

    fn image(&self) -> Option<Result<Image, SaveError>> {
        let clone = self.machine.read().ok().map(|machine| machine.clone());
        Some(
            clone.ok_or(SaveError::new("`apply` has panicked")).and_then(|clone| Image::of(&clone)),
        )
    }

    fn take_digest(&self) {
        self.visit(&mut |machine| self.digests.take_if_missing(machine));
    }
}

struct InMemory<M: Machine> {
    value: Arc<Value<M>>,
    store: Arc<dyn StateStore>,
    to_reply: ToReply<M::Reply>,
    verdict: Verdict,
    applied: Slot,
    /// The size of the commands that are not durably saved yet.
    pending_bytes: usize,
    /// How many of the `pending_bytes` are being saved right now. `None` if no save is running.
    saving_bytes: Option<usize>,
    /// The size of the last saved state.
    saved_bytes: Arc<AtomicUsize>,
}

impl<M: Machine> InMemory<M> {
    /// `machine` is the state at the last checkpoint of `store`.
    fn new(
        store: Arc<dyn StateStore>,
        machine: M,
        saved_bytes: u64,
        to_reply: ToReply<M::Reply>,
        verdict: Verdict,
    ) -> Self {
        let applied = store.checkpoint().map_or(Slot(0), |last| last.meta.slot);
        let digests = Arc::new(Digests::new(M::STATE_VERSION, applied));
        Self {
            value: Arc::new(Value { machine: RwLock::new(machine), digests }),
            store,
            to_reply,
            verdict,
            applied,
            pending_bytes: 0,
            saving_bytes: None,
            saved_bytes: Arc::new(AtomicUsize::new(saved_bytes as usize)),
        }
    }
}

/// Reads a received snapshot. Stops the node if this program cannot use the snapshot.
fn received<M: Machine>(
    store: &dyn StateStore,
    generation: u64,
    verdict: &Verdict,
) -> Result<(M, Record), StateError> {
    let incomplete = || StateError::Damaged("a snapshot has no state".to_owned());
    let saved = load(&*store.built(generation)?)?.ok_or_else(incomplete)?;
    match saved.restore() {
        Ok(machine) => Ok((machine, saved.record)),
        Err(why) => verdict.fail(format!(
            "this node keeps its own state, because it cannot use the state of another node: {why}"
        )),
    }
}

impl<M: Machine> Keeper for InMemory<M> {
    fn machine(&self) -> &dyn StateMachine {
        self
    }

    fn machine_mut(&mut self) -> &mut dyn StateMachine {
        self
    }

    fn begin_checkpoint(&mut self, meta: SnapshotMeta, ledger: &Ledger) -> Option<Box<dyn Job>> {
        let saved_bytes = self.saved_bytes.load(Ordering::Relaxed);
        if self.saving_bytes.is_some() || self.pending_bytes < saved_bytes / WORTHWHILE_PART {
            return None;
        }
        let machine = self.value.machine.read().ok()?.clone();
        self.saving_bytes = Some(self.pending_bytes);
        let store = Arc::clone(&self.store);
        let saved_bytes = Arc::clone(&self.saved_bytes);
        Some(Box::new(SaveJob::new(store, meta, ledger.clone(), machine, saved_bytes)))
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<Ledger, StateError> {
        let (machine, record) = received(&*self.store, meta.generation, &self.verdict)?;
        self.store.switch(meta.generation)?;
        if let Ok(mut current) = self.value.machine.write() {
            *current = machine;
            self.value.digests.restart_at(meta.slot);
        }
        self.applied = meta.slot;
        self.saved_bytes.store(record.bytes as usize, Ordering::Relaxed);
        self.pending_bytes = 0;
        self.saving_bytes = None;
        Ok(record.into_ledger())
    }
}

impl<M: Machine> StateMachine for InMemory<M> {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        let digests = &self.value.digests;
        for slice in entries.chunks(SLICE_ENTRIES) {
            let Ok(mut machine) = self.value.machine.write() else {
                self.verdict.fail("the state machine has panicked before".to_owned())
            };
            for entry in slice {
                digests.take_if_due(self.applied, &*machine);
                self.applied = entry.slot;
                self.pending_bytes += entry.payload.len() + ENTRY_BYTES;
                if entry.kind != Kind::Command {
                    continue;
                }
                let reply = apply_command(entry, &self.verdict, |command| machine.apply(command));
                if waits(entry.id) {
                    replies.push((entry.id, (self.to_reply)(reply)));
                }
            }
            digests.set_applied(self.applied);
        }
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    /// A new member fetches the first state of the group before it applies an entry.
    fn begins_equal(&self) -> bool {
        true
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
        self.begin_checkpoint(meta, &Ledger::default())
    }

    fn checkpointed(&mut self) {
        self.pending_bytes -= self.saving_bytes.take().unwrap_or(0);
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        let view = self.store.view();
        let record = view.checkpoint()?.record;
        let pairs = view.scan(Bound::Unbounded);
        Some(Box::new(PieceSource::new(view, FORMAT, Ok(record), pairs)?))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        let builder = self.store.build(generation)?;
        Ok(Box::new(Arriving {
            pieces: Box::new(PieceSink::new(builder, generation, check_header)),
            store: Arc::clone(&self.store),
            verdict: self.verdict.clone(),
            check: |store, generation, verdict| received::<M>(store, generation, verdict).map(drop),
        }))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.install_snapshot(meta).map(drop)
    }
}

impl<M: Machine> fmt::Debug for InMemory<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory")
            .field("pending_bytes", &self.pending_bytes)
            .finish_non_exhaustive()
    }
}

/// Receives a snapshot, and checks that the program can use it. A check in `install` would come too
/// late: by then, the log has made the snapshot the state with which the node starts.
#[derive(Debug)]
struct Arriving {
    pieces: Box<PieceSink>,
    store: Arc<dyn StateStore>,
    verdict: Verdict,
    check: fn(&dyn StateStore, u64, &Verdict) -> Result<(), StateError>,
}

impl SnapshotSink for Arriving {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        self.pieces.piece(bytes)
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let meta = self.pieces.finish()?;
        (self.check)(&*self.store, meta.generation, &self.verdict)?;
        Ok(meta)
    }
}

#[cfg(test)]
mod tests {
    use conclave_storage::conformance::{OpenedMachine, state_machine};
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::machine::encode;

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct List(Vec<u8>);

    impl Machine for List {
        type Command = u8;
        type Reply = usize;

        fn apply(&mut self, item: u8) -> usize {
            self.0.push(item);
            self.0.len()
        }
    }

    #[test]
    fn the_adapter_passes_the_suite_for_state_machines() {
        let commands: Vec<_> = (0..9_u8).map(|item| encode(&item).unwrap()).collect();
        state_machine(tempfile::tempdir().unwrap().path(), &commands, |directory, generation| {
            let store = open_store(directory, generation, &LsmOptions::default()).unwrap();
            let saved = store.checkpoint().map(|last| last.meta);
            let list = load(&*store.view()).unwrap().map(|saved| saved.restore().unwrap());
            let to_reply = Box::new(|reply: usize| Bytes::from(reply.to_string()));
            let machine = InMemory::<List>::new(
                store,
                list.unwrap_or_default(),
                0,
                to_reply,
                Verdict::default(),
            );
            let value = Arc::clone(&machine.value);
            let contents = Box::new(move || value.machine.read().unwrap().clone());
            OpenedMachine { machine: Box::new(machine), saved, contents }
        });
    }
}
