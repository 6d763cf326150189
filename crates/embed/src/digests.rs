//! Compares the states of the nodes by their digests.
//!
//! Two digests are comparable only if they belong to the same slot. The nodes find such slots
//! without an entry in the log, which a node of another version might not understand:
//!
//! - A busy node takes a digest at each multiple of its *stride*, which is a power of two. Nodes
//!   with the strides 16 and 64 both have a digest at slot 128.
//! - An idle node takes a digest at its last slot.

use std::{
    collections::BTreeMap,
    hash::Hash,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_consensus::{NodeId, Slot};
use conclave_platform::task::spawn_blocking;
use conclave_transport::Connector;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{Failure, Machine, door::ask, replicated::Shared, state::Reader};

/// Pause between two comparisons.
const PAUSE: Duration = Duration::from_secs(1);
/// A node stops after this many comparisons in a row without a majority for its state. One lost
/// answer must not stop a node that has the right state.
const DOUBTS_MAX: u32 = 3;
/// Minimum number of entries between two digests of a busy node.
const STRIDE_MIN: u64 = 16;
/// Before an idle node takes a digest, it rests for this many times the duration of a digest.
const REST_FACTOR: u64 = 20;

/// Hashes the serialized form of a value, for [`Machine::state_digest`]. The result is the same on
/// every machine. It is `None` if the value cannot be serialized.
///
/// The bound `Hash` only keeps out `HashMap` and `HashSet`, whose order differs between nodes. For
/// such a collection, pass its items in a `BTreeMap` or a `BTreeSet`. For a float, pass its bits.
#[must_use]
pub fn digest_of(value: &(impl Serialize + Hash)) -> Option<u64> {
    rmp_serde::to_vec(value).ok().map(|bytes| xxhash_rust::xxh3::xxh3_64(&bytes))
}

/// Digests of one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Samples {
    version: u32,
    by_slot: BTreeMap<u64, u64>,
}

impl Samples {
    /// Keeps one slot for each number of trailing zero bits, which makes at most 65. Round slots
    /// stay longer, so a node that lags still has one of them.
    fn add(&mut self, slot: u64, digest: u64) {
        self.by_slot.retain(|other, _| other.trailing_zeros() != slot.trailing_zeros());
        self.by_slot.insert(slot, digest);
    }

    fn newest(&self) -> Option<u64> {
        self.by_slot.keys().next_back().copied()
    }

    /// The newest slot that both nodes have, and whether their digests are equal there.
    fn compare(&self, other: &Self) -> Option<(u64, bool)> {
        let mut own = self.by_slot.iter().rev().filter(|_| self.version == other.version);
        own.find_map(|(slot, digest)| Some((*slot, other.by_slot.get(slot)? == digest)))
    }
}

/// Takes the digests of this node. A caller that passes a slot must hold the lock on the state.
#[derive(Debug)]
pub(crate) struct Digests {
    samples: Mutex<Samples>,
    applied: AtomicU64,
    /// The duration of the last digest.
    cost_micros: AtomicU64,
}

impl Digests {
    pub(crate) fn new(version: u32, applied: Slot) -> Self {
        let samples = Mutex::new(Samples { version, ..Samples::default() });
        Self { samples, applied: applied.0.into(), cost_micros: 0.into() }
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_applied(&self, slot: Slot) {
        self.applied.store(slot.0, Relaxed);
    }

    /// Forgets the digests of a state that a snapshot has replaced.
    pub(crate) fn restart_at(&self, slot: Slot) {
        self.samples().by_slot.clear();
        self.set_applied(slot);
    }

    /// Takes digests so rarely that they cost about a microsecond for each entry.
    pub(crate) fn take_if_due(&self, slot: Slot, machine: &impl Machine) {
        let stride = self.cost_micros.load(Relaxed).max(STRIDE_MIN).next_power_of_two();
        if slot.0.is_multiple_of(stride) {
            self.take(slot.0, machine);
        }
    }

    /// Takes a digest at the last slot, unless there is one.
    pub(crate) fn take_if_missing(&self, machine: &impl Machine) {
        let slot = self.applied.load(Relaxed);
        if self.samples().newest() != Some(slot) {
            self.take(slot, machine);
        }
    }

    fn take(&self, slot: u64, machine: &impl Machine) {
        let began = Instant::now();
        if let Some(digest) = machine.state_digest() {
            self.cost_micros.store(began.elapsed().as_micros() as u64, Relaxed);
            self.samples().add(slot, digest);
        }
    }
}

/// Compares this node with the voters, and stops it if its state cannot be trusted. Non-voters do
/// not count, so that a wrong program on them cannot stop a voter.
pub(crate) async fn compare<V: 'static>(
    shared: Arc<Shared>,
    digests: Arc<Digests>,
    reader: Arc<dyn Reader<V>>,
    own: NodeId,
    connector: Arc<dyn Connector>,
    failure: watch::Sender<Option<Failure>>,
) {
    let mut confirmed = None;
    let mut doubts = 0;
    loop {
        let rest = Duration::from_micros(digests.cost_micros.load(Relaxed) * REST_FACTOR);
        sleep(rest.saturating_sub(PAUSE)).await;
        let before = digests.applied.load(Relaxed);
        sleep(PAUSE).await;
        if digests.applied.load(Relaxed) == before {
            // The thread of the network must not do this work, because heartbeats would wait.
            let reader = Arc::clone(&reader);
            let _ = spawn_blocking(move || reader.take_digest()).await;
        }
        let newest = digests.samples().newest();
        if newest == confirmed {
            continue;
        }
        let roster = shared.roster.borrow().clone();
        let voters = roster.voters().count();
        let own_vote = usize::from(!roster.never_votes(own));
        let (mut equal, mut current, mut differing) = (own_vote, own_vote, Vec::new());
        for (address, node) in roster.voters().filter(|(_, node)| *node != own) {
            let answer = ask(&*connector, address).await.ok().filter(|answer| answer.node == node);
            let Some(group) = answer.and_then(|answer| answer.about.group) else { continue };
            match digests.samples().compare(&group.digests) {
                Some((slot, true)) => {
                    equal += 1;
                    current += usize::from(Some(slot) >= newest);
                }
                Some((slot, false)) => differing.push(format!("{address} at slot {slot}")),
                None => {}
            }
        }
        if current == voters {
            confirmed = newest;
        }
        let why = format!("the state of this node differs from {}", differing.join(" and "));
        doubts = if differing.is_empty() || equal * 2 > voters { 0 } else { doubts + 1 };
        if doubts == DOUBTS_MAX {
            let why = format!(
                "{why}; check that `apply` is deterministic, and that all nodes have the same \
                 program and the same first state"
            );
            shared.verdict.record(why);
            failure.send_replace(Some(shared.verdict.failure()));
            return;
        }
        if !differing.is_empty() {
            tracing::warn!("{why}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_different_strides_and_positions_have_a_common_slot() {
        let samples = |stride, last, wrong_from| {
            let mut samples = Samples::default();
            (0..last).step_by(stride).for_each(|at| samples.add(at, (at >= wrong_from).into()));
            samples
        };
        let (fast, slow) = (samples(16, 100_000, u64::MAX), samples(256, 99_000, 90_000));
        assert_eq!((fast.compare(&slow), fast.by_slot.len()), (Some((98_304, false)), 14));
        assert_eq!(fast.compare(&samples(64, 99_000, u64::MAX)), Some((98_304, true)));
        assert_eq!(fast.compare(&Samples { version: 1, ..slow }), None);
    }
}
