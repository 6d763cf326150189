//! Decides which stores must stop growing, so that a crowded disk lasts for the others.
//!
//! When the disk becomes crowded, the node notes the size of each store. From then on, a store must
//! leave twice as much space free as it has grown, because merges need room too. So a single
//! growing store gets at most a third of the remaining space, and a steady store continues however
//! large it is.

use std::{cmp::Reverse, collections::BTreeMap};

use conclave_catalog::Disk;
use conclave_storage::DiskSpace;

/// The stores count as the cause if their growth is at least this part of the space that is used
/// above the mark, as a divisor. The rest can be the log and merges.
const CAUSED_SHARE: u64 = 4;
/// A store that has grown by less than this part of the disk's reserve is never stopped.
const HARMLESS_SHARE: u64 = 8;

/// The stores that a node wants to stop.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Those with the largest growth come first.
    pub(super) stores: Vec<u64>,
    /// False if another program has filled the disk. The other replicas then continue without this
    /// node if they are a quorum, as they do for any sick node.
    pub(super) is_caused: bool,
}

/// The size of each store at the moment when the disk became crowded. A replica that arrives later
/// begins with the size that it arrives with.
#[derive(Debug, Default)]
pub(super) struct Growth {
    sizes: BTreeMap<u64, u64>,
}

impl Growth {
    pub(super) fn judge(&mut self, disk: Disk, sizes: &BTreeMap<u64, u64>) -> Verdict {
        self.sizes.retain(|store, _| sizes.contains_key(store));
        let mut grown = Vec::new();
        for (&store, &size_bytes) in sizes {
            let first_bytes = *self.sizes.entry(store).or_insert(size_bytes);
            grown.push((Reverse(size_bytes.saturating_sub(first_bytes)), store));
        }
        let all_bytes: u64 = grown.iter().map(|(Reverse(bytes), _)| bytes).sum();
        let above_bytes = disk.used_bytes.saturating_sub(disk.percent(Disk::CROWDED_PERCENT));
        // A single store has no neighbour to protect.
        if sizes.len() < 2 {
            return Verdict::default();
        }
        let space = DiskSpace { free_bytes: disk.free_bytes, size_bytes: disk.size_bytes() };
        let allowed_bytes = disk.free_bytes.saturating_sub(space.reserve_bytes()) / 2;
        let allowed_bytes = allowed_bytes.max(space.reserve_bytes() / HARMLESS_SHARE);
        grown.retain(|(Reverse(bytes), _)| *bytes > allowed_bytes);
        grown.sort_unstable();
        let stores = grown.into_iter().map(|(_, store)| store).collect();
        Verdict { stores, is_caused: all_bytes >= above_bytes / CAUSED_SHARE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const NONE: [u64; 0] = [];

    fn disk(used_gib: u64) -> Disk {
        Disk { used_bytes: used_gib * GIB, free_bytes: (100 - used_gib) * GIB }
    }

    /// The disk has become crowded with stores of 50, 10 and 0 GiB.
    fn judge(used_gib: u64, sizes_gib: &[u64]) -> Verdict {
        let sizes = |all: &[u64]| (1..).zip(all.iter().map(|size| size * GIB)).collect();
        let mut growth = Growth::default();
        assert_eq!(growth.judge(disk(80), &sizes(&[50, 10, 0])).stores, NONE);
        growth.judge(disk(used_gib), &sizes(sizes_gib))
    }

    fn stopped(used_gib: u64, sizes_gib: &[u64]) -> Vec<u64> {
        judge(used_gib, sizes_gib).stores
    }

    #[test]
    fn the_growing_store_stops_and_the_large_steady_one_continues() {
        assert_eq!(stopped(86, &[50, 10, 6]), NONE);
        assert_eq!(stopped(87, &[50, 10, 7]), [3]);
        assert_eq!(stopped(92, &[50, 15, 7]), [3, 2]);
        assert_eq!(stopped(82, &[50, 10, 2]), NONE, "it has deleted its data");
    }

    #[test]
    fn the_files_of_another_program_are_not_the_fault_of_a_store() {
        assert_eq!(judge(99, &[51, 10, 0]), Verdict { stores: vec![1], is_caused: false });
        assert!(judge(90, &[50, 10, 6]).is_caused);
    }

    #[test]
    fn no_store_stops_for_a_new_replica_or_for_itself() {
        assert_eq!(stopped(90, &[50, 10, 0, 10]), NONE);
        assert_eq!(stopped(95, &[65]), NONE);
    }
}
