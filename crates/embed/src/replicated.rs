//! The [`StateMachine`] of a node's consensus group. It applies this crate's own entries to the
//! [ledger](crate::ledger), and passes the program's commands to the program's state machine.
//!
//! The program's machine gets every slot. An entry that is not meant for it arrives as an empty
//! entry. The machine can be *ahead* of the ledger, for example after a restart of a database that
//! stores each command at once. It then gets no entries until the ledger has caught up.

use std::{
    collections::BTreeMap,
    fmt, mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, Membership, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    Job, LateReplies, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine,
};
use tokio::sync::{oneshot, watch};

use crate::{
    State,
    claim::Claim,
    commands::Codec,
    entry::{Content, decode_entry, unreadable},
    gate::Gate,
    ledger::{CallId, Ledger},
    metrics::Counts,
    once::{Answer, Calls},
    roster::{Roster, RosterChange},
    state::{Keeper, Opened, Reader, Site, advance, slot_of},
    verdict::Verdict,
};

/// What the node's callers share with the thread that applies commands.
pub(crate) struct Shared {
    pub(crate) roster: watch::Sender<Roster>,
    /// Signals that the state may have changed.
    pub(crate) changes: watch::Sender<()>,
    pub(crate) verdict: Verdict,
    pub(crate) gate: Arc<Gate>,
    pub(crate) calls: Calls,
    pub(crate) counts: Counts,
    wanted: Mutex<Vec<Wanted>>,
}

/// A back-up that waits for a snapshot of the program's state machine.
struct Wanted {
    at_least: Slot,
    caller: oneshot::Sender<Option<Box<dyn SnapshotSource>>>,
}

impl Shared {
    /// Asks for a snapshot that contains a slot. The node notices the request at its next entry.
    pub(crate) fn want_snapshot(
        &self,
        at_least: Slot,
    ) -> oneshot::Receiver<Option<Box<dyn SnapshotSource>>> {
        let (caller, snapshot) = oneshot::channel();
        self.wanted().push(Wanted { at_least, caller });
        snapshot
    }

    fn wanted(&self) -> MutexGuard<'_, Vec<Wanted>> {
        let mut wanted = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.retain(|wanted| !wanted.caller.is_closed());
        wanted
    }
}

type StoreReply = Box<dyn Fn(&Bytes) -> Option<Vec<u8>> + Send>;

pub(crate) struct Replicated {
    pub(crate) shared: Arc<Shared>,
    keeper: Box<dyn Keeper>,
    ledger: Ledger,
    /// The last applied entry.
    at: SnapshotMeta,
    /// The program's machine already has the entries up to this slot.
    skips_to: Slot,
    /// The slot of the last checkpoint that has begun.
    saving: Slot,
    store_reply: StoreReply,
    /// The calls of `propose_once` whose replies the program's machine still owes.
    owed: BTreeMap<ProposalId, CallId>,
    late: LateReplies,
    /// The last field, so that the directory stays locked until the state is closed.
    _claim: Arc<Claim>,
}

/// The parts of an [`Opened`] state that the callers use.
pub(crate) struct Access<S: State> {
    pub(crate) codec: Arc<dyn Codec<S::Command, S::Reply>>,
    pub(crate) reader: Arc<dyn Reader<S::View>>,
}

impl Replicated {
    pub(crate) fn new<S: State>(
        Opened { keeper, saved, ledger, codec, reader, .. }: Opened<S>,
        site: &Site<'_>,
        calls: Calls,
        claim: Arc<Claim>,
    ) -> (Self, Access<S>) {
        let shared = Arc::new(Shared {
            roster: watch::Sender::new(ledger.roster.clone()),
            changes: watch::Sender::new(()),
            verdict: site.verdict.clone(),
            gate: Arc::clone(&site.gate),
            calls,
            counts: Counts::default(),
            wanted: Mutex::default(),
        });
        let access = Access { codec: Arc::clone(&codec), reader };
        let at = saved.unwrap_or_default();
        let replicated = Self {
            shared,
            skips_to: slot_of(keeper.machine()),
            keeper,
            ledger,
            saving: at.slot,
            at,
            store_reply: Box::new(move |live| codec.store(live)),
            owed: BTreeMap::new(),
            late: LateReplies::default(),
            _claim: claim,
        };
        (replicated, access)
    }

    /// The addresses of the members in the saved state, and of the members added by the log entries
    /// in `later`. The entries matter because members may have joined since the last save.
    pub(crate) fn addresses(&self, membership: &Membership, later: &[Entry]) -> Vec<String> {
        let commands = later.iter().filter(|entry| entry.kind == Kind::Command);
        let added = commands.filter_map(|entry| match decode_entry(&entry.payload) {
            Ok(Content::Members(
                RosterChange::Put { address, .. } | RosterChange::PutNonVoter { address, .. },
            )) => Some(address),
            _ => None,
        });
        let saved = self.ledger.roster.members(membership).into_iter().map(|(address, _)| address);
        saved.chain(added).collect()
    }

    /// The program's machine, and the last slot that it has.
    pub(crate) fn program(&mut self) -> (&mut dyn StateMachine, Slot) {
        (self.keeper.machine_mut(), self.at.slot.max(self.skips_to))
    }

    /// Applies an entry to the ledger, and returns the entry for the program's machine. Adds each
    /// call of `propose_once` that the machine will not answer to `repeated`.
    fn sort_out(&mut self, entry: &Entry, repeated: &mut Vec<CallId>) -> Option<Entry> {
        let is_skipped = entry.slot <= self.skips_to;
        let mut passed = entry.clone();
        if entry.kind != Kind::Command {
            return (!is_skipped).then_some(passed);
        }
        let content = decode_entry(&entry.payload)
            .unwrap_or_else(|why| self.shared.verdict.fail(unreadable(entry.slot, &why)));
        let command = match content {
            Content::Command(None, command) => {
                if is_skipped {
                    // An empty reply would look like the machine's own. Without a reply, the caller
                    // gets `Unknown`.
                    self.late.postponed.push(entry.id);
                }
                Some(command)
            }
            Content::Command(Some(call), command) => {
                let is_due = self.ledger.admit(call) && !is_skipped;
                if is_due {
                    self.owed.insert(entry.id, call);
                } else {
                    repeated.push(call);
                }
                is_due.then_some(command)
            }
            Content::Members(change) => {
                self.ledger.change_roster(change, entry.slot);
                self.shared.roster.send_replace(self.ledger.roster.clone());
                None
            }
            Content::Empty => None,
        };
        if command.is_none() {
            (passed.kind, passed.id) = (Kind::Noop, ProposalId::NONE);
        }
        passed.payload = command.unwrap_or_default();
        (!is_skipped).then_some(passed)
    }

    /// Passes entries to the program's machine, and its replies to the callers.
    fn pass_on(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let machine = self.keeper.machine_mut();
        let is_awaited = |id| self.owed.contains_key(&id) || waits(id);
        let mut given = Replies::new();
        let closed = self.shared.gate.close();
        self.shared.verdict.guard(
            || format!("a command in the slots {} to {}", first.slot, last.slot),
            || machine.apply(entries, &is_awaited, &mut given),
        );
        let late = machine.take_late_replies();
        drop(closed);
        replies.extend(given.into_iter().filter_map(|reply| self.settle(reply)));
        for reply in late.replies {
            let other = self.settle(reply);
            self.late.replies.extend(other);
        }
        // A missing reply counts as an empty one.
        if !self.owed.is_empty() {
            for entry in entries.iter().filter(|entry| !late.postponed.contains(&entry.id)) {
                self.settle((entry.id, Bytes::new()));
            }
        }
        self.late.postponed.extend(late.postponed);
    }

    /// Takes a reply that belongs to a call of `propose_once`. Returns any other reply.
    fn settle(&mut self, (id, live): (ProposalId, Bytes)) -> Option<(ProposalId, Bytes)> {
        let Some(call) = self.owed.remove(&id) else { return Some((id, live)) };
        self.ledger.keep_reply(call, (self.store_reply)(&live));
        self.shared.calls.answer(call, Answer::Live(live));
        None
    }

    /// Serves the back-ups for which the checkpoint at `saved` is new enough.
    fn serve_backups(&self, saved: Slot) {
        let mut wanted = self.shared.wanted();
        for Wanted { caller, .. } in wanted.extract_if(.., |wanted| wanted.at_least <= saved) {
            let _ = caller.send(self.keeper.machine().snapshot());
        }
    }
}

impl StateMachine for Replicated {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        // Stop before the state changes, so that `read_local` can still show a state that differs.
        if let Some(why) = self.shared.verdict.reason() {
            self.shared.verdict.fail(why.to_owned());
        }
        let mut repeated = Vec::new();
        let mut passed = Vec::with_capacity(entries.len());
        for entry in entries {
            passed.extend(self.sort_out(entry, &mut repeated));
            advance(&mut self.at, entry);
        }
        self.pass_on(&passed, waits, replies);
        for call in repeated {
            if !self.owed.values().any(|owed| *owed == call)
                && let Some(stored) = self.ledger.reply_of(call)
            {
                self.shared.calls.answer(call, Answer::Stored(stored.clone()));
            }
        }
        // This fails cheaply if no caller waits.
        let _ = self.shared.changes.send(());
    }

    fn take_late_replies(&mut self) -> LateReplies {
        mem::take(&mut self.late)
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.at.slot)
    }

    fn begins_equal(&self) -> bool {
        self.keeper.machine().begins_equal()
    }

    fn pending_bytes(&self) -> usize {
        self.keeper.machine().pending_bytes()
    }

    fn checkpoint_bytes_min(&self) -> usize {
        self.keeper.machine().checkpoint_bytes_min()
    }

    fn needs_checkpoint(&self) -> bool {
        self.keeper.machine().needs_checkpoint() || !self.shared.wanted().is_empty()
    }

    fn is_checkpoint_awaited(&self) -> bool {
        self.keeper.machine().is_checkpoint_awaited() || !self.shared.wanted().is_empty()
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        if self.at.slot < self.skips_to {
            return None;
        }
        self.at = meta.clone();
        self.ledger.roster.forget_removed(&meta.config);
        let job = self.keeper.begin_checkpoint(meta, &self.ledger)?;
        self.saving = self.at.slot;
        Some(job)
    }

    fn checkpointed(&mut self) {
        self.keeper.end_checkpoint();
        self.shared.counts.saves.add();
        self.serve_backups(self.saving);
    }

    fn load(&self) -> Option<Box<dyn Job>> {
        self.keeper.machine().load()
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        if self.shared.verdict.reason().is_some() {
            return None;
        }
        self.keeper.send_snapshot(&self.at, &self.ledger)
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.keeper.receive_snapshot(generation)
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let closed = self.shared.gate.close();
        self.ledger = self.keeper.install_snapshot(meta)?;
        drop(closed);
        self.at = meta.clone();
        self.skips_to = slot_of(self.keeper.machine());
        self.owed.clear();
        self.shared.roster.send_replace(self.ledger.roster.clone());
        self.shared.counts.snapshots_installed.add();
        self.serve_backups(meta.slot);
        let _ = self.shared.changes.send(());
        Ok(())
    }
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated")
            .field("applied", &self.at.slot)
            .field("keeper", &self.keeper)
            .finish_non_exhaustive()
    }
}
