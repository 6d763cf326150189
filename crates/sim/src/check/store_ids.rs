//! Checks the ids in the catalog: no two stores get the same group id, and no two data directories
//! get the same replica id in a group.

use std::collections::{BTreeMap, BTreeSet};

use conclave_catalog::{Place, Store};

use super::Violation;

const NAME: &str = "store ids";

/// Records all ids that the catalog has ever assigned.
#[derive(Debug, Default)]
pub struct StoreIds {
    groups: BTreeSet<u64>,
    places: BTreeMap<(u64, u64), Place>,
}

impl StoreIds {
    /// Checks the catalog entry of a new store.
    ///
    /// # Errors
    /// If an earlier store had the same group id.
    pub fn created(&mut self, store: &Store) -> Result<(), Violation> {
        if self.groups.insert(store.group) {
            return Ok(());
        }
        let what = format!("the new store {} gets the group {} again", store.name, store.group);
        Err(Violation::new(NAME, what))
    }

    /// Checks the changed catalog entry of a store.
    ///
    /// # Errors
    /// If a replica id was assigned to another data directory before.
    pub fn listed(&mut self, store: &Store) -> Result<(), Violation> {
        for replica in store.replicas.iter().chain(&store.leaving).chain(&store.removed) {
            let place = replica.place();
            let first = *self.places.entry((store.group, replica.id)).or_insert(place);
            if first != place {
                let what = format!(
                    "replica {:x} of group {} belongs to {first:?} and to {place:?}",
                    replica.id, store.group
                );
                return Err(Violation::new(NAME, what));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conclave_catalog::Replica;

    use super::*;

    fn store(group: u64, replica: u64, incarnation: u64) -> Store {
        let replica = Replica { id: replica, node: 1, incarnation };
        Store { group, replicas: vec![replica], ..Store::default() }
    }

    #[test]
    fn fires_on_a_group_with_two_stores() {
        let mut check = StoreIds::default();
        assert!(check.created(&store(16, 1, 1)).is_ok() && check.created(&store(17, 1, 1)).is_ok());
        assert!(check.created(&store(16, 1, 1)).is_err());
    }

    #[test]
    fn fires_on_a_replica_id_in_two_directories() {
        let mut check = StoreIds::default();
        for (group, replica, directory) in [(16, 1, 5), (16, 1, 5), (16, 2, 6), (17, 1, 6)] {
            assert!(check.listed(&store(group, replica, directory)).is_ok());
        }
        assert!(check.listed(&store(16, 1, 6)).is_err());
    }
}
