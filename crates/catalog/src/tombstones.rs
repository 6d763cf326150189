//! Remembers the certificate names and the authorities that have lost their store.
//!
//! A client whose certificate chooses its store does not name the store. Without a tombstone, its
//! requests would go to `default` after a purge, or to the next store that gets this name or key.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    AmendError, Authority, Refusal, Store, Tombstone,
    catalog::Catalog,
    clients::NAME_BYTES_MAX,
    layout::Key,
    settings::{CERTIFICATE_BYTES_MAX, KEY_BYTES_MAX},
};

/// With this many tombstones, the catalog refuses new authorities. Revocations and purges still add
/// tombstones.
pub(crate) const TOMBSTONES_MAX: usize = 100_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    pub(crate) keys: BTreeMap<Bytes, Tombstone>,
    pub(crate) names: BTreeMap<String, Tombstone>,
}

impl Tombstones {
    pub(crate) fn len(&self) -> usize {
        self.keys.len() + self.names.len()
    }

    fn contains(&self, tombstone: &Tombstone) -> bool {
        self.keys.contains_key(&tombstone.key) || self.names.contains_key(&tombstone.client_name)
    }

    /// Adds a tombstone, and returns its key in the state engine.
    pub(crate) fn insert(&mut self, tombstone: Tombstone) -> Key {
        let (key, name) = (tombstone.key.clone(), tombstone.client_name.clone());
        if key.is_empty() {
            self.names.insert(name.clone(), tombstone);
            Key::BuriedName(name)
        } else {
            self.keys.insert(key.clone(), tombstone);
            Key::BuriedAuthority(key)
        }
    }
}

pub(crate) fn is_valid(tombstone: &Tombstone) -> bool {
    tombstone.key.is_empty() != tombstone.client_name.is_empty()
        && tombstone.key.len() <= KEY_BYTES_MAX
        && tombstone.client_name.len().max(tombstone.store.len()) <= NAME_BYTES_MAX
        && tombstone.certificate.len() <= CERTIFICATE_BYTES_MAX
}

fn tombstone_of(store: &Store, is_revoked: bool) -> Tombstone {
    let mut tombstone = Tombstone::default();
    (tombstone.store, tombstone.is_revoked) = (store.name.clone(), is_revoked);
    tombstone
}

impl Catalog {
    pub(crate) fn change_tombstones(
        &mut self,
        release: &[Tombstone],
        restore: Vec<Tombstone>,
    ) -> Result<(), AmendError> {
        if !release.iter().chain(&restore).all(is_valid) {
            return Err(Refusal::Invalid.into());
        }
        if !release.iter().all(|tombstone| self.tombstones.contains(tombstone)) {
            return Err(AmendError::NoTombstone);
        }
        for tombstone in release {
            self.release_key(&tombstone.key);
            self.release_name(&tombstone.client_name);
        }
        for tombstone in restore {
            if !self.tombstones.contains(&tombstone) && !self.has_successor(&tombstone) {
                self.bury(tombstone);
            }
        }
        Ok(())
    }

    pub(crate) fn bury_authority(&mut self, authority: &Authority, of: &Store, is_revoked: bool) {
        self.owners.remove(&authority.key);
        let mut tombstone = tombstone_of(of, is_revoked);
        tombstone.key = authority.key.clone();
        tombstone.certificate = authority.certificate.clone();
        self.bury(tombstone);
    }

    /// Adds tombstones for the names that a store has lost. `old` is the store's former entry.
    /// `is_revoked` is false if the store was purged.
    pub(crate) fn bury_names(&mut self, old: &Store, is_revoked: bool) {
        if self.cluster.is_none() {
            // An old log must replay to the same state, which has no tombstones.
            return;
        }
        for name in &old.client_names {
            let mut tombstone = tombstone_of(old, is_revoked);
            tombstone.client_name.clone_from(name);
            // An operator who removes a name from all lists but one assigns it to that store.
            let is_assigned = is_revoked && self.listing(name).next().is_some();
            if !is_assigned && !self.has_successor(&tombstone) {
                self.bury(tombstone);
            }
        }
    }

    /// Removes the tombstones of the names that return to their store.
    pub(crate) fn revive_names(&mut self, store: &Store) {
        for name in &store.client_names {
            if self.tombstones.names.get(name).is_some_and(|former| former.store == store.name) {
                self.release_name(name);
            }
        }
    }

    /// Whether the clients of a tombstone have their store again.
    fn has_successor(&self, tombstone: &Tombstone) -> bool {
        self.owners.contains_key(&tombstone.key)
            || self.listing(&tombstone.client_name).any(|store| store.name == tombstone.store)
    }

    fn bury(&mut self, tombstone: Tombstone) {
        let key = self.tombstones.insert(tombstone);
        self.touch(key);
    }

    pub(crate) fn release_key(&mut self, key: &Bytes) {
        if self.tombstones.keys.remove(key).is_some() {
            self.touch(Key::BuriedAuthority(key.clone()));
        }
    }

    fn release_name(&mut self, name: &str) {
        if self.tombstones.names.remove(name).is_some() {
            self.touch(Key::BuriedName(name.to_owned()));
        }
    }
}
