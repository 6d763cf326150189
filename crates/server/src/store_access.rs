//! Checks which stores a client can use. The check uses the names in the client's certificate.
//!
//! The catalog [contains the rules](conclave_catalog::Reader::admits). The check applies to the
//! connection, not to the user of a request. So it covers the JSON gateway too, and a user's token
//! cannot bypass it.
//!
//! The member that accepted the connection does the check. If it forwards the call, the receiver
//! checks again with its own catalog.
//!
//! If a client loses access to a store that it has used, the member closes the connection. This
//! also ends the client's watches on the store.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_backend::Stores;
use conclave_catalog::DEFAULT_NAME;
use conclave_config::flags::clean;
use conclave_services::OwnNames;
use parking_lot::Mutex;
use tonic::Status;

/// The stores that the client of one connection can use.
#[derive(Debug)]
pub(super) struct StoreAccess {
    stores: Arc<dyn Stores>,
    /// The names in the client's certificate. Empty if the client has no certificate.
    names: Vec<String>,
    /// The stores that the client has used.
    used: Mutex<HashSet<String>>,
    /// The catalog version that `is_lost` saw during its last check of the stores in `used`.
    checked: AtomicU64,
}

impl StoreAccess {
    pub(super) fn new(stores: Arc<dyn Stores>, names: Vec<String>) -> Self {
        // Trim invisible characters from the client's names, so that they match the names in the
        // stores' access lists. The names in these lists are already trimmed.
        let names = names.iter().map(|name| clean(name).to_owned()).collect();
        Self { stores, names, used: Mutex::default(), checked: AtomicU64::new(0) }
    }

    /// Returns the names in the client's certificate. The service `Stores` uses these names to
    /// refuse a change that would remove this client's access to the store `default`. Without that
    /// access, the client could not administer the cluster.
    pub(super) fn own_names(&self) -> OwnNames {
        OwnNames(self.names.clone())
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    pub(super) fn has_certificate(&self) -> bool {
        !self.names.is_empty()
    }

    /// Checks that the client can use a store.
    ///
    /// # Errors
    /// `PermissionDenied` if the client cannot use the store.
    pub(super) fn check(&self, store: &str) -> Result<(), Status> {
        // Every client without a certificate can use `default`.
        if self.names.is_empty() && store == DEFAULT_NAME {
            return Ok(());
        }
        // Add the store to `used` before the check. If the store were added after the check, the
        // catalog could change in between, and `is_lost` would miss this change.
        let is_new = {
            let mut used = self.used.lock();
            !used.contains(store) && used.insert(store.to_owned())
        };
        if self.stores.admits(store, &self.names) {
            return Ok(());
        }
        if is_new {
            self.used.lock().remove(store);
        }
        Err(refusal(store, &self.names))
    }

    /// Whether the client has lost access to a store that it used earlier. This call is cheap if
    /// the catalog has not changed since the last call.
    pub(super) fn is_lost(&self) -> bool {
        let version = self.stores.catalog_version();
        self.checked.swap(version, Relaxed) != version
            && !self.used.lock().iter().all(|store| self.stores.admits(store, &self.names))
    }
}

/// The error for a client that cannot use a store. `names` are the names in its certificate.
pub(super) fn refusal(store: &str, names: &[String]) -> Status {
    let why = match names.is_empty() {
        true => format!("the store {store:?} needs a client certificate"),
        false => format!("the certificate of this client is not for the store {store:?}"),
    };
    Status::permission_denied(format!("etcdserver: permission denied: {why}"))
}
