//! Lists the revoked keys of operators, of nodes, and of the cluster's own authorities.
//!
//! A revoked key is a tombstone of the store `default`, which has no authorities of its own. The
//! archive, the back-ups and their restores therefore carry it like any other tombstone.

use conclave_consensus::node_mutant;

use crate::{DEFAULT_NAME, Reader, Tombstone};

/// The tombstone that revokes the public key with this SHA-256.
#[must_use]
pub fn revocation(key: [u8; 32]) -> Tombstone {
    let mut tombstone = Tombstone::default();
    tombstone.key = key.to_vec().into();
    tombstone.store = DEFAULT_NAME.to_owned();
    tombstone.is_revoked = true;
    tombstone
}

/// The key that a tombstone revokes in the whole cluster. `None` for the tombstone of a tenant.
#[must_use]
pub fn revoked_key(tombstone: &Tombstone) -> Option<[u8; 32]> {
    if tombstone.store == DEFAULT_NAME { tombstone.key[..].try_into().ok() } else { None }
}

impl Reader {
    /// The keys that no port accepts. A new one raises [`Self::authorities_version`].
    #[must_use]
    pub fn revoked_keys(&self) -> Vec<[u8; 32]> {
        if node_mutant!(RevokedKeysAdmitted) {
            return Vec::new();
        }
        self.shared.read().catalog.tombstones.keys.values().filter_map(revoked_key).collect()
    }
}
