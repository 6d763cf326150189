//! Stores the outcomes of requests that have a client-chosen id. A repeated request gets the stored
//! outcome and is not applied again.
//!
//! # Rules
//!
//! Every replica follows the same rules, without a clock.
//! 1. For each client, the outcomes of the [`OUTCOMES_MAX`] highest sequence numbers are kept. Once
//!    the client has that many outcomes, each new outcome replaces the one with the lowest number.
//! 2. If a client already has the maximum number of outcomes, a request is *too old* if its
//!    sequence number is lower than the numbers of all these outcomes. Such a request is refused,
//!    because it may have been applied before.
//! 3. Outcomes are kept for at most [`CLIENTS_MAX`] clients. When a further client appears, the
//!    least recently active client is removed, with all its outcomes. The order of the requests in
//!    the log decides which client this is. Repeated or refused requests also count as activity. A
//!    removed client that returns is treated as a new client.
//!
//! # Where data is stored
//!
//! ```text
//! memory   each client's sequences and last use; the outcomes since the last checkpoint
//! engine   each client's sequences and last use; all outcomes of the last checkpoint
//! ```
//! The sequence numbers of a client take at most 512 bytes, and its other data takes about 150
//! bytes. So [`CLIENTS_MAX`] clients take at most 66 MB. Outcomes in memory are pending until a
//! checkpoint writes them. Only the apply thread uses this data, so it needs no lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use conclave_consensus::Slot;
use conclave_storage::{StateError, StateStore, StateView};

use crate::{
    layout::{self, CLIENTS, damaged},
    request_id::{ClientId, RequestId},
};

/// Maximum number of outcomes that are kept for each client.
pub const OUTCOMES_MAX: usize = 64;
/// Maximum number of clients whose outcomes are kept.
pub const CLIENTS_MAX: usize = 100_000;
/// Maximum length of an encoded answer that is kept, in bytes. The answer to a put takes about 20
/// bytes. The answer to a transaction that reads a few small keys also fits. All kept answers
/// together take at most 25 GiB in the engine. If an answer is longer than `ANSWER_BYTES_MAX`, only
/// its revision is kept.
pub const ANSWER_BYTES_MAX: usize = 4 << 10;

/// A store may be unloaded from memory only if it has at most this many clients. With more clients,
/// reloading would take too long.
const UNLOADED_CLIENTS_MAX: usize = 10_000;

/// Estimated memory overhead of each outcome that is not in a checkpoint yet. The total cost of
/// such an outcome is this overhead plus its encoded length.
pub(crate) const OUTCOME_COST_BYTES: usize = 112;
/// Estimated memory for each client whose data has changed since the last checkpoint. Includes the
/// client's record in the next checkpoint.
const CLIENT_COST_BYTES: usize = 160;

/// Whether the store has already applied a request, as far as the kept outcomes show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Past {
    /// The store has no outcome of this request. So it must apply the request now.
    Fresh,
    /// The request was applied, and its outcome is kept.
    Applied,
    /// The request is older than all kept outcomes of its client.
    TooOld,
}

#[derive(Debug)]
struct Client {
    /// The slot of the client's last request.
    used: Slot,
    /// The sequence numbers of the requests whose outcomes are kept, ascending.
    sequences: Vec<u64>,
}

/// A change of an outcome since the last checkpoint.
#[derive(Debug)]
struct Change {
    /// The encoded outcome. `None` if the outcome was dropped.
    outcome: Option<Bytes>,
    /// Whether a completed or running checkpoint may contain an earlier outcome with the same id.
    /// If so, the next checkpoint must replace or remove that outcome.
    is_below: bool,
}

/// The changes for the next checkpoint.
#[derive(Debug, Default)]
struct Changes {
    outcomes: BTreeMap<RequestId, Change>,
    clients: BTreeSet<ClientId>,
    bytes: usize,
}

/// The changes that a running checkpoint writes.
#[derive(Debug, Default)]
pub(crate) struct Frozen {
    outcomes: BTreeMap<RequestId, Change>,
    clients: Vec<(ClientId, Option<Bytes>)>,
    bytes: usize,
}

impl Frozen {
    /// The pairs that the checkpoint writes into the engine, in ascending order. A value of `None`
    /// means that the checkpoint removes the key from the engine.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let outcomes = self
            .outcomes
            .iter()
            .map(|(id, change)| (layout::outcome_key(*id), change.outcome.clone()));
        outcomes.chain(
            self.clients.iter().map(|(id, record)| (layout::client_key(*id), record.clone())),
        )
    }
}

/// The maximum number of clients, and of kept outcomes for each client.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    clients_max: usize,
    outcomes_max: usize,
}

const BOUNDS: Bounds = Bounds { clients_max: CLIENTS_MAX, outcomes_max: OUTCOMES_MAX };

#[derive(Debug)]
pub(crate) struct Outcomes {
    bounds: Bounds,
    clients: BTreeMap<ClientId, Client>,
    /// The clients, ordered by the slot of their last request. Each slot has only one request, so
    /// the last requests of two clients never have the same slot.
    by_use: BTreeMap<Slot, ClientId>,
    /// The capacity of all lists of sequence numbers.
    sequence_places: usize,
    /// Whether the clients are in memory. After [`unload`](Self::unload), only the engine has them
    /// until they are loaded again.
    is_loaded: bool,
    active: Changes,
    frozen: Option<Arc<Frozen>>,
}

impl Outcomes {
    /// Loads the clients from a checkpoint with one scan.
    ///
    /// # Errors
    /// Fails if the state engine fails, or if a record exceeds the limits or contradicts the
    /// checkpoint.
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        Self::load_within(view, BOUNDS)
    }

    fn load_within(view: &dyn StateView, bounds: Bounds) -> Result<Self, StateError> {
        let applied = view.checkpoint().map_or(Slot(0), |checkpoint| checkpoint.meta.slot);
        let (mut clients, mut by_use) = (BTreeMap::new(), BTreeMap::new());
        for pair in view.scan(Bound::Included(&[CLIENTS])) {
            let (key, record) = pair?;
            if key.first() != Some(&CLIENTS) {
                break;
            }
            let id = layout::client_of(&key)?;
            let (used, sequences) = layout::read_client(&record)?;
            if sequences.len() > bounds.outcomes_max
                || used > applied
                || by_use.insert(used, id).is_some()
            {
                return Err(damaged("a client's record contradicts the checkpoint"));
            }
            clients.insert(id, Client { used, sequences });
            if clients.len() > bounds.clients_max {
                return Err(damaged("there are too many client records"));
            }
        }
        let active = Changes::default();
        let sequence_places = clients.values().map(|client| client.sequences.capacity()).sum();
        Ok(Self { bounds, clients, by_use, sequence_places, is_loaded: true, active, frozen: None })
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// The estimated memory of the table of clients.
    pub(crate) fn size_bytes(&self) -> usize {
        self.clients.len() * CLIENT_COST_BYTES + self.sequence_places * size_of::<u64>()
    }

    pub(crate) fn may_unload(&self) -> bool {
        self.clients.len() <= UNLOADED_CLIENTS_MAX
    }

    /// Drops the clients from memory. The last checkpoint must contain them. Before the next
    /// request with an id, the caller must call [`load_again`](Self::load_again).
    pub(crate) fn unload(&mut self) {
        (self.is_loaded, self.sequence_places) = (false, 0);
        (self.clients, self.by_use) = (BTreeMap::new(), BTreeMap::new());
    }

    pub(crate) fn load_again(&mut self, store: &dyn StateStore) -> Result<(), StateError> {
        *self = Self::load_within(&*store.view(), self.bounds)?;
        Ok(())
    }

    /// Whether the store has already applied a request, as far as the kept outcomes show.
    pub(crate) fn past(&self, id: RequestId) -> Past {
        let Some(client) = self.clients.get(&id.client) else { return Past::Fresh };
        match client.sequences.binary_search(&id.sequence) {
            Ok(_) => Past::Applied,
            Err(0) if client.sequences.len() == self.bounds.outcomes_max => Past::TooOld,
            Err(_) => Past::Fresh,
        }
    }

    /// The outcome of a request that was applied. May read from the engine.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub(crate) fn outcome(
        &self,
        id: RequestId,
        store: &dyn StateStore,
    ) -> Result<Bytes, StateError> {
        let frozen = || self.frozen.as_ref().and_then(|frozen| frozen.outcomes.get(&id));
        let found = match self.active.outcomes.get(&id).or_else(frozen) {
            Some(change) => change.outcome.clone(),
            None => store.get(&layout::outcome_key(id))?,
        };
        found.ok_or_else(|| damaged("an outcome is missing although its client's record names it"))
    }

    /// Records that a client has sent a request in `slot`. Call this function also for repeated
    /// requests and for requests that are too old. If a request waited for locks, `slot` can be
    /// older than the recorded slot. In that case, the recorded slot stays.
    pub(crate) fn touch(&mut self, id: ClientId, slot: Slot) {
        if let Some(client) = self.clients.get_mut(&id) {
            self.by_use.remove(&client.used);
            client.used = client.used.max(slot);
            self.by_use.insert(client.used, id);
            self.active.mark(id);
        }
    }

    /// Keeps the outcome of a new request. If the client then has too many outcomes, drops the
    /// outcome with the lowest sequence number. If the store then has too many clients, drops the
    /// least recently active client.
    pub(crate) fn keep(&mut self, id: RequestId, slot: Slot, outcome: Bytes) {
        let outcomes_max = self.bounds.outcomes_max;
        let new = || Client { used: slot, sequences: Vec::new() };
        let sequences = &mut self.clients.entry(id.client).or_insert_with(new).sequences;
        if sequences.len() == outcomes_max {
            let sequence = sequences.remove(0);
            self.active.drop_outcome(RequestId { sequence, ..id });
        }
        let at = sequences.binary_search(&id.sequence).unwrap_or_else(|at| at);
        self.sequence_places -= sequences.capacity();
        sequences.insert(at, id.sequence);
        self.sequence_places += sequences.capacity();
        self.active.keep(id, outcome);
        self.touch(id.client, slot);
        if self.clients.len() > self.bounds.clients_max {
            self.drop_client();
        }
    }

    fn drop_client(&mut self) {
        let Some((_, id)) = self.by_use.pop_first() else { return };
        if let Some(client) = self.clients.remove(&id) {
            self.sequence_places -= client.sequences.capacity();
            for sequence in client.sequences {
                self.active.drop_outcome(RequestId { client: id, sequence });
            }
            self.active.mark(id);
        }
    }

    /// Estimated memory of the changes that are not in a completed checkpoint yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.active.bytes + self.frozen.as_ref().map_or(0, |frozen| frozen.bytes)
    }

    /// Freezes all changes for a checkpoint. Another checkpoint must not be running.
    pub(crate) fn freeze(&mut self) -> Arc<Frozen> {
        assert!(self.frozen.is_none(), "two checkpoints at once");
        let Changes { outcomes, clients, bytes } = std::mem::take(&mut self.active);
        let record = |client: &Client| layout::client_record(client.used, &client.sequences);
        let clients =
            clients.into_iter().map(|id| (id, self.clients.get(&id).map(record))).collect();
        let frozen = Arc::new(Frozen { outcomes, clients, bytes });
        self.frozen = Some(frozen.clone());
        frozen
    }

    /// Drops the frozen changes. Call this after the checkpoint that writes them is complete.
    pub(crate) fn thaw(&mut self) {
        self.frozen = None;
    }
}

impl Changes {
    fn mark(&mut self, id: ClientId) {
        if self.clients.insert(id) {
            self.bytes += CLIENT_COST_BYTES;
        }
    }

    fn keep(&mut self, id: RequestId, outcome: Bytes) {
        // A checkpoint can still contain an earlier outcome with the same id. This happens if the
        // store dropped the client after that checkpoint, and the client then returned.
        let is_below = self.forget(id).is_some_and(|dropped| dropped.is_below);
        self.bytes += OUTCOME_COST_BYTES + outcome.len();
        self.outcomes.insert(id, Change { outcome: Some(outcome), is_below });
    }

    /// Drops an outcome. If the outcome may already be in a checkpoint, the next checkpoint removes
    /// it from the engine.
    fn drop_outcome(&mut self, id: RequestId) {
        if self.forget(id).is_none_or(|kept| kept.is_below) {
            self.bytes += OUTCOME_COST_BYTES;
            self.outcomes.insert(id, Change { outcome: None, is_below: true });
        }
    }

    fn forget(&mut self, id: RequestId) -> Option<Change> {
        let change = self.outcomes.remove(&id)?;
        self.bytes -= OUTCOME_COST_BYTES + change.outcome.as_ref().map_or(0, Bytes::len);
        Some(change)
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Ballot, GroupId, SnapshotMeta};
    use conclave_storage::{Checkpoint, MemoryEngine, StateEngine};
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const SMALL: Bounds = Bounds { clients_max: 3, outcomes_max: 3 };

    /// A simple model of [`Outcomes`]: the clients with their sequence numbers and outcomes. The
    /// client with the latest request is at the end.
    #[derive(Default)]
    struct Twin(Vec<(ClientId, Vec<(u64, Bytes)>)>);

    impl Twin {
        fn request(&mut self, id: RequestId, outcome: Bytes) -> Option<Bytes> {
            let at = self.0.iter().position(|(client, _)| *client == id.client);
            let (_, mut kept) = at.map_or_else(|| (id.client, Vec::new()), |at| self.0.remove(at));
            let known = kept
                .iter()
                .find(|(sequence, _)| *sequence == id.sequence)
                .map(|(_, known)| known.clone());
            let is_too_old =
                kept.len() == 3 && kept.iter().all(|(sequence, _)| *sequence > id.sequence);
            let answer = if is_too_old {
                None
            } else {
                Some(known.clone().unwrap_or_else(|| outcome.clone()))
            };
            if known.is_none() && !is_too_old {
                kept.push((id.sequence, outcome));
                kept.sort();
                kept.drain(..kept.len().saturating_sub(3));
            }
            self.0.push((id.client, kept));
            self.0.drain(..self.0.len().saturating_sub(3));
            answer
        }

        fn pairs(&self) -> Vec<(Bytes, Bytes)> {
            let mut pairs = Vec::new();
            for (client, kept) in &self.0 {
                for (sequence, outcome) in kept {
                    let id = RequestId { client: *client, sequence: *sequence };
                    pairs.push((layout::outcome_key(id), outcome.clone()));
                }
            }
            pairs.sort();
            pairs
        }
    }

    fn request(
        outcomes: &mut Outcomes,
        store: &dyn StateStore,
        id: RequestId,
        slot: Slot,
    ) -> Option<Bytes> {
        match outcomes.past(id) {
            Past::Fresh => {
                outcomes.keep(id, slot, outcome(slot));
                Some(outcome(slot))
            }
            Past::Applied => {
                outcomes.touch(id.client, slot);
                Some(outcomes.outcome(id, store).unwrap())
            }
            Past::TooOld => {
                outcomes.touch(id.client, slot);
                None
            }
        }
    }

    fn outcome(slot: Slot) -> Bytes {
        slot.0.to_string().into()
    }

    #[derive(Clone, Debug)]
    enum Step {
        Request(u128, u64),
        Freeze,
        Write,
        Thaw,
        Crash,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            20 => (0..5_u128, 0..8_u64)
                .prop_map(|(client, sequence)| Step::Request(client, sequence)),
            2 => Just(Step::Freeze),
            1 => Just(Step::Write),
            2 => Just(Step::Thaw),
            1 => Just(Step::Crash),
        ]
    }

    fn run(steps: Vec<Step>) {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let mut outcomes = Outcomes::load_within(&*store.view(), SMALL).unwrap();
        let mut twin = Twin::default();
        let mut log: Vec<RequestId> = Vec::new();
        let mut job: Option<(Arc<Frozen>, Slot)> = None;
        let write = |job: &mut Option<(Arc<Frozen>, Slot)>| {
            let Some((frozen, slot)) = job.take() else { return };
            let meta = SnapshotMeta { slot, ballot: Ballot::term(1), ..SnapshotMeta::default() };
            store.ingest(Checkpoint { meta, record: Bytes::new() }, &mut frozen.pairs()).unwrap();
        };
        for step in steps.into_iter().chain([Step::Thaw, Step::Freeze, Step::Thaw]) {
            match step {
                Step::Request(client, sequence) => {
                    let id = RequestId { client: ClientId(client), sequence };
                    log.push(id);
                    let slot = Slot(log.len() as u64);
                    assert_eq!(
                        request(&mut outcomes, &*store, id, slot),
                        twin.request(id, outcome(slot)),
                        "{id}"
                    );
                }
                Step::Freeze if outcomes.frozen.is_none() => {
                    job = Some((outcomes.freeze(), Slot(log.len() as u64)));
                }
                Step::Freeze => {}
                Step::Write => write(&mut job),
                Step::Thaw => {
                    write(&mut job);
                    outcomes.thaw();
                }
                Step::Crash => {
                    job = None;
                    outcomes = Outcomes::load_within(&*store.view(), SMALL).unwrap();
                    let from = store.checkpoint().map_or(0, |checkpoint| checkpoint.meta.slot.0);
                    for (slot, id) in (from + 1..).zip(&log[from as usize..]) {
                        request(&mut outcomes, &*store, *id, Slot(slot));
                    }
                }
            }
        }
        // The engine contains exactly the kept outcomes.
        assert_eq!(outcomes.pending_bytes(), 0);
        let stored: Vec<_> = store.view().scan(Bound::Unbounded).map(Result::unwrap).collect();
        let (kept, clients): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(key, _)| key.first() == Some(&layout::OUTCOMES));
        assert_eq!(kept, twin.pairs());
        assert_eq!(clients.len(), twin.0.len());
        let by_use: Vec<_> = outcomes.by_use.values().copied().collect();
        assert_eq!(by_use, twin.0.iter().map(|(client, _)| *client).collect::<Vec<_>>());
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 4 * ProptestConfig::default().cases,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn outcomes_are_kept_and_dropped_like_in_a_simple_model(steps in vec(step(), 1..150)) {
            run(steps);
        }
    }

    #[test]
    fn an_outcome_dropped_before_any_checkpoint_takes_no_memory() {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let mut outcomes = Outcomes::load(&*store.view()).unwrap();
        for at in 1..100_000 {
            let id = RequestId { client: ClientId(1), sequence: at };
            request(&mut outcomes, &*store, id, Slot(at));
        }
        assert!(outcomes.pending_bytes() < 20_000, "{}", outcomes.pending_bytes());
        assert_eq!(outcomes.freeze().pairs().count(), OUTCOMES_MAX + 1);
    }

    #[test]
    fn contradictory_records_are_reported_as_damage() {
        let load = |slot: u64, pairs: &[(Bytes, Bytes)]| {
            let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
            let meta = SnapshotMeta {
                slot: Slot(slot),
                ballot: Ballot::term(1),
                ..SnapshotMeta::default()
            };
            let checkpoint = Checkpoint { meta, record: Bytes::new() };
            let mut run = pairs.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
            store.ingest(checkpoint, &mut run).unwrap();
            Outcomes::load_within(&*store.view(), SMALL).map(drop)
        };
        let pair = |client, used, sequences: &[u64]| {
            (layout::client_key(ClientId(client)), layout::client_record(Slot(used), sequences))
        };
        load(9, &[pair(1, 8, &[1, 2, 3]), pair(2, 9, &[7])]).unwrap();
        assert!(
            load(9, &[pair(1, 8, &[1]), pair(2, 8, &[7])]).is_err(),
            "two clients were last used at the same slot"
        );
        assert!(
            load(9, &[pair(1, 10, &[1])]).is_err(),
            "a client was last used after the checkpoint"
        );
        assert!(load(9, &[pair(1, 8, &[1, 2, 3, 4])]).is_err(), "a client has too many outcomes");
        let clients: Vec<_> = (1..=4).map(|at| pair(at.into(), at, &[1])).collect();
        assert!(load(9, &clients).is_err(), "there are too many clients");
        assert!(load(9, &[(Bytes::from_static(b"r"), Bytes::from_static(b"\x01\x01"))]).is_err());
    }
}
