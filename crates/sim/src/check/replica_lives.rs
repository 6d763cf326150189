//! Checks that no replica of a store loses data that it has acknowledged to other replicas:
//!
//! * A replica runs in only one data directory.
//! * A replica never restarts without its data.
//! * A replica is destroyed only after its group has removed it.
//!
//! These rules also ensure that no store is created twice.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{GroupId, Membership, ReplicaId};

use super::Violation;

const NAME: &str = "replica lives";

#[derive(Debug)]
struct Life {
    directory: u64,
    /// Whether other replicas can rely on data in this replica's log.
    has_promised: bool,
    is_destroyed: bool,
}

/// Records for each replica where it has run, whether other replicas can rely on its data, and
/// whether it was destroyed.
#[derive(Debug, Default)]
pub struct ReplicaLives {
    replicas: BTreeMap<(GroupId, ReplicaId), Life>,
    /// The replicas that were removed from their groups.
    removed: BTreeSet<(GroupId, ReplicaId)>,
}

impl ReplicaLives {
    /// Checks a replica that starts in a data directory. `is_empty` says whether the directory has
    /// no data of the replica.
    ///
    /// # Errors
    /// If the replica has run in another directory, if its data is lost, or if it begins with the
    /// data of another replica.
    pub fn started(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        directory: u64,
        is_empty: bool,
    ) -> Result<(), Violation> {
        let is_new = !self.replicas.contains_key(&(group, replica));
        let life = self.replicas.entry((group, replica)).or_insert(Life {
            directory,
            has_promised: false,
            is_destroyed: false,
        });
        let why = if life.directory != directory {
            format!("runs in the directories {} and {directory}", life.directory)
        } else if life.has_promised && is_empty {
            "starts again without its promises".to_owned()
        } else if is_new && !is_empty {
            "begins with the data of another replica".to_owned()
        } else {
            return Ok(());
        };
        Err(Violation::new(NAME, format!("replica {:x} of group {group} {why}", replica.0)))
    }

    /// Records that a replica has made data durable. From now on, other replicas can rely on this
    /// data.
    pub fn promised(&mut self, group: GroupId, replica: ReplicaId) {
        if let Some(life) = self.replicas.get_mut(&(group, replica)) {
            life.has_promised = true;
        }
    }

    /// Records a committed membership of a group.
    pub fn committed(&mut self, group: GroupId, membership: &Membership) {
        let ids = (ReplicaId::ASSIGNED_MIN.0..membership.next_replica.0).map(ReplicaId);
        let removed = ids.filter(|replica| membership.has_removed(*replica));
        self.removed.extend(removed.map(|replica| (group, replica)));
    }

    /// Checks that a node is allowed to destroy the group's data in its directory. If `is_purged`
    /// is true, the store is gone from the catalog, and any of its replicas may be destroyed.
    ///
    /// # Errors
    /// If the group might still need the data.
    pub fn destroyed(
        &mut self,
        group: GroupId,
        directory: u64,
        is_purged: bool,
    ) -> Result<(), Violation> {
        let all = (group, ReplicaId(0))..=(group, ReplicaId(u64::MAX));
        for ((_, replica), life) in self.replicas.range_mut(all) {
            if life.directory != directory || std::mem::replace(&mut life.is_destroyed, true) {
                continue;
            }
            let is_removed = self.removed.contains(&(group, *replica));
            if life.has_promised && !is_removed && !is_purged {
                let what = format!(
                    "replica {:x} of group {group} is destroyed, but its group has not removed it",
                    replica.0
                );
                return Err(Violation::new(NAME, what));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::NodeId;

    use super::*;

    const GROUP: GroupId = GroupId(16);

    fn id(nth: u64) -> ReplicaId {
        ReplicaId(ReplicaId::ASSIGNED_MIN.0 + nth)
    }

    #[test]
    fn fires_on_a_replica_that_starts_twice() {
        let mut check = ReplicaLives::default();
        for _ in 0..2 {
            assert!(check.started(GROUP, id(1), 7, true).is_ok(), "it has promised nothing");
        }
        check.promised(GROUP, id(1));
        assert!(check.started(GROUP, id(1), 7, false).is_ok());
        assert!(check.started(GROUP, id(1), 7, true).is_err());
        assert!(check.started(GROUP, id(1), 8, false).is_err());
        assert!(check.started(GROUP, id(2), 7, false).is_err(), "it has the data of 1");
    }

    #[test]
    fn fires_on_a_replica_that_is_destroyed_too_early() {
        let destroyed = |membership: Option<Membership>, is_purged| {
            let mut check = ReplicaLives::default();
            check.started(GROUP, id(1), 7, true).unwrap();
            check.promised(GROUP, id(1));
            membership.iter().for_each(|membership| check.committed(GROUP, membership));
            check.destroyed(GROUP, 7, is_purged)
        };
        let of = |nth| Some(Membership::of_voters([(id(nth), NodeId(nth))]));
        assert!(destroyed(None, false).is_err() && destroyed(of(1), false).is_err());
        assert!(destroyed(None, true).is_ok() && destroyed(of(2), false).is_ok());
    }
}
