//! Keeps account of the disks while the planner moves replicas.
//!
//! A replica counts with the uncompressed size of its store. It usually needs less, but its merges
//! need room too. The space of a leaving replica counts as free only when the node reports it so.

use std::cmp::Reverse;

use conclave_consensus::node_mutant;

use super::Situation;
use crate::{Disk, Replica, room::LARGE_BYTES};

/// A move for the balance fills a disk only up to this percentage.
const BALANCED_PERCENT: u64 = 70;
/// A crowded disk gives replicas away down to this percentage. The gap to [`BALANCED_PERCENT`]
/// keeps them from coming back.
const RELIEVED_PERCENT: u64 = 75;
/// Even a necessary move leaves this percentage free.
const KEPT_PERCENT: u64 = 10;
/// On a very large disk, this much free space is enough.
const KEPT_BYTES_MAX: u64 = 32 << 30;
/// The same for the replica of a small store, which cannot fill such a disk.
const KEPT_BYTES_MAX_SMALL: u64 = 1 << 30;

/// How much a move is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// The move only improves the balance.
    May,
    /// The replica is missing, or is on a node where it should not be.
    Must,
}

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    disk: Option<Disk>,
    incoming_bytes: u64,
    outgoing_bytes: u64,
}

/// One account for each node.
#[derive(Clone, Debug)]
pub(super) struct Space(Vec<Account>);

impl Space {
    pub(super) fn new(situation: &Situation) -> Self {
        let disks = situation.nodes.iter().map(|node| situation.figures.disks.get(&node.id));
        let accounts = disks.map(|disk| Account { disk: disk.copied(), ..Account::default() });
        let mut space = Self(accounts.collect());
        for store in &situation.stores {
            let size_bytes = situation.size_bytes(store);
            // Nobody knows how much of an arriving replica is on the disk already.
            let is_arriving = |replica: &&Replica| store.arriving.contains(&replica.id);
            for replica in store.replicas.iter().filter(is_arriving) {
                situation.holder(replica).inspect(|at| space.take(*at, size_bytes, false));
            }
            for replica in store.leaving.iter().chain(&store.removed) {
                situation.holder(replica).inspect(|at| space.give_up(*at, size_bytes, true));
            }
        }
        space
    }

    /// The free space after the arrivals. An unknown disk has no limit.
    fn free_bytes(&self, node: usize) -> u64 {
        let Account { disk, incoming_bytes, .. } = self.0[node];
        disk.map_or(u64::MAX, |disk| disk.free_bytes.saturating_sub(incoming_bytes))
    }

    pub(super) fn fits(&self, node: usize, size_bytes: u64, need: Need) -> bool {
        let Some(disk) = self.0[node].disk else { return true };
        if node_mutant!(MovesIgnoreDisks) {
            return true;
        }
        let kept_bytes = match need {
            _ if size_bytes < LARGE_BYTES => disk.percent(KEPT_PERCENT).min(KEPT_BYTES_MAX_SMALL),
            Need::Must => disk.percent(KEPT_PERCENT).min(KEPT_BYTES_MAX),
            Need::May => disk.percent(100 - BALANCED_PERCENT),
        };
        self.free_bytes(node) >= size_bytes.saturating_add(kept_bytes)
    }

    /// The bytes that a crowded node should still give away.
    pub(super) fn excess_bytes(&self, node: usize) -> u64 {
        let Account { disk: Some(disk), outgoing_bytes, .. } = self.0[node] else { return 0 };
        let allowed_bytes = disk.percent(RELIEVED_PERCENT).saturating_add(outgoing_bytes);
        disk.used_bytes.saturating_sub(allowed_bytes)
    }

    /// Plans a replica on a node. `is_held` says whether the node has its data already.
    pub(super) fn take(&mut self, node: usize, size_bytes: u64, is_held: bool) {
        let account = &mut self.0[node];
        if is_held {
            account.outgoing_bytes = account.outgoing_bytes.saturating_sub(size_bytes);
        } else {
            account.incoming_bytes = account.incoming_bytes.saturating_add(size_bytes);
        }
    }

    /// The reverse of [`take`](Self::take).
    pub(super) fn give_up(&mut self, node: usize, size_bytes: u64, is_held: bool) {
        let account = &mut self.0[node];
        if is_held {
            account.outgoing_bytes = account.outgoing_bytes.saturating_add(size_bytes);
        } else {
            account.incoming_bytes = account.incoming_bytes.saturating_sub(size_bytes);
        }
    }
}

impl Situation {
    /// The nodes whose disks could take a replica of this size.
    #[must_use]
    pub fn nodes_with_room(&self, size_bytes: u64) -> Vec<u64> {
        let space = Space::new(self);
        let fitting = (0..self.nodes.len()).filter(|at| space.fits(*at, size_bytes, Need::Must));
        fitting.map(|at| self.nodes[at].id).collect()
    }

    /// The nodes that the others could not replace for lack of space, each with the size of the
    /// replicas that would find no room. A store that has a replica on every usable node of its
    /// pool does not count, because no disk could help it.
    #[must_use]
    pub fn shortages(&self) -> Vec<(u64, u64)> {
        let mut held = vec![Vec::new(); self.nodes.len()];
        for store in &self.stores {
            for at in store.replicas.iter().filter_map(|replica| self.holder(replica)) {
                held[at].push((Reverse(self.size_bytes(store)), store));
            }
        }
        let now = Space::new(self);
        let mut shortages = Vec::new();
        for (lost, mut stores) in self.nodes.iter().zip(held) {
            let mut space = now.clone();
            let mut missing_bytes = 0_u64;
            stores.sort_by_key(|(size, _)| *size);
            for (Reverse(size_bytes), store) in stores {
                let pool = self.pools.permitted(store.group, &self.nodes);
                let is_candidate = |at: &usize| {
                    let node = &self.nodes[*at];
                    node.is_usable()
                        && self.pools.of_node(node.id) == pool
                        && store.replicas.iter().all(|of| of.place() != node.place())
                };
                let candidates = || (0..self.nodes.len()).filter(is_candidate);
                let fitting = candidates().filter(|at| space.fits(*at, size_bytes, Need::Must));
                match fitting.max_by_key(|at| space.free_bytes(*at)) {
                    Some(at) => space.take(at, size_bytes, false),
                    None if candidates().next().is_none() => {}
                    None => missing_bytes = missing_bytes.saturating_add(size_bytes.max(1)),
                }
            }
            if missing_bytes > 0 {
                shortages.push((lost.id, missing_bytes));
            }
        }
        shortages
    }
}
