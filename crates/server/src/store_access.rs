//! Checks which stores the client of a connection can use.
//!
//! The check applies to the [`Identity`] of the connection, not to the user of a request. So it
//! covers the JSON gateway too, and a user's token cannot bypass it.
//!
//! The member that accepted the connection does the check. If it forwards the call, the receiver
//! checks again with its own catalog.
//!
//! If a client loses access to a store that it has used, the member closes the connection. This
//! also ends the client's watches on the store.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use conclave_backend::Stores;
use conclave_catalog::{Choice, DEFAULT_NAME, Reader};
use conclave_config::flags::clean;
use conclave_services::OwnNames;
use conclave_tls::KeyId;
use http::uri::Authority;
use parking_lot::Mutex;
use tonic::Status;

use super::at_work::Uses;
use super::handshake::Presented;
use super::identity::Identity;
use super::store_authorities::StoreAuthorities;

/// The stores that the client of one connection can use.
#[derive(Debug)]
pub(super) struct StoreAccess {
    stores: Arc<dyn Stores>,
    authorities: Arc<StoreAuthorities>,
    pub(super) identity: Identity,
    /// The keys of the authorities between the client and the cluster's root.
    path: Vec<KeyId>,
    /// The keys of the authorities that the client has sent, up to that of its store.
    pub(super) chain: Vec<KeyId>,
    pub(super) uses: Uses,
    /// The client's own key.
    key: Option<KeyId>,
    /// The newest version of the stores' authorities that is known to contain no key of `path`.
    path_checked: AtomicU64,
    /// The stores that the client has used.
    used: Mutex<HashSet<String>>,
    /// The catalog version that `is_lost` saw during its last check of the stores in `used`.
    checked: AtomicU64,
    /// Whether the client began a long call in `default` while that store was open to everybody.
    pub(super) needs_open_default: AtomicBool,
    /// The stores that the client has used as an administrator. Each is logged once.
    pub(super) administered: Mutex<HashSet<u64>>,
    /// The last host name that was found to mean `default`, with the version of the catalog.
    pub(super) host_of_default: Mutex<Option<(u64, Authority)>>,
}

impl StoreAccess {
    pub(super) fn new(
        stores: Arc<dyn Stores>,
        authorities: Arc<StoreAuthorities>,
        Presented { names, key, chain, admitted }: Presented,
    ) -> Self {
        // Trim invisible characters from the client's names, so that they match the names in the
        // stores' access lists. The names in these lists are already trimmed.
        let names = || Identity::Names(names.iter().map(|name| clean(name).to_owned()).collect());
        Self {
            stores,
            authorities,
            identity: admitted.issuer.map_or_else(names, Identity::Authority),
            chain: chain.into_iter().take_while(|key| Some(*key) != admitted.issuer).collect(),
            uses: Uses::default(),
            path: admitted.path,
            key,
            path_checked: AtomicU64::new(0),
            used: Mutex::default(),
            checked: AtomicU64::new(0),
            needs_open_default: AtomicBool::new(false),
            administered: Mutex::default(),
            host_of_default: Mutex::default(),
        }
    }

    /// Returns the names in the client's certificate. The service `Stores` uses these names to
    /// refuse a change that would remove this client's access to the store `default`. Without that
    /// access, the client could not administer the cluster.
    pub(super) fn own_names(&self) -> OwnNames {
        match &self.identity {
            Identity::Names(names) => OwnNames(names.clone()),
            Identity::Authority(_) => OwnNames(Vec::new()),
        }
    }

    pub(super) fn has_certificate(&self) -> bool {
        !self.path.is_empty() || self.identity != Identity::Names(Vec::new())
    }

    /// Checks that the client can use a store.
    ///
    /// # Errors
    /// `PermissionDenied` if the client cannot use the store.
    pub(super) fn check(&self, store: &str) -> Result<(), Status> {
        // Every client without a certificate can use `default`.
        if !self.has_certificate() && store == DEFAULT_NAME {
            return Ok(());
        }
        // Add the store to `used` before the check. If the store were added after the check, the
        // catalog could change in between, and `is_lost` would miss this change.
        let is_new = {
            let mut used = self.used.lock();
            !used.contains(store) && used.insert(store.to_owned())
        };
        if self.is_admitted(store) {
            return Ok(());
        }
        if is_new {
            self.used.lock().remove(store);
        }
        Err(self.identity.refusal(store))
    }

    /// Like [`check`](Self::check), for a store that may not exist. A tenant gets the same error
    /// for a missing store as for the store of somebody else.
    pub(super) fn check_unknown(&self, store: &str) -> Result<(), Status> {
        if store == DEFAULT_NAME || self.stores.id(store).is_some() || !self.is_admitted(store) {
            return self.check(store);
        }
        match self.identity.choice(&*self.stores) {
            Choice::Free => Ok(()),
            // A restored store is about to get the name.
            _ if self.identity.is_tenant_of(&*self.stores, store) => Ok(()),
            _ => Err(self.identity.refusal(store)),
        }
    }

    /// Whether the client can use a store. Does not count as a use.
    pub(super) fn is_admitted(&self, store: &str) -> bool {
        self.identity.is_admitted(&*self.stores, store) && !self.is_outdated()
    }

    /// Whether the handshake took the client for one of the cluster, but its authority belongs to a
    /// store. The store got the authority later, or this member's catalog was old. Also true if the
    /// client's key has been revoked since the handshake.
    fn is_outdated(&self) -> bool {
        if self.path.is_empty() {
            return false;
        }
        let version = self.stores.catalog().reader().map_or(0, Reader::authorities_version);
        if version != self.path_checked.load(Relaxed) {
            let issuers = self.authorities.current();
            if self.path.iter().any(|key| issuers.contains(key))
                || self.key.is_some_and(|key| issuers.refuses(&key))
            {
                return true;
            }
            self.path_checked.store(version, Relaxed);
        }
        false
    }

    /// Whether the client has lost access to a store that it used earlier. This call is cheap if
    /// the catalog has not changed since the last call.
    pub(super) fn is_lost(&self) -> bool {
        let version = self.stores.catalog().version();
        let keeps_all = || self.used.lock().iter().all(|store| self.is_admitted(store));
        (self.needs_open_default.load(Relaxed) && self.stores.catalog().is_default_closed())
            || (self.checked.swap(version, Relaxed) != version
                && (self.is_outdated() || !keeps_all()))
    }
}
