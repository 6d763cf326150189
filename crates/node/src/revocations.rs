//! Passes the revoked keys from the catalog to the connections with peers.

use std::{sync::Arc, time::Duration};

use conclave_datadir::snapshot_file::Protection;
use conclave_multistore::NodeStores;
use conclave_peers::peering::RevokedKeys;
use conclave_platform::task::spawn_blocking;
use tokio::time::sleep;

/// The pause after the copy could not be saved, for example on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Runs until the task is aborted.
pub(crate) async fn follow(stores: Arc<NodeStores>, copy: Arc<RevokedKeys>) {
    // The catalog of a restored cluster gets these keys only when all members run.
    let restored = Protection::pending(&stores.node.config.data_dir).unwrap_or_default();
    copy.add(restored.revoked_keys());
    let mut saved = 0;
    loop {
        let (version, keys) = stores.catalog.revoked_keys_after(saved).await;
        copy.add(keys);
        let copy = Arc::clone(&copy);
        if let Ok(Err(error)) = spawn_blocking(move || copy.save()).await {
            tracing::warn!(%error, "cannot save the copy of the revoked keys");
            sleep(RETRY_PAUSE).await;
        } else {
            saved = version;
        }
    }
}
