//! Replaces a damaged state of `default` before the node starts.
//!
//! No part of a node works without this state, because it has the members and the administrators.
//! The ports for clients stay closed during the repair, so clients use other members at once.

use std::sync::Arc;

use conclave_config::{Config, layout::STATE};
use conclave_datadir::{DataDir, StoredMember};
use conclave_peers::{network::Network, peering::Peering};
use conclave_replica::BootError;
use conclave_storage::{DirectoryLock, LogStore, StateError};
use conclave_store::storage::{DATA, Mark, NodeStorage};

use crate::{
    error::NodeError,
    start::{create_admission, until_released},
};

/// The cause, if a start has failed only because of the state.
pub(crate) fn damage(error: &NodeError) -> Option<String> {
    match error {
        NodeError::State(StateError::Damaged(cause))
        | NodeError::Store(conclave_kv::OpenError::Engine(StateError::Damaged(cause))) => {
            Some(cause.clone())
        }
        NodeError::State(StateError::NoGeneration(_)) | NodeError::Boot(BootError::Gap { .. }) => {
            Some(error.to_string())
        }
        _ => None,
    }
}

/// Adds the remedy to the error of a start after a failed repair.
pub(crate) fn with_remedy(error: NodeError) -> NodeError {
    match damage(&error) {
        Some(cause) if !matches!(error, NodeError::Boot(_)) => {
            NodeError::State(StateError::Damaged(format!(
                "{cause}; no other member has sent an intact state: start this member again when \
             another one runs, or restore the cluster; see docs/operations/damage.md"
            )))
        }
        _ => error,
    }
}

/// Tries to replace the state. Without a new state, the next start uses the damaged one if it
/// opens.
pub(crate) async fn replace_state(config: &Config) -> Result<(), NodeError> {
    let Some(stored) = StoredMember::find(&config.data_dir, config)? else { return Ok(()) };
    let (bootstrap, state) = (&stored.bootstrap, config.data_dir.join(STATE));
    // A merge of the failed start can still run.
    until_released(|| DirectoryLock::is_held(&state)).await;
    let data_dir = DataDir::open(&config.data_dir, bootstrap, config)?;
    let storage = NodeStorage::open(bootstrap, &data_dir, None)?;
    let level = Arc::new(data_dir.required_level().expect("the directory is open"));
    storage.compress_when_allowed(Arc::clone(&level));
    let log = Arc::clone(&storage.wal) as Arc<dyn LogStore>;
    let admission = create_admission(config, bootstrap, &data_dir, &log, &level, false)?;

    let network = Network::listen(config, bootstrap, &Arc::new(Peering::new(config)?)).await?;
    network.open(Arc::new(admission)).set(storage.inbound(None));
    network.connect(bootstrap);
    let ops = storage.replace_state(DATA, config, &network.transport).await;
    network.transport.shutdown().await;
    if let Some(ops) = ops? {
        log.append(&[(DATA, ops)])?;
        log.sync()?;
    }
    storage.damage.unmark(DATA, Mark::Damaged)?;
    let in_use = storage.in_use();
    drop((storage, log, network));
    until_released(in_use).await;
    Ok(())
}
