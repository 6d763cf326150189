//! Keeps the list of stores in `--backup-dir` up to date.
//!
//! The list says which clients may use each store. With an old list, a restore would admit clients
//! that an operator has removed. So a member saves the list after each change of the catalog, and
//! does not wait for the next interval.

use std::{sync::Arc, time::Duration};

use conclave_catalog::{ClusterChange, DEFAULT, Reader, State, Store};
use conclave_config::engine::Engine;
use conclave_consensus::GroupId;
use conclave_datadir::{
    backup_list::{List, Listed, Origin},
    backup_names::id,
    snapshot_file::Protection,
};
use conclave_platform::task::spawn_blocking;
use conclave_store::backups::BackupError;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Backups,
    backups::{REST, THE_LIST, apply_all},
};

/// Maximum time that the answer to an operator's change waits until the list is saved. After this
/// time, the member saves the list in the background.
const ANSWER_DELAY_MAX: Duration = Duration::from_secs(2);
/// Maximum pause between two attempts to save a changed list.
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl Backups {
    /// Saves the list after each change of the catalog. Never returns.
    pub(super) async fn save_lists(&self) {
        let reader = &self.local.catalog.group().await.reader;
        let mut has_failed = false;
        let mut protection = None;
        loop {
            let (version, began) = (reader.version(), Instant::now());
            match self.save_list().await {
                Ok(()) => {
                    has_failed = false;
                    // After `snapshot restore`, a cluster has only what the file of `default` says.
                    let present = Protection::of(reader, DEFAULT);
                    if protection.replace(present.clone()).as_ref() != Some(&present)
                        && present != Protection::default()
                    {
                        self.local.default.store.require_in_backup(present);
                        self.local.changes.add(&[DEFAULT]);
                    }
                    sleep((REST * began.elapsed()).min(PAUSE_MAX)).await;
                    self.local
                        .changes
                        .wait_for(|| (reader.version() != version).then_some(()))
                        .await;
                }
                Err(error) => {
                    // The regular back-ups repeat the report.
                    if !has_failed && !matches!(error, BackupError::Behind) {
                        has_failed = true;
                        self.report_failed_backup(THE_LIST, &error);
                    }
                    sleep(self.settings.interval.min(PAUSE_MAX)).await;
                }
            }
        }
    }

    /// Saves the list before an operator learns that a change of a store has succeeded.
    pub(crate) async fn save_list_before_answer(&self) {
        // `save_lists` tries again, and reports the error.
        let _ = timeout(ANSWER_DELAY_MAX, self.save_list()).await;
    }

    /// Saves the list, unless this member has already saved the same contents.
    pub(super) async fn save_list(&self) -> Result<(), BackupError> {
        let catalog = self.local.catalog.group().await;
        let version = self.list.lock().await.as_ref().map(|list| list.version);
        if version == Some(catalog.reader.version()) {
            return Ok(());
        }
        apply_all(catalog).await?;
        // The thread below owns the lock, because it continues if this call is cancelled.
        let mut saved = Arc::clone(&self.list).lock_owned().await;
        let list = self.list_to_save(&catalog.reader);
        let files = self.files_of_list();
        let saving = spawn_blocking(move || {
            let last = saved.take().map(|last| List { version: list.version, ..last });
            if last.is_none() {
                files.preserve_list_of_other_cluster(&list)?;
            }
            if last.as_ref() != Some(&list) {
                files.save_list(&list)?;
            }
            *saved = Some(list);
            Ok(())
        });
        saving.await.unwrap_or(Err(BackupError::Stopped))
    }

    pub(super) fn origin(&self, catalog: &Reader) -> Origin {
        let incarnations = catalog.nodes().into_iter().map(|node| node.incarnation);
        Origin {
            cluster: id(self.local.node.members.identity().cluster_id),
            incarnations: incarnations.chain([self.local.place.incarnation]).map(id).collect(),
        }
    }

    fn list_to_save(&self, catalog: &Reader) -> List {
        // Read the version first. If the catalog changes meanwhile, the list counts as outdated.
        let version = catalog.version();
        let (stores, nodes) = (catalog.stores(), catalog.nodes());
        let in_state = |state: State| {
            let stores = stores.iter().filter(|store| store.state() == state);
            stores
                .filter(|store| !store.awaits_snapshot)
                .map(|store| listed(catalog, store))
                .collect()
        };
        let members = self.local.node.members.list().into_iter();
        let members = members.filter(|member| nodes.iter().any(|node| node.id == member.id));
        let mut cluster = ClusterChange::default();
        cluster.default_closed = catalog.keeps_tombstones().then(|| catalog.is_default_closed());
        cluster.restore = catalog.tombstones();
        cluster.archive_recipients = catalog.encryption(conclave_catalog::CATALOG).recipients;
        List {
            cluster,
            origin: self.origin(catalog),
            version,
            members: members.map(|member| (id(member.id), member.name)).collect(),
            domain: catalog.domain().map(|domain| domain.to_string()),
            stores: in_state(State::Active),
            deleted: in_state(State::Deleted),
        }
    }
}

fn listed(catalog: &Reader, store: &Store) -> Listed {
    let replicas = store.replicas.iter().chain(&store.leaving);
    Listed {
        id: store.group,
        name: store.name.clone(),
        engine: Engine::from(store.engine()).name().to_owned(),
        quota_bytes: store.quota_bytes,
        client_names: store.client_names.clone(),
        settings: Arc::unwrap_or_clone(catalog.settings(GroupId(store.group)).unwrap_or_default()),
        replica_count: store.replica_count,
        members: replicas.map(|replica| id(replica.node)).collect(),
    }
}
