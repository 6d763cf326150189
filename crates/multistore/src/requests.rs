//! Creates, deletes, restores and purges stores at the request of operators.

use std::{fs::File, sync::Arc};

use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, NewStore, StoreAdmin, StoreChange, StoreError};
use conclave_catalog::{
    ClusterChange, Command, DEFAULT_NAME, Refusal, Store, check_name, check_replicas,
    safety::Redundancy,
};
use conclave_store::replicated::NodeParts;
use conclave_tasks::{self as tasks, Error, purge_time, seal};
use tokio::time::{Instant, sleep};

use crate::{
    PAUSE,
    activation::{Activation, unconfirmed},
    catalog::{Catalog, Purpose},
    importing::{Imports, Replacement},
    settings::Editor,
    tasks::TaskHost,
};

/// Carries out the commands of operators about stores.
pub(crate) struct Administration {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) editor: Arc<Editor>,
    pub(crate) activation: Arc<Activation>,
    pub(crate) imports: Arc<Imports>,
    pub(crate) tasks: Arc<TaskHost>,
}

impl Administration {
    async fn create_store(&self, request: NewStore) -> Result<Store, StoreError> {
        let NewStore { name, engine, quota_bytes, client_names, replica_count, .. } = request;
        let mut settings = request.settings;
        if name == DEFAULT_NAME {
            return Err(StoreError::Default);
        }
        check_name(&name).map_err(Refusal::Name)?;
        check_replicas(replica_count)?;
        self.editor.begin_timelines().await?;
        let pool = self.editor.prepare_pool(None, replica_count, &mut settings).await?;
        let engine = engine.unwrap_or(self.node.config.engine.into());
        let deadline = Instant::now() + self.node.config.request_timeout();
        let store = loop {
            let count = self.editor.possible_replicas(replica_count).await?;
            // If the nodes have changed in the meantime, there can be fewer than `count` nodes, and
            // `place` fails. The loop then tries again.
            if let Ok(places) = self.catalog.group().await.reader.place_in(&name, &pool, count) {
                let create = Command::Create {
                    name: name.clone(),
                    engine,
                    places,
                    quota_bytes,
                    client_names: client_names.clone(),
                    replica_count,
                    snapshot_until: 0,
                };
                match self.editor.add_entry(create, settings.clone()).await {
                    Ok(Some(store)) => break store,
                    Ok(None) | Err(StoreError::Refused(Refusal::Outdated)) => {}
                    Err(error) => return Err(error),
                }
            }
            if Instant::now() >= deadline {
                return Err(EtcdError::Timeout.into());
            }
            sleep(PAUSE).await;
        };
        self.activation
            .wait_until_served(&store)
            .await
            .map_err(|_| unconfirmed(&store, "created"))?;
        Ok(store)
    }

    async fn delete_store(&self, name: &str) -> Result<Store, StoreError> {
        let entry = self.catalog.entry_to_change(name).await?;
        if self.editor.drops_clients(&entry, &[]) {
            self.editor.begin_tombstones().await?;
        }
        let delete = Command::Delete { group: entry.group, purge_at: purge_time(&*self.tasks) };
        let store = self.editor.change_entry(name, delete).await?;
        seal(&*self.tasks, &store).await.map_err(|_| unconfirmed(&store, "deleted"))?;
        Ok(store)
    }

    async fn restore_store(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> Result<Store, StoreError> {
        let store = self.catalog.deleted_entry(name_or_id, Purpose::Restore).await?;
        if Redundancy::listed(&store, &self.catalog.group().await.reader.nodes()).is_dead() {
            return Err(StoreError::Dead(store.name.clone()));
        }
        let name = new_name.unwrap_or(&store.name);
        Replacement::new(&self.imports).check_return(&store, name).await?;
        let store = self.activation.activate(&store, name).await?;
        self.activation.confirm_active(store, "restored").await
    }

    async fn purge_store(&self, name_or_id: &str, force: bool) -> Result<Store, StoreError> {
        let store = self.catalog.deleted_entry(name_or_id, Purpose::Purge).await?;
        let (name, catalog) = (store.name.clone(), self.catalog.group().await);
        tasks::purge(&*self.tasks, &catalog.reader, store, force).await.map_err(|error| match error
        {
            Error::Refused(refusal) => StoreError::Refused(refusal),
            Error::Etcd(error) => StoreError::Etcd(error),
            Error::NotFound => StoreError::NotFound(name),
            Error::NotDeleted => StoreError::NotDeleted(name),
            Error::InTransactions => StoreError::InTransactions(name),
            Error::Silent => StoreError::Silent(name),
            Error::NotArchived => StoreError::NotArchived(name),
            Error::QuorumLost => StoreError::QuorumLost(name),
        })
    }
}

impl StoreAdmin for Administration {
    fn change_cluster(&self, change: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.editor.set_cluster(change))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(async move {
            let catalog = self.catalog.current().await?;
            let stores = catalog.map(|catalog| catalog.reader.stores()).unwrap_or_default();
            Ok(stores.iter().map(|store| Store::clone(store)).collect())
        })
    }

    fn create(&self, request: NewStore) -> BoxFuture<'_, Result<Store, StoreError>> {
        Box::pin(self.create_store(request))
    }

    fn create_from(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        Box::pin(self.imports.create_from_snapshot(request, snapshot, revision_bump))
    }

    fn replace(&self, ids: Vec<u64>, force: bool) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(async move { Replacement::new(&self.imports).hand_over_names(&ids, force).await })
    }

    fn set(&self, name: &str, change: StoreChange) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.editor.set_store(&name, change).await })
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.delete_store(&name).await })
    }

    fn undelete(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        let (name_or_id, new_name) = (name_or_id.to_owned(), new_name.map(str::to_owned));
        Box::pin(async move { self.restore_store(&name_or_id, new_name.as_deref()).await })
    }

    fn purge(&self, name_or_id: &str, force: bool) -> BoxFuture<'_, Result<Store, StoreError>> {
        let name_or_id = name_or_id.to_owned();
        Box::pin(async move { self.purge_store(&name_or_id, force).await })
    }

    fn set_domain(&self, domain: &str) -> BoxFuture<'_, Result<(), StoreError>> {
        let domain = domain.to_owned();
        Box::pin(async move {
            self.catalog.require().await?;
            self.catalog.change(Command::SetDomain { domain }).await.map(drop)
        })
    }
}
