//! Makes a deleted or an imported store active, and waits until it serves.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_backend::StoreError;
use conclave_catalog::{Command, Place, Store};
use conclave_consensus::GroupId;
use conclave_store::replicated::NodeParts;
use conclave_tasks::seal;
use tokio::time::{sleep, timeout};

use crate::{
    PAUSE,
    changes::Changes,
    replicas::{Hosted, has_replica},
    settings::Editor,
    tasks::TaskHost,
};

/// The error for a change that the catalog has recorded, but that the store has not confirmed.
pub(crate) fn unconfirmed(store: &Store, change: &'static str) -> StoreError {
    StoreError::Unconfirmed { store: store.name.clone(), change }
}

/// The last steps of the commands that give the clients a store.
pub(crate) struct Activation {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) place: Place,
    pub(crate) changes: Arc<Changes>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) editor: Arc<Editor>,
    pub(crate) tasks: Arc<TaskHost>,
}

impl Activation {
    /// Marks a deleted or an imported store as active in the catalog.
    pub(crate) async fn activate(&self, store: &Store, name: &str) -> Result<Store, StoreError> {
        let command = Command::Undelete { group: store.group, name: name.to_owned() };
        self.editor.change_entry(&store.name, command).await
    }

    /// Tells a store that it has become active, and waits until this node serves it. `change` is
    /// the word for this change in [`StoreError::Unconfirmed`].
    pub(crate) async fn confirm_active(
        &self,
        store: Store,
        change: &'static str,
    ) -> Result<Store, StoreError> {
        seal(&*self.tasks, &store).await.map_err(|_| unconfirmed(&store, change))?;
        self.wait_until_served(&store).await.map_err(|_| unconfirmed(&store, change))?;
        Ok(store)
    }

    /// Waits until the store has a leader and this node serves the store. Returns immediately if
    /// this node has no replica of the store.
    pub(crate) async fn wait_until_served(&self, store: &Store) -> Result<(), EtcdError> {
        if !has_replica(store, self.place) {
            return Ok(());
        }
        let served = async {
            let backend = self.changes.wait_for(|| self.hosted.backend(GroupId(store.group))).await;
            let group = &backend.store.group;
            // First wait for a leader. Without a leader, the read barrier would fail, and the loop
            // below would pause before its next attempt.
            let mut role = group.role.clone();
            let _ = role.wait_for(|role| role.leader.is_some()).await;
            while group.read_barrier().await.is_err() {
                sleep(PAUSE).await;
            }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, served).await.map_err(|_| EtcdError::Timeout)
    }
}
