//! Gives the handshakes the authorities of all stores, as this member's catalog lists them.

use std::sync::{Arc, OnceLock, Weak};

use conclave_backend::Stores;
use conclave_tls::{Issuers, KeyId};
use parking_lot::Mutex;

/// The authorities of all stores.
#[derive(Debug)]
pub(super) struct StoreAuthorities {
    /// A weak reference, because the stores own the peer port, which uses this value.
    stores: Weak<dyn Stores>,
    /// The authorities, and their version in the catalog.
    known: Mutex<(Arc<Issuers>, u64)>,
    /// The revoked keys of a restored snapshot, which the catalog may still lack.
    restored: OnceLock<Vec<KeyId>>,
}

impl StoreAuthorities {
    pub(super) fn new(stores: &Arc<dyn Stores>) -> Arc<Self> {
        Arc::new(Self {
            stores: Arc::downgrade(stores),
            known: Mutex::default(),
            restored: OnceLock::new(),
        })
    }

    /// Refuses these keys too. Call this once, before the first handshake.
    pub(super) fn refuse_restored(&self, keys: Vec<KeyId>) {
        let keys = self.restored.get_or_init(|| keys);
        let issuers = Issuers::default().updated([], keys.clone()).refusing(keys.clone());
        *self.known.lock() = (Arc::new(issuers), 0);
    }

    pub(super) fn current(&self) -> Arc<Issuers> {
        let stores = self.stores.upgrade();
        let (issuers, known) = &mut *self.known.lock();
        while let Some(catalog) = stores.as_ref().and_then(|stores| stores.catalog().reader())
            && let version = catalog.authorities_version()
            && version != *known
        {
            let (valid, revoked) = (catalog.authorities(), catalog.tombstones());
            let valid = valid.iter().map(|authority| &authority.certificate[..]);
            let revoked = revoked.iter().filter_map(|tombstone| tombstone.key[..].try_into().ok());
            let mut refused = catalog.revoked_keys();
            refused.extend(self.restored.get().into_iter().flatten());
            let updated = issuers.updated(valid, revoked.chain(refused.iter().copied()));
            *issuers = Arc::new(updated.refusing(refused));
            *known = version;
        }
        Arc::clone(issuers)
    }
}
