//! Holds the facts that the catalog's leader knows, and decides which change of the catalog this
//! leader proposes next. In each *round*, the leader compares the whole catalog with the cluster.
//! This module mirrors the modules `moving` and `deletions` of `node::stores`.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use conclave_catalog::{Command, Contact, Reader, State, Store, due, next_lost, plan};

use crate::clock::{SECOND, SimTime};

/// Time between the deletion of a store and the removal of its data.
pub(super) const RETENTION: SimTime = 2 * SECOND;
/// If a node does not answer for this long, its replicas are rebuilt on other nodes.
const REPAIR_AFTER: Duration = Duration::from_secs(6);
/// Maximum number of replicas that a node receives at the same time.
const RECEIVING_MAX: usize = 8;

/// The facts that the catalog's leader has learned since its election.
#[derive(Debug)]
pub(super) struct Keeper {
    /// The time at which this leader first found each node in the catalog.
    found: BTreeMap<u64, SimTime>,
    /// The time at which each node last told this leader that it is alive.
    answers: BTreeMap<u64, SimTime>,
    /// For each deleted store, the time at which this node learned of the deletion. The key is the
    /// store's group id and the planned time for removing its data.
    deletions: BTreeMap<(u64, u64), SimTime>,
    /// The stores that the leader must still check in the current *round*. A round is one
    /// comparison of the whole catalog with the cluster.
    entries: VecDeque<Arc<Store>>,
    /// The replica moves that the leader must still start in the current *round*. `None` until they
    /// are planned. A round is one comparison of the catalog with the cluster.
    moves: Option<VecDeque<Command>>,
}

impl Keeper {
    pub(super) fn new() -> Self {
        Self {
            found: BTreeMap::new(),
            answers: BTreeMap::new(),
            deletions: BTreeMap::new(),
            entries: VecDeque::new(),
            moves: Some(VecDeque::new()),
        }
    }

    pub(super) fn answered(&mut self, node: u64, now: SimTime) {
        self.answers.insert(node, now);
    }

    pub(super) fn begin_round(&mut self, catalog: &Reader, now: SimTime) {
        self.entries = catalog.stores().into();
        let deleted = self.entries.iter().filter(|store| store.state() == State::Deleted);
        let keys = deleted.map(|store| (store.group, store.purge_at));
        let known_since = |key| (key, self.deletions.get(&key).copied().unwrap_or(now));
        self.deletions = keys.map(known_since).collect();
        self.moves = None;
        let nodes = catalog.nodes();
        self.found.retain(|found, _| nodes.iter().any(|node| node.id == *found));
        for node in nodes {
            self.found.entry(node.id).or_insert(now);
        }
    }

    /// Returns the next change of the catalog in the current *round*. A round is one comparison of
    /// the catalog with the cluster. A node counts as silent if it has not answered for longer than
    /// `patience`.
    pub(super) fn next_duty(
        &mut self,
        catalog: &Reader,
        now: SimTime,
        patience: Duration,
    ) -> Option<Command> {
        while let Some(store) = self.entries.pop_front() {
            let (group, version) = (store.group, store.version);
            let known_since = self.deletions.get(&(group, store.purge_at));
            let is_over = |since: &SimTime| now - since >= RETENTION;
            if now / SECOND >= store.purge_at && known_since.is_some_and(is_over) {
                return Some(Command::Purge { group, version });
            }
        }
        if self.moves.is_none() {
            let nodes = catalog.nodes();
            let contact = |node: u64| {
                let last = self.answers.get(&node).copied();
                let since = last.or_else(|| self.found.get(&node).copied()).unwrap_or(now);
                let silent_for = Duration::from_nanos(now - since);
                Contact { answers: last.is_some() && silent_for < patience, silent_for }
            };
            if let Some(node) = next_lost(&nodes, contact, Some(REPAIR_AFTER)) {
                return Some(Command::SetNode(node));
            }
            let planned = plan(&catalog.stores(), &nodes).unwrap_or_default();
            let answering = self.answers.keys().filter(|node| contact(**node).answers);
            let room = answering.map(|node| (*node, RECEIVING_MAX)).collect();
            let due = due(&planned, &nodes, room, catalog.moves_are_stopped());
            self.moves = Some(due.into_iter().map(|change| change.command()).collect());
        }
        self.moves.as_mut()?.pop_front()
    }
}
