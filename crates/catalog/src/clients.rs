//! Decides which stores a client can use, based on the names in the client's certificate.
//!
//! A store can list client names in its settings. Two rules apply:
//!
//! 1. A store with such a list serves only clients that have a listed name. So does a store that
//!    has ever had an authority, even if its list is empty.
//! 2. A client can have several names. If any store lists one of these names, the client can use
//!    only the stores that list at least one of them. So a tenant's client cannot use the store
//!    `default` or the stores of other tenants.
//!
//! The list of a deleted store still applies until the store's data is removed. After that, the
//! names stay as tombstones. These rules are for certificates of the cluster's authorities. A
//! certificate of a store's authority belongs to that store, whatever its names are.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    DEFAULT_NAME, Reader, Refusal, Store, VIEWER,
    catalog::{Catalog, Named},
};

/// Maximum number of client names in a store's list.
pub const NAMES_MAX: usize = 64;
/// Maximum length of a client name in a store's list, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// The store to which the names in a certificate lead, if the client names no store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Choice {
    /// No store has listed any of the names.
    Free,
    /// The names belong to this active store alone.
    Store(Arc<Store>),
    /// Several active stores list the names.
    Several,
    /// A name belongs to a deleted store, or is a tombstone.
    Gone,
}

/// What the certificate of a client proves.
#[derive(Clone, Copy, Debug)]
pub enum Proof<'a> {
    /// The names that an authority of the cluster has signed. Empty without a certificate.
    Names(&'a [String]),
    /// The key of a store's authority. The tenant can sign any name, so names give no access.
    Authority(&'a [u8]),
}

impl Reader {
    /// Whether a client can use a store. For names, the result is true if this node does not know
    /// the store.
    #[must_use]
    pub fn lets_in(&self, proof: Proof<'_>, store: &str) -> bool {
        let is_viewer = |names: &[String]| names.iter().any(|name| name == VIEWER);
        match proof {
            // An unprotected store would let a viewer read and write its keys.
            Proof::Names(names) if store != DEFAULT_NAME && is_viewer(names) => false,
            Proof::Names(names) if self.admits(store, names) => true,
            _ => self.is_tenant_of(proof, store),
        }
    }

    /// Whether a certificate leads to this store, or to the home of this store.
    #[must_use]
    pub fn is_tenant_of(&self, proof: Proof<'_>, store: &str) -> bool {
        let Choice::Store(own) = self.choice_of(proof) else { return false };
        own.name == store || self.serves_clients_of(store, &own)
    }

    /// The store to which a certificate leads.
    #[must_use]
    pub fn choice_of(&self, proof: Proof<'_>) -> Choice {
        match proof {
            Proof::Names([]) => Choice::Free,
            Proof::Names(names) => self.choice(names),
            Proof::Authority(key) => self.owner(key).map_or(Choice::Gone, Choice::Store),
        }
    }
}

/// Maps each client name to the groups of the stores that list it in `client_names`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listed(BTreeMap<String, BTreeSet<u64>>);

impl Listed {
    pub(crate) fn add(&mut self, store: &Store) {
        for name in &store.client_names {
            self.0.entry(name.clone()).or_default().insert(store.group);
        }
    }

    pub(crate) fn remove(&mut self, store: &Store) {
        for name in &store.client_names {
            match self.0.get_mut(name) {
                Some(groups) if groups.len() > 1 => {
                    groups.remove(&store.group);
                }
                _ => drop(self.0.remove(name)),
            }
        }
    }
}

impl Catalog {
    /// The stores that list a client name, including deleted stores.
    pub(crate) fn listing(&self, name: &str) -> impl Iterator<Item = &Arc<Store>> {
        self.listed.0.get(name).into_iter().flatten().filter_map(|group| self.stores.get(group))
    }
}

/// See [`Reader::admits`](crate::Reader::admits).
pub(crate) fn admits(catalog: &Catalog, store: &str, client: &[String]) -> bool {
    let had_authority = |group| catalog.settings.get(&group).is_some_and(|of| of.had_authority);
    let is_bound = |name: &String| {
        catalog.listed.0.contains_key(name) || catalog.tombstones.names.contains_key(name)
    };
    match catalog.names.get(store) {
        Some(Named(entry)) if !entry.client_names.is_empty() || had_authority(entry.group) => {
            client.iter().any(|name| entry.client_names.contains(name))
        }
        None if store != DEFAULT_NAME => true,
        _ => !client.iter().any(is_bound),
    }
}

/// See [`Reader::choice`](crate::Reader::choice).
pub(crate) fn choice(catalog: &Catalog, client: &[String]) -> Choice {
    let stores = || client.iter().flat_map(|name| catalog.listing(name));
    let tombstones = client.iter().filter_map(|name| catalog.tombstones.names.get(name));
    let mut owners = stores().map(|store| &store.name).chain(tombstones.map(|of| &of.store));
    let mut active = stores().filter(|store| catalog.has_clients(store));
    match active.next() {
        Some(first) if active.any(|other| other.group != first.group) => Choice::Several,
        // The clients of a former store move on only to a store of the same name.
        Some(only) if owners.all(|name| *name == only.name) => Choice::Store(Arc::clone(only)),
        None if owners.next().is_none() => Choice::Free,
        _ => Choice::Gone,
    }
}

/// Validates the client names of a store, sorts them, and removes duplicates.
pub(crate) fn sort_names(mut names: Vec<String>) -> Result<Vec<String>, Refusal> {
    names.sort();
    names.dedup();
    let is_valid = |name: &String| {
        (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
    };
    let are_valid = names.len() <= NAMES_MAX && names.iter().all(is_valid);
    if are_valid { Ok(names) } else { Err(Refusal::ClientNames) }
}
