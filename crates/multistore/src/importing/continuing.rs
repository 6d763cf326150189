//! Recognizes a new store whose clients may have seen higher revisions than its snapshot has. They
//! would wait for changes that never come, so such a store begins above all earlier revisions.

use conclave_backend::NewStore;
use conclave_catalog::{FIRST, Reader, Tombstone};
use conclave_consensus::GroupId;

/// Whether the store may get the name or the credentials of an earlier one. `is_of_etcd` says
/// whether etcd has written the snapshot.
pub(super) fn may_continue(catalog: &Reader, request: &NewStore, is_of_etcd: bool) -> bool {
    let NewStore { name, client_names, settings, .. } = request;
    let stores = catalog.stores();
    let returns = |tombstone: &Tombstone| {
        tombstone.store == *name
            || client_names.contains(&tombstone.client_name)
            || settings.add_authorities.iter().any(|authority| authority.key == tombstone.key)
    };
    // The catalog forgets the name of a purged store. But an archive has all names, and a move from
    // etcd brings its own past.
    let has_purged = catalog.next_group() > GroupId(FIRST.0 + stores.len() as u64);
    stores.iter().any(|store| store.name == *name && !store.awaits_snapshot)
        || catalog.tombstones().iter().any(returns)
        || has_purged && settings.origin.is_none() && !is_of_etcd
}
