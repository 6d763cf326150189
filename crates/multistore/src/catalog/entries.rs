//! Finds the entry of a store in the catalog, by the name or the id that a request has.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_backend::StoreError;
use conclave_catalog::{DEFAULT_NAME, State, Store};
use tokio::time::timeout;

use crate::catalog::Catalog;

/// What an operator wants to do with a deleted store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Restore,
    Purge,
}

impl Catalog {
    /// Returns a store's entry in the catalog. Fails if the store is deleted.
    async fn entry(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        let catalog = self.current().await?;
        let found = catalog.and_then(|catalog| catalog.reader.named(name));
        found.ok_or_else(|| StoreError::NotFound(name.to_owned()))
    }

    /// Like [`entry`](Self::entry), for clients. Waits while the name goes to a restored store.
    pub(crate) async fn entry_to_use(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        let entry = self.entry(name).await;
        let (Err(StoreError::NotFound(_)), Some(catalog)) = (&entry, self.get()) else {
            return entry;
        };
        let settled =
            || (!catalog.reader.awaits_successor(name)).then(|| catalog.reader.named(name));
        match timeout(self.node.config.request_timeout(), self.changes.wait_for(settled)).await {
            Ok(found) => found.map_or(entry, Ok),
            Err(_) => Err(EtcdError::Timeout.into()),
        }
    }

    /// Like [`entry`](Self::entry), for the commands of operators. `conclave store list` also shows
    /// incomplete stores, so "there is no store" would confuse an operator.
    pub(crate) async fn entry_to_change(&self, name: &str) -> Result<Arc<Store>, StoreError> {
        let entry = self.entry(name).await;
        if let (Err(StoreError::NotFound(_)), Some(catalog)) = (&entry, self.get()) {
            let stores = catalog.reader.stores();
            if let Some(store) =
                stores.iter().find(|store| store.awaits_snapshot && store.name == name)
            {
                return Err(StoreError::Incomplete { store: name.to_owned(), id: store.group });
            }
        }
        entry
    }

    /// Returns the entry of the only deleted store with this name or id.
    ///
    /// A name can be a number. If one store has this id and another store has this name, a restore
    /// selects the first store. A purge then fails, even if only one of the stores is deleted.
    ///
    /// A purge also accepts a store that waits for its snapshot, but only by its id. Such a store
    /// can disappear at any time, and its name may then lead to an older deleted store.
    pub(crate) async fn deleted_entry(
        &self,
        name_or_id: &str,
        purpose: Purpose,
    ) -> Result<Arc<Store>, StoreError> {
        let restores = purpose == Purpose::Restore;
        let catalog = self.current().await?;
        let mut stores = catalog.map(|catalog| catalog.reader.stores()).unwrap_or_default();
        let id = name_or_id.parse();
        stores.retain(|store| store.name == name_or_id || Ok(store.group) == id);
        let deleted = stores.iter().filter(|store| store.state() == State::Deleted);
        let mut deleted = deleted.filter(|store| !(restores && store.awaits_snapshot));
        if let Some(store) = deleted.clone().find(|store| restores && Ok(store.group) == id) {
            return Ok(Arc::clone(store));
        }
        let is_mixed = stores.iter().any(|store| store.name != name_or_id) && stores.len() > 1;
        if is_mixed && !restores {
            return Err(StoreError::Ambiguous(name_or_id.to_owned()));
        }
        let incomplete = stores.iter().find(|store| store.awaits_snapshot);
        let error = match (deleted.next(), deleted.next(), incomplete) {
            (Some(store), None, _) if !store.awaits_snapshot || Ok(store.group) == id => {
                return Ok(Arc::clone(store));
            }
            (Some(_), Some(_), _) => StoreError::Ambiguous,
            (_, _, Some(store)) => {
                return Err(StoreError::Incomplete { store: store.name.clone(), id: store.group });
            }
            _ if stores.is_empty() => StoreError::NotFound,
            _ => StoreError::NotDeleted,
        };
        Err(error(name_or_id.to_owned()))
    }
}
