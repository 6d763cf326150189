//! Chooses the keys whose generations a removal must examine.
//!
//! After a removal, each key has at most one generation at or below the removal's target. So the
//! next removal concerns only keys that have changed between the two targets, and the [`history`]
//! names these keys. If the names do not fit into memory, the removal takes a nearer target first.
//!
//! A removal examines all keys in three cases:
//!
//! - The names do not fit, and their changes are a large part of the store.
//! - Not even the names of one revision fit.
//! - The removal began before a restart or on another replica, so its previous target is unknown.

use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_storage::{StateError, StateStore};

use crate::{
    changes::PageSize,
    history::{self, Name},
    layout::{self, REVISION_BYTES},
};

/// Memory for names, for each unit of the scan's budget.
const NAME_BYTES_A_COST: usize = 64;
/// A scan of all keys is faster if at least one of this many generations is compacted.
const DENSE_SHARE: u128 = 8;

/// A removal for the changes of the revisions `from..=target`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Begun {
    /// Differs from the number of the engine's state after a snapshot was installed.
    state_number: u64,
    from: i64,
    target: i64,
}

/// The generations that a scan must still examine.
pub(super) enum Wanted {
    All,
    /// For each key, the stored key of a generation at the target. The last element comes next.
    Keys(Vec<Vec<u8>>),
}

impl Wanted {
    fn of(names: Vec<Name>, target: i64) -> Self {
        let mut keys: Vec<_> =
            names.into_iter().map(|name| layout::generation_key(&name.key, target)).collect();
        keys.sort_unstable_by(|a, b| b.cmp(a));
        keys.dedup();
        Self::Keys(keys)
    }

    /// The first wanted position at or after the stored key `at`, which must never decrease.
    pub(super) fn next_from<'a>(&'a mut self, at: &'a [u8]) -> Option<&'a [u8]> {
        let Self::Keys(keys) = self else { return Some(at) };
        while keys.pop_if(|last| last.as_slice() < at).is_some() {}
        keys.last().map(|last| at.max(&last[..last.len() - REVISION_BYTES]))
    }
}

/// Plans a new removal, and raises the target in `record` towards `goal`.
pub(super) fn begin(
    store: &dyn StateStore,
    record: &mut CheckpointRecord,
    begun: &mut Option<Begun>,
    goal: i64,
    live_keys: u64,
    cost_max: usize,
) -> Result<Wanted, StateError> {
    let from = record.compact_target.max(0) + 1;
    (record.compact_target, *begun) = (goal, None);
    if goal < from {
        return Ok(Wanted::Keys(Vec::new()));
    }
    let bytes = cost_max * NAME_BYTES_A_COST;
    let size = PageSize { bytes, cut_bytes: 2 * bytes };
    let (names, target) = history::names(store, from, goal.saturating_add(1), size)?;
    // Estimates the number of changes up to a revision from the names that were read.
    let revisions = |last: i64| u128::from(last.abs_diff(from)) + 1;
    let changes = |last| names.len() as u128 * revisions(last) / revisions(target);
    let generations = u128::from(live_keys) + changes(record.top_revision);
    if target < goal && (names.is_empty() || changes(goal) * DENSE_SHARE >= generations) {
        return Ok(Wanted::All);
    }
    record.compact_target = target;
    *begun = Some(Begun { state_number: store.generation(), from, target });
    Ok(Wanted::of(names, target))
}

/// Repeats the plan of the unfinished removal in `record`.
pub(super) fn resume(
    store: &dyn StateStore,
    record: &CheckpointRecord,
    begun: Option<Begun>,
) -> Result<Wanted, StateError> {
    match begun {
        Some(Begun { state_number, from, target })
            if state_number == store.generation() && target == record.compact_target =>
        {
            let (names, _) =
                history::names(store, from, target.saturating_add(1), usize::MAX.into())?;
            Ok(Wanted::of(names, target))
        }
        _ => Ok(Wanted::All),
    }
}
