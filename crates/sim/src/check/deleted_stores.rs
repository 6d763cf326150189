//! Checks that a deleted store accepts no writes. Once a client knows that the deletion succeeded,
//! every new write must fail, even on a node that has not yet learned of the deletion.

use std::collections::BTreeMap;

use conclave_consensus::GroupId;

use super::Violation;
use crate::clock::SimTime;

/// Records which stores are deleted.
#[derive(Debug, Default)]
pub struct DeletedStores {
    /// For each deleted store, the time at which a client first learned of the deletion.
    since: BTreeMap<GroupId, SimTime>,
    /// For each store, the latest version of its catalog entry that does not mark the store as
    /// deleted.
    active: BTreeMap<GroupId, u64>,
}

impl DeletedStores {
    /// Records that a client has learned of a deletion. `version` is the version of the store's
    /// catalog entry after the deletion. Has no effect if the store has been restored since the
    /// deletion.
    pub fn deleted(&mut self, group: GroupId, version: u64, at: SimTime) {
        if self.active.get(&group).is_none_or(|active| *active < version) {
            self.since.entry(group).or_insert(at);
        }
    }

    /// Records that a store is not deleted. `version` is the version of its catalog entry.
    pub fn active(&mut self, group: GroupId, version: u64) {
        self.since.remove(&group);
        self.active.insert(group, version);
    }

    /// Checks a successful write that a client requested at the time `called`.
    ///
    /// # Errors
    /// If the store was already deleted when the client requested the write.
    pub fn written(&self, group: GroupId, called: SimTime) -> Result<(), Violation> {
        match self.since.get(&group) {
            Some(since) if *since < called => Err(Violation::new(
                "deleted stores",
                format!("group {group} is deleted since {since}, and takes a write of {called}"),
            )),
            _ => Ok(()),
        }
    }
}

/// Checks that an older seal never replaces a newer one. A *seal* tells a store whether it is
/// deleted. If an older seal arrived late and replaced a newer one, a deleted store could accept
/// writes, or a restored store could refuse them. Each seal carries a version of the store's
/// catalog entry. `last` is the version in the previous seal, and `new` is the version in the new
/// seal.
///
/// # Errors
/// If the new seal is older.
pub fn check_seal(group: GroupId, last: u64, new: u64) -> Result<(), Violation> {
    if last <= new {
        return Ok(());
    }
    let what = format!("group {group} replaces the seal {last} with the older seal {new}");
    Err(Violation::new("deleted stores", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_a_write_after_the_deletion() {
        let mut check = DeletedStores::default();
        check.deleted(GroupId(16), 1, 5);
        assert!(check.written(GroupId(16), 4).is_ok(), "the write began before the deletion");
        assert!(check.written(GroupId(16), 6).is_err() && check.written(GroupId(17), 6).is_ok());
        check.active(GroupId(16), 2);
        check.deleted(GroupId(16), 1, 6);
        assert!(check.written(GroupId(16), 7).is_ok(), "the store is restored");
    }

    #[test]
    fn fires_on_a_seal_that_replaces_a_newer_one() {
        assert!(check_seal(GroupId(16), 0, 3).is_ok() && check_seal(GroupId(16), 3, 3).is_ok());
        assert!(check_seal(GroupId(16), 3, 2).is_err());
    }
}
