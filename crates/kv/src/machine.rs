//! Applies the commands of the log to the store. The apply thread owns this state machine.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, atomic::AtomicU64};
use std::time::Duration;

use conclave_consensus::{Entry, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_fair::{Account, Memory};
use conclave_storage::{
    Job, LateReplies, PartLimits, PieceSink, Replies, SnapshotSink, SnapshotSource, StateError,
    StateMachine, StateStore,
};
use parking_lot::RwLockWriteGuard;

use crate::{
    across::Report,
    alarms::AlarmFront,
    auth::AuthFront,
    awaited::KeyObserver,
    budget::{COUNTED_BYTES_MIN, counted},
    changes::Observers,
    checkpoint::{self, CheckpointJob},
    command::Decoded,
    cost,
    effect::may_be_large,
    execution::Execution,
    feature,
    head::HeadEntry,
    layout::FORMAT_WITH_ALONE,
    leases::LeaseObserver,
    outcomes::Outcomes,
    pages::Counts,
    quota::Growth,
    reader::Reader,
    registry::StoreObserver,
    removal::{self, Garbage},
    snapshot,
    state::{Misses, Shared, State, read_record},
    stores::SealFront,
    trace::Trace,
    unloading::{LoadJob, StateLock},
};

/// Number of applied entries after which the apply thread releases the lock of the state, so that
/// readers do not wait for long.
const SLICE_ENTRIES: usize = 64;
/// Maximum number of entries to remove from the head (the newest changes, in memory) in one step.
/// The apply thread removes these entries after a checkpoint, and releases the lock between the
/// steps.
const RETIRED_MAX: usize = 1024;

/// Default of [`Machine::store_once_from`]. If a store has at least this number of keys, the engine
/// keeps one copy of each new key's value instead of two.
const STORED_ONCE_FROM_KEYS: u64 = 1 << 17;

/// Options of a store.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum size of the values in memory, in bytes. Values that do not fit are read from the
    /// engine. Values that are not in a checkpoint yet count towards the limit, but always stay in
    /// memory. In addition, each key takes about 150 bytes of memory. Default 64 MiB.
    pub value_cache_bytes: usize,
    /// Receives changes of the nodes that are registered in this store. Default none.
    pub observer: Option<Arc<dyn StoreObserver>>,
    /// Is notified when leases are granted or end. Default none.
    pub lease_observer: Option<Arc<dyn LeaseObserver>>,
    /// Is notified when a key changes while a caller waits for it. Default none.
    pub key_observer: Option<Arc<dyn KeyObserver>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            value_cache_bytes: 64 << 20,
            observer: None,
            lease_observer: None,
            key_observer: None,
        }
    }
}

/// Why a store cannot be opened.
#[derive(Debug, Clone, thiserror::Error)]
pub enum OpenError {
    /// The data in the state engine cannot be read.
    #[error("cannot read the last checkpoint: {0}")]
    Engine(StateError),
}

impl From<StateError> for OpenError {
    fn from(error: StateError) -> Self {
        Self::Engine(error)
    }
}

/// A key-value store that applies the commands of a log.
#[derive(Debug)]
pub struct Machine {
    pub(crate) shared: Arc<Shared>,
    options: Options,
    outcomes: Outcomes,
    /// Replies to commands that had to wait for locks. The log entries of these commands were
    /// applied earlier.
    late: LateReplies,
    applied: Slot,
    stored_once_from_keys: u64,
    /// The size of the engine at the last checkpoint. An engine can take long to measure it.
    saved_bytes: u64,
    garbage: Arc<Garbage>,
    account: Account,
    pub(crate) trace: Option<Trace>,
}

impl Machine {
    /// Opens the store at its last checkpoint. The caller must then apply the log entries after
    /// this checkpoint. The time to open a store depends on the number of keys, not on the length
    /// of their history.
    ///
    /// # Errors
    /// Fails if the engine fails, or if the checkpoint has an unknown layout.
    pub fn open(store: Arc<dyn StateStore>, options: Options) -> Result<(Self, Reader), OpenError> {
        Self::open_at_level(store, options, feature::LEVEL_FIRST)
    }

    /// Like [`open`](Self::open), but a new store starts at the given [feature level](feature). All
    /// replicas of the group must start at the same level, whatever version of Conclave they run. A
    /// store with a checkpoint uses the checkpoint's level instead.
    ///
    /// # Errors
    /// The same errors as [`open`](Self::open).
    pub fn open_at_level(
        store: Arc<dyn StateStore>,
        options: Options,
        first_level: u32,
    ) -> Result<(Self, Reader), OpenError> {
        let view = store.view();
        let mut state = State::load(&*view, options.value_cache_bytes, 0)?;
        if view.checkpoint().is_none() {
            state.feature_level = first_level;
        }
        let outcomes = Outcomes::load(&*view)?;
        drop(view);
        let last = store.checkpoint();
        let applied = last.as_ref().map_or(Slot(0), |last| last.meta.slot);
        let record = last.map(|last| read_record(&last.record)).transpose()?;
        let garbage = Arc::new(Garbage::of(record.as_ref()));
        let auth = AuthFront::default();
        auth.show(&state.auth);
        let alarms = AlarmFront::default();
        alarms.show(&state.alarms);
        let seal = SealFront::default();
        seal.show(&state.stores);
        let account = Account::default();
        let shared = Arc::new(Shared {
            state: StateLock::new(state, Arc::clone(&store)),
            store,
            engine_reads: AtomicU64::new(0),
            outcomes_bytes: outcomes.size_bytes().into(),
            growth: Growth::default(),
            misses: Misses::default(),
            counts: Counts::default(),
            observers: Observers::default(),
            auth,
            alarms,
            seal,
            garbage: Arc::clone(&garbage),
            replies: account.count(Memory::Answers, 0).into(),
        });
        let reader = Reader { shared: shared.clone() };
        let stored_once_from_keys = STORED_ONCE_FROM_KEYS;
        let late = LateReplies::default();
        let machine = Self {
            saved_bytes: shared.store.size_bytes(),
            shared,
            options,
            outcomes,
            late,
            applied,
            stored_once_from_keys,
            garbage,
            account,
            trace: None,
        };
        machine.report_transactions();
        Ok((machine, reader))
    }

    /// Sets the minimum number of keys of a *large* store. The default is 131,072. The setting does
    /// not change any answer.
    ///
    /// - A small store keeps two copies of each value that fits into the index. This costs space,
    ///   but saves a read from the engine when the key is written again.
    /// - A large store keeps only one copy of each new key's value. So it writes only half as many
    ///   bytes for such values while it grows.
    pub fn store_once_from(&mut self, keys: u64) {
        self.stored_once_from_keys = keys;
    }

    /// Makes large replies count against `account` until they are dropped. If a reply of more
    /// than 2 MiB does not fit, the command has its full effect, and the client gets
    /// [`AnswerNotKept`](crate::KvError::AnswerNotKept). While the budget is short of memory, the
    /// store also unloads more keys than usual when it is idle.
    pub fn reserve_answers_in(&mut self, account: Account) {
        *self.shared.replies.lock() = account.count(Memory::Answers, 0);
        self.shared.misses.set_account(account.clone());
        self.account = account;
    }

    /// Lets the cache grow beyond [`Options::value_cache_bytes`] while clients read the same values
    /// again and again. Lists can fill it up to `bytes_max`, and reads of single keys up to an
    /// eighth of that. The cache does not grow while the budget of the
    /// [account](Self::reserve_answers_in) is short of memory. The default is 0.
    pub fn cache_repeated_reads(&mut self, bytes_max: usize) {
        self.shared.misses.set_bytes_max(bytes_max);
    }

    /// The last applied slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }

    /// A new handle for readers.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader { shared: self.shared.clone() }
    }

    fn notify_nodes_changed(&self) {
        if let Some(observer) = &self.options.observer {
            observer.nodes_changed();
        }
    }

    fn notify_stores_changed(&self) {
        if let Some(observer) = &self.options.observer {
            observer.stores_changed();
        }
    }

    /// Notifies the observer if the state that was just loaded has transactions in progress.
    fn report_transactions(&self) {
        let mut state = self.shared.state.peek_mut();
        let report = state.across.as_mut().map(|across| across.take_report());
        drop(state);
        if report.is_some_and(|report| report.is_newly_pending) {
            self.notify_transactions_pending();
        }
    }

    fn notify_transactions_pending(&self) {
        if let Some(observer) = &self.options.observer {
            observer.transactions_pending();
        }
    }

    /// Notifies the key observer of the changes at the position `from` and at later positions. The
    /// changes are still in the head (the recent changes in memory), because only this thread
    /// removes entries from the head.
    fn notify_keys_changed(&self, from: u64) {
        let Some(observer) = &self.options.key_observer else { return };
        let state = self.shared.state.read();
        let changed =
            (from..state.head.end()).filter_map(|at| state.head.get(at)).map(HeadEntry::key);
        let awaited: Vec<Box<[u8]>> =
            changed.filter(|key| observer.awaits(key)).map(Box::from).collect();
        drop(state);
        if !awaited.is_empty() {
            observer.changed(&awaited);
        }
    }
}

/// Records that this entry is applied. Returns false if the entry was already applied before.
fn advance(applied: &mut Slot, entry: &Entry) -> bool {
    let is_new = entry.slot > *applied;
    if is_new {
        assert_eq!(entry.slot, applied.next(), "entries must have no gaps");
        *applied = entry.slot;
    }
    is_new
}

impl StateMachine for Machine {
    /// # Panics
    /// If log entries are missing, or if the engine fails while a command reads from it. A replica
    /// that cannot determine the effect of a command must not continue.
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        self.apply_part(entries, PartLimits::NONE, waits, replies);
    }

    fn apply_part(
        &mut self,
        entries: &[Entry],
        limits: PartLimits,
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> usize {
        let (mut replied_bytes, mut first_bytes, mut is_cut) = (0, None, false);
        for slice in entries.chunks(SLICE_ENTRIES) {
            if is_cut {
                break;
            }
            // Handle entries without a command separately, so that they do not load an idle store's
            // keys into memory. Each new leader adds an entry without a command.
            if slice.iter().all(|entry| entry.kind != Kind::Command) {
                for entry in slice {
                    advance(&mut self.applied, entry);
                }
                continue;
            }
            let mut state = self.shared.state.write();
            let (nodes_version, end) = (state.registry.version, state.head.end());
            let stores_version = state.stores.version;
            let compacted = state.compacted;
            let mut execution = Execution {
                shared: &self.shared,
                outcomes: &mut self.outcomes,
                waits,
                late: &mut self.late,
                replied_bytes: &mut replied_bytes,
                slot: self.applied,
                trace: &mut self.trace,
            };
            for entry in slice {
                if entry.slot <= self.applied || entry.kind != Kind::Command {
                    advance(&mut self.applied, entry);
                    continue;
                }
                let bytes = state.head.pending_bytes() + execution.outcomes.pending_bytes();
                is_cut = bytes.saturating_sub(*first_bytes.get_or_insert(bytes)) >= limits.bytes;
                if is_cut {
                    break;
                }
                let command = Execution::decode(&mut state, entry);
                if let (Ok(Decoded { operation, .. }), Some(bytes_max)) =
                    (&command, limits.entry_bytes)
                    && may_be_large(operation)
                    && RwLockWriteGuard::unlocked(&mut state, || {
                        self.shared.is_large(operation, bytes_max)
                    })
                {
                    is_cut = true;
                    break;
                }
                advance(&mut self.applied, entry);
                if let Some(mut reply) = execution.apply(&mut state, entry, command) {
                    if reply.len() >= COUNTED_BYTES_MIN {
                        let memory = self.account.count(Memory::Answers, reply.len());
                        reply = counted(reply, memory);
                        self.shared.replies.lock().resize(0);
                    }
                    *execution.replied_bytes += reply.len();
                    replies.push((entry.id, reply));
                }
            }
            state.evict();
            let nodes_changed = state.registry.version != nodes_version;
            let stores_changed = state.stores.version != stores_version;
            let lease_changes = state.leases.take_unreported();
            let issued = state.auth.take_issued();
            let transactions = state.across.as_mut().map(|across| across.take_report());
            let advanced = state.head.end() != end;
            let has_compacted = state.compacted != compacted;
            drop(state);
            if let Some(trace) = &mut self.trace {
                trace.add_changes(&self.shared.state.peek().head, end);
            }
            self.shared.auth.notify_issued(&issued);
            if nodes_changed {
                self.notify_nodes_changed();
            }
            if stores_changed {
                self.notify_stores_changed();
            }
            if let Some(observer) =
                self.options.lease_observer.as_ref().filter(|_| !lease_changes.is_empty())
            {
                observer.leases_changed(&lease_changes);
            }
            if advanced {
                self.notify_keys_changed(end);
            }
            let Report { has_released, is_newly_pending } = transactions.unwrap_or_default();
            if advanced || has_released || has_compacted {
                self.shared.observers.notify();
            }
            if is_newly_pending {
                self.notify_transactions_pending();
            }
        }
        self.shared.replies.lock().resize(0);
        self.shared.growth.set_pending(self.shared.state.peek().head.pending_bytes());
        self.shared.outcomes_bytes.store(self.outcomes.size_bytes(), Ordering::Relaxed);
        entries.partition_point(|entry| entry.slot <= self.applied)
    }

    fn take_late_replies(&mut self) -> LateReplies {
        std::mem::take(&mut self.late)
    }

    fn begins_equal(&self) -> bool {
        true
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        let state = self.shared.state.peek();
        state.head.pending_bytes()
            + state.leases.pending_bytes()
            + state.auth.pending_bytes()
            + self.outcomes.pending_bytes()
    }

    fn cached_bytes(&self) -> usize {
        self.shared.state.peek().cached_bytes()
    }

    fn loaded_flag(&self) -> Option<Arc<AtomicBool>> {
        Some(Arc::clone(&self.shared.state.is_loaded))
    }

    fn index_bytes(&self) -> usize {
        self.shared.state.peek().index_bytes() + self.outcomes.size_bytes()
    }

    fn shrink_cache(&mut self) {
        self.shared.shrink_cache();
    }

    fn cost(&self, entry: &Entry) -> Duration {
        match entry.kind {
            Kind::Command => cost::of_command(&self.shared, &entry.payload),
            _ => Duration::ZERO,
        }
    }

    fn checkpoint_bytes_min(&self) -> usize {
        checkpoint::bytes_min(self.shared.state.peek().live_keys, self.saved_bytes)
    }

    fn needs_checkpoint(&self) -> bool {
        self.shared.state.peek().is_removing()
    }

    fn is_checkpoint_awaited(&self) -> bool {
        let state = self.shared.state.peek();
        state.removed_to < state.awaited_removal
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        assert_eq!(meta.slot, self.applied, "a checkpoint must be taken at the last applied slot");
        let mut state = self.shared.state.write();
        if state.head.is_frozen() {
            return None;
        }
        // A large role takes long to encode, and readers must not wait for that.
        let auth = RwLockWriteGuard::unlocked(&mut state, || {
            self.shared.state.peek().auth.changed_pairs()
        });
        let (record, live_keys) = (state.record(), state.live_keys);
        let stores_once = live_keys >= self.stored_once_from_keys;
        if stores_once {
            state.layout = FORMAT_WITH_ALONE;
        }
        let entries = state.head.freeze();
        let leases = state.leases.freeze();
        state.auth.freeze();
        let mut transactions =
            state.across.as_mut().map(|across| across.freeze()).unwrap_or_default();
        transactions.extend(state.stores.follower.freeze());
        drop(state);
        let outcomes = self.outcomes.freeze();
        let store = self.shared.store.clone();
        Some(Box::new(CheckpointJob {
            store,
            meta,
            record,
            entries,
            stores_once,
            live_keys,
            outcomes,
            leases,
            auth,
            transactions,
            garbage: self.garbage.clone(),
        }))
    }

    /// Removes from memory the changes that the checkpoint has written. The method does this now
    /// instead of during later commands, so that an idle store frees the memory too. It releases
    /// the lock regularly, so that readers can continue.
    fn checkpointed(&mut self) {
        self.outcomes.thaw();
        self.saved_bytes = self.shared.store.size_bytes();
        let last = self.shared.store.checkpoint().map(|last| read_record(&last.record));
        let mut state = self.shared.state.write();
        if let Some(Ok(record)) = last {
            state.removed_to = removal::removed_to(&record);
        }
        state.head.thaw();
        while state.retire(RETIRED_MAX) {
            RwLockWriteGuard::bump(&mut state);
        }
        drop(state);
        self.shared.age_cache();
    }

    fn unload(&mut self) {
        self.shared.age_cache();
        if self.pending_bytes() == 0
            && self.outcomes.may_unload()
            && self.shared.state.unload(self.account.excess_bytes() > 0)
        {
            self.outcomes.unload();
            self.shared.store.unload();
        }
    }

    fn load(&self) -> Option<Box<dyn Job>> {
        let Shared { state, .. } = &*self.shared;
        let has_data = || {
            let state = state.peek();
            state.live_keys > 0 || state.lease_count() > 0
        };
        // Loading a store without keys and leases takes no time, so such a store needs no
        // background job for loading.
        let takes_time = !state.is_loaded() && has_data();
        takes_time.then(|| Box::new(LoadJob(Arc::clone(&self.shared))) as Box<dyn Job>)
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        Self::snapshot_of(self.shared.store.view())
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        let builder = self.shared.store.build(generation)?;
        Ok(Box::new(PieceSink::new(builder, generation, snapshot::check_header)))
    }

    /// Builds the new state while readers still use the old state. Then takes the lock briefly, and
    /// replaces both the engine's data and the map of keys.
    ///
    /// A read that runs during this replacement may combine the old map with the engine's new data.
    /// The reader detects this afterwards and starts again. A checkpoint job must not be running
    /// during the call.
    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let Shared { state, store, garbage, .. } = &*self.shared;
        let incarnation = state.peek().incarnation + 1;
        let built = store.built(meta.generation)?;
        let mut loaded = State::load(&*built, self.options.value_cache_bytes, incarnation)?;
        let outcomes = Outcomes::load(&*built)?;
        // This view makes the engine keep the files of the old state until the lock is released.
        // Without the view, the engine would delete the files under the lock, and readers would
        // have to wait.
        let last = store.view();
        let (old, nodes_changed) = state.replace(|state| {
            if let Some(last) = built.checkpoint() {
                garbage.begin(&read_record(&last.record)?);
            }
            store.switch(meta.generation)?;
            loaded.registry.succeed(&state.registry);
            let nodes_changed = loaded.registry.version != state.registry.version;
            let old = std::mem::replace(state, loaded);
            self.shared.auth.show(&state.auth);
            self.shared.alarms.show(&state.alarms);
            self.shared.seal.show(&state.stores);
            Ok((old, nodes_changed))
        })?;
        self.applied = meta.slot;
        self.outcomes = outcomes;
        self.saved_bytes = store.size_bytes();
        drop((old, last, built));
        if nodes_changed {
            self.notify_nodes_changed();
        }
        self.notify_stores_changed();
        self.report_transactions();
        if let Some(observer) = &self.options.key_observer {
            observer.replaced();
        }
        self.shared.observers.notify();
        Ok(())
    }
}
