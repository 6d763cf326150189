//! Gives the handshakes the authorities of all stores, as this member's catalog lists them.

use std::sync::{Arc, Weak};

use conclave_backend::Stores;
use conclave_tls::Issuers;
use parking_lot::Mutex;

/// The authorities of all stores.
#[derive(Debug)]
pub(super) struct StoreAuthorities {
    /// A weak reference, because the stores own the peer port, which uses this value.
    stores: Weak<dyn Stores>,
    /// The authorities, and their version in the catalog.
    known: Mutex<(Arc<Issuers>, u64)>,
}

impl StoreAuthorities {
    pub(super) fn new(stores: &Arc<dyn Stores>) -> Arc<Self> {
        Arc::new(Self { stores: Arc::downgrade(stores), known: Mutex::default() })
    }

    pub(super) fn current(&self) -> Arc<Issuers> {
        let stores = self.stores.upgrade();
        let (issuers, known) = &mut *self.known.lock();
        while let Some(catalog) = stores.as_ref().and_then(|stores| stores.catalog_reader())
            && let version = catalog.authorities_version()
            && version != *known
        {
            let (valid, revoked) = (catalog.authorities(), catalog.tombstones());
            let valid = valid.iter().map(|authority| &authority.certificate[..]);
            let revoked = revoked.iter().filter_map(|tombstone| tombstone.key[..].try_into().ok());
            *issuers = Arc::new(issuers.updated(valid, revoked).refusing(catalog.revoked_keys()));
            *known = version;
        }
        Arc::clone(issuers)
    }
}
