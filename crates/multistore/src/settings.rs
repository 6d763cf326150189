//! Changes the settings of stores and of the cluster.

use std::sync::Arc;

use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_backend::{StoreChange, StoreError};
use conclave_catalog::{
    AmendError, Amendment, CATALOG, Changed, ClusterChange, Command, Node, PlaceError,
    REPLICAS_DEFAULT, Refusal, SettingsChange, Store, check_pool, check_replicas, check_settings,
    concerns_homes, read_pool,
};
use conclave_consensus::GroupId;
use conclave_encryption::Secret;
use conclave_kv::feature::{LEVEL, LEVEL_BASE};
use conclave_store::replicated::NodeParts;
use tokio::time::{sleep, timeout};

use crate::{PAUSE, catalog::Catalog, duties::Backups};

/// Changes the entries and the settings in the catalog, with the features that they need.
pub(crate) struct Editor {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) backups: Option<Arc<Backups>>,
}

impl Editor {
    async fn amend(&self, amendment: Amendment) -> Result<Changed, StoreError> {
        self.node.features.require_base_level().await?;
        let recipients = match &amendment {
            Amendment::Create { settings, .. } | Amendment::Store { settings, .. } => {
                settings.archive_recipients()
            }
            Amendment::Cluster(change) => &change.archive_recipients,
            _ => "",
        };
        if !recipients.is_empty()
            && self.catalog.barrier().await?.reader.encryption(CATALOG).secret.is_empty()
        {
            self.begin_timelines().await?;
            self.catalog
                .propose_change(Amendment::Encryption { secret: Secret::random().0 }.encode())
                .await?;
        }
        let changed = self.catalog.propose_change(amendment.encode()).await?;
        if let Some(backups) = &self.backups {
            backups.save_list_before_answer().await;
        }
        Ok(changed)
    }

    /// Lets the catalog give each later store a `cluster_id` of its own.
    pub(super) async fn begin_timelines(&self) -> Result<(), StoreError> {
        if self.catalog.get().is_some_and(|catalog| catalog.reader.has_timelines()) {
            return Ok(());
        }
        self.node.features.require_base_level().await?;
        if !self.catalog.barrier().await?.reader.has_timelines() {
            let salt = conclave_datadir::identity::new_incarnation();
            self.catalog.propose_change(Amendment::Timelines { salt }.encode()).await?;
        }
        Ok(())
    }

    /// Checks a change of homes. The catalog accepts it only after its timelines have begun.
    async fn prepare_homes(&self, change: &SettingsChange) -> Result<(), StoreError> {
        if !concerns_homes(change) {
            return Ok(());
        }
        let name = change.clients_of();
        if !name.is_empty()
            && self.catalog.current().await?.is_none_or(|it| it.reader.named(name).is_none())
        {
            return Err(AmendError::Home(name.to_owned()).into());
        }
        self.begin_timelines().await
    }

    /// Checks that the pool of a store has enough nodes for `replica_count`. `store` is `None` for
    /// a new store. Returns the pool.
    pub(super) async fn prepare_pool(
        &self,
        store: Option<&Store>,
        replica_count: u32,
        change: &mut SettingsChange,
    ) -> Result<String, StoreError> {
        self.usable_nodes().await?;
        let catalog = &self.catalog.group().await.reader;
        let old =
            store.map(|store| catalog.pool_of_store(GroupId(store.group))).unwrap_or_default();
        let pool = change.pool.as_deref().map_or(Ok(old.clone()), read_pool)?;
        if !std::mem::take(&mut change.pool_may_lack_nodes) {
            check_pool(&catalog.usable_pools(), &pool, replica_count)?;
        }
        if pool == old {
            // Below the level of pools, the log must not contain this field.
            change.pool = None;
        }
        Ok(pool)
    }

    /// Adds a store to the catalog. One log entry has the store and its settings, so no member ever
    /// sees the store without its authorities.
    pub(super) async fn add_entry(
        &self,
        create: Command,
        settings: SettingsChange,
    ) -> Result<Changed, StoreError> {
        if settings == SettingsChange::default() {
            return self.catalog.change(create).await;
        }
        check_settings(&settings)?;
        self.prepare_homes(&settings).await?;
        self.amend(Amendment::Create { create, settings }).await
    }

    /// Whether a client loses `store` if only the names in `kept` remain. If the members ask for no
    /// certificates, a list of names has never admitted a client.
    pub(super) fn drops_clients(&self, store: &Store, kept: &[String]) -> bool {
        self.node.config.client_tls.asks_for_certificates()
            && store.client_names.iter().any(|name| !kept.contains(name))
    }

    /// Lets the catalog keep tombstones. Without one, a tenant that has lost its store would count
    /// as an unlisted client, which can use `default` and all unprotected stores.
    pub(super) async fn begin_tombstones(&self) -> Result<(), StoreError> {
        if !self.catalog.group().await.reader.keeps_tombstones() {
            self.amend(Amendment::Cluster(ClusterChange::default())).await?;
        }
        Ok(())
    }

    pub(super) async fn set_store(
        &self,
        name: &str,
        change: StoreChange,
    ) -> Result<Store, StoreError> {
        let mut store = Store::clone(&*self.catalog.entry_to_change(name).await?);
        let group = store.group;
        let mut settings = change.settings;
        if let Some(replica_count) = change.replica_count {
            check_replicas(replica_count)?;
            self.possible_replicas(replica_count).await?;
        }
        if change.replica_count.is_some() || settings.pool.is_some() {
            let replica_count = change.replica_count.unwrap_or(store.replica_count);
            self.prepare_pool(Some(&store), replica_count, &mut settings).await?;
        }
        if let Some(names) = &change.client_names
            && self.drops_clients(&store, names)
        {
            // Without its last name, the store would be open to all clients.
            settings.protect |= names.is_empty();
            self.begin_tombstones().await?;
        }
        let quota = |quota_bytes| Command::SetQuota { group, quota_bytes };
        let clients = |client_names| Command::SetClients { group, client_names };
        let replicas = |replica_count| Command::SetReplicas { group, replica_count };
        let commands = [
            change.client_names.map(clients),
            change.quota_bytes.map(quota),
            change.replica_count.map(replicas),
        ];
        let commands = commands.into_iter().flatten();
        if settings != SettingsChange::default() {
            check_settings(&settings)?;
            self.prepare_homes(&settings).await?;
            let amendment = Amendment::Store { group, commands: commands.collect(), settings };
            return Ok(self.amend(amendment).await?.ok_or(Refusal::NotFound)?);
        }
        for command in commands {
            store = self.change_entry(name, command).await?;
        }
        Ok(store)
    }

    pub(super) async fn set_cluster(&self, mut change: ClusterChange) -> Result<(), StoreError> {
        if std::mem::take(&mut change.finish_upgrade) {
            const { assert!(LEVEL == LEVEL_BASE, "`upgrade finish` must reach the newest level") };
            self.node.features.require_base_level().await?;
            if change == ClusterChange::default() {
                return Ok(());
            }
        }
        // The keys of a lost cluster must not override the flag of the cluster that replaces it.
        let own = &self.node.config.archive_recipients;
        if !change.replace_recipients && !change.archive_recipients.is_empty() && !own.is_empty() {
            change.archive_recipients.clone_from(own);
        }
        // A request that cannot have an effect must not raise the feature level.
        if !self.catalog.current().await?.is_some_and(|catalog| catalog.reader.keeps_tombstones()) {
            if !change.release.is_empty() {
                return Err(AmendError::NoTombstone.into());
            }
            if change.default_closed == Some(false)
                && change.restore.is_empty()
                && change.archive_recipients.is_empty()
            {
                return Ok(());
            }
        }
        self.amend(Amendment::Cluster(change)).await.map(drop)
    }

    /// Changes the entry of a store. The caller has just read this entry. Returns an error if the
    /// store no longer exists.
    pub(super) async fn change_entry(
        &self,
        name: &str,
        command: Command,
    ) -> Result<Store, StoreError> {
        match self.catalog.change(command).await {
            Ok(Some(store)) => {
                if let Some(backups) = &self.backups {
                    backups.save_list_before_answer().await;
                }
                Ok(store)
            }
            Ok(None) | Err(StoreError::Refused(Refusal::NotFound)) => {
                Err(StoreError::NotFound(name.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the number of replicas for a new store. `chosen` is the number that the operator
    /// asks for, and the cluster must have that many nodes. If `chosen` is 0, the store gets three
    /// replicas, or fewer in a small cluster.
    pub(super) async fn possible_replicas(&self, chosen: u32) -> Result<usize, StoreError> {
        let nodes = self.usable_nodes().await?;
        match chosen as usize {
            0 => Ok(nodes.min(REPLICAS_DEFAULT)),
            replicas if replicas > nodes => Err(PlaceError::TooFewNodes { replicas, nodes }.into()),
            replicas => Ok(replicas),
        }
    }

    /// Returns the number of nodes that can host replicas. After a change of the members, the
    /// catalog's leader updates the catalog's list of nodes with a short delay. So this call waits
    /// until the list is current.
    pub(super) async fn usable_nodes(&self) -> Result<usize, EtcdError> {
        let find = || {
            let nodes = self.catalog.get()?.reader.nodes();
            let members = self.node.members.list();
            let has_started = |member: &&Member| {
                !member.is_learner && self.node.members.incarnation(member.id).is_some()
            };
            let is_listed = |member: &Member| nodes.iter().any(|node| node.id == member.id);
            let is_member = |node: &Node| members.iter().any(|member| member.id == node.id);
            let usable = nodes.iter().filter(|node| node.can_hold()).count();
            let is_current =
                members.iter().filter(has_started).all(is_listed) && nodes.iter().all(is_member);
            (is_current && usable > 0).then_some(usable)
        };
        // Poll at short intervals, because no single notification reports changes of both the
        // members and the catalog. It is rarely necessary to wait here.
        let waiting = async {
            loop {
                if let Some(usable) = find() {
                    return usable;
                }
                sleep(PAUSE).await;
            }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, waiting).await.map_err(|_| EtcdError::Timeout)
    }
}
