//! Decides which stores a client can use, based on the names in the client's certificate.
//!
//! A store can list client names in its settings. Two rules apply:
//!
//! 1. A store with such a list serves only clients that have a listed name.
//! 2. A client can have several names. If any store lists one of these names, the client can use
//!    only the stores that list at least one of them. So a tenant's client cannot use the store
//!    `default` or the stores of other tenants.
//!
//! The list of a deleted store still applies until the store's data is removed.

use std::collections::BTreeMap;

use crate::{
    DEFAULT_NAME, Refusal, Store,
    catalog::{Catalog, Named},
};

/// Maximum number of client names in a store's list.
pub(crate) const NAMES_MAX: usize = 64;
/// Maximum length of a client name in a store's list, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// Maps each client name to the number of stores that list it in `client_names`.
#[derive(Debug, Default)]
pub(crate) struct Listed(BTreeMap<String, u32>);

impl Listed {
    pub(crate) fn add(&mut self, store: &Store) {
        for name in &store.client_names {
            *self.0.entry(name.clone()).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, store: &Store) {
        for name in &store.client_names {
            match self.0.get_mut(name) {
                Some(stores) if *stores > 1 => *stores -= 1,
                _ => drop(self.0.remove(name)),
            }
        }
    }
}

/// See [`Reader::admits`](crate::Reader::admits).
pub(crate) fn admits(catalog: &Catalog, store: &str, client: &[String]) -> bool {
    match catalog.names.get(store) {
        Some(Named(entry)) if !entry.client_names.is_empty() => {
            client.iter().any(|name| entry.client_names.contains(name))
        }
        None if store != DEFAULT_NAME => true,
        _ => !client.iter().any(|name| catalog.listed.0.contains_key(name)),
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
