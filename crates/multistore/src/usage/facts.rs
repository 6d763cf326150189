//! Collects the facts from which the health of each store follows.

use std::collections::BTreeSet;

use conclave_api::etcdserverpb::AlarmType;
use conclave_backend::{ReplicaProgress as _, Stage, Standing};
use conclave_catalog::{
    CATALOG, DEFAULT, DEFAULT_NAME, Node, Store, check_pool, pool_text, safety::Redundancy,
};
use conclave_config::Quota;
use conclave_consensus::GroupId;
use conclave_kv::following::{Following, Source};
use conclave_membership::group::Group;
use conclave_metrics::{ReplicaFacts, StoreFacts};
use tokio::time::Instant;

use super::{CATALOG_NAME, Monitor};
use crate::{replicas::HostedReplica, reports::reachable};

/// What the facts of all stores have in common.
pub(super) struct Survey<'a> {
    monitor: &'a Monitor,
    reachable: BTreeSet<u64>,
    nodes: Vec<Node>,
    /// The pool of each node that takes new replicas.
    usable_pools: Vec<String>,
    disk_stall_seconds: u64,
    is_ready: bool,
    /// The client URLs of each member. They are empty while this member does not know them.
    client_urls: Vec<Vec<String>>,
}

impl<'a> Survey<'a> {
    pub(super) fn new(monitor: &'a Monitor) -> Self {
        let catalog = monitor.catalog.get().map(|catalog| &catalog.reader);
        Self {
            monitor,
            reachable: reachable(&monitor.node),
            nodes: catalog.map(|catalog| catalog.nodes()).unwrap_or_default(),
            usable_pools: catalog.map(|catalog| catalog.usable_pools()).unwrap_or_default(),
            disk_stall_seconds: monitor.handle.log_stalled_for().as_secs(),
            is_ready: monitor.readiness.is_ready(Instant::now()),
            client_urls: monitor
                .node
                .members
                .list()
                .into_iter()
                .map(|member| member.client_ur_ls)
                .collect(),
        }
    }

    /// `standing` is `None` if the replica has not started. On a ready node, the first moments of a
    /// new store are no problem.
    fn is_catching_up(&self, standing: Option<Standing>) -> bool {
        match standing {
            Some(Standing { stage: Stage::Current, .. }) => false,
            Some(Standing { is_behind: true, .. } | Standing { is_alone: true, .. }) => true,
            _ => !self.is_ready,
        }
    }

    pub(super) fn of_default(&self) -> StoreFacts {
        let store = &self.monitor.default.store;
        let mut facts = self.of_group(DEFAULT, DEFAULT_NAME, Some(&store.group));
        let wanted = facts.voters;
        let default = &self.monitor.default;
        facts.is_catching_up =
            !default.is_learner() && self.is_catching_up(Some(default.standing()));
        add_data(&mut facts, &store.group, self.monitor.node.config.quota, wanted);
        facts.backup_error = store.backup_error();
        let newest = store.newest_backup();
        facts.backup_age_seconds =
            newest.as_ref().and_then(|it| age_seconds(it.saved_at.as_secs()));
        facts.backup_checked_at = newest.map(|newest| newest.checked_at.as_secs());
        if let Some(backups) = &self.monitor.backups {
            let clear = backups.clear.lock().clone();
            facts.clear_backup_count = clear.count;
            facts.clear_backup_directories = clear.directories;
        }
        let keys = self.monitor.catalog.get().map(|catalog| catalog.reader.encryption(CATALOG));
        let (used, own) =
            (keys.unwrap_or_default().recipients, &self.monitor.node.config.archive_recipients);
        facts.has_other_recipients = !used.is_empty() && !own.is_empty() && used != *own;
        if let Some(archive) = &self.monitor.archive {
            archive.add_problems(facts.archive.get_or_insert_default());
        }
        facts
    }

    /// `None` if the cluster has no catalog.
    pub(super) fn of_catalog(&self) -> Option<StoreFacts> {
        let (catalog, is_damaged) =
            (self.monitor.catalog.get(), self.monitor.repairs.damage(CATALOG).is_some());
        let facts = || self.of_group(CATALOG, CATALOG_NAME, catalog.filter(|_| !is_damaged));
        (catalog.is_some() || is_damaged).then(facts)
    }

    pub(super) fn of_store(&self, store: &Store, hosted: Option<&HostedReplica>) -> StoreFacts {
        let (id, own) = (GroupId(store.group), self.monitor.place.node);
        let has_ended = hosted.is_some_and(|hosted| !hosted.runs());
        // A removed replica ends before the catalog learns of its removal.
        let is_leaving = store.leaving.iter().any(|replica| replica.node == own);
        let has_failed = self.monitor.repairs.damage(id).is_some() || has_ended && !is_leaving;
        let group = hosted.filter(|_| !has_failed && !has_ended).map(|hosted| &hosted.group);
        let mut facts = self.of_group(id, &store.name, group);
        // Without a replica that knows the membership, the catalog says who votes.
        if facts.voters == 0 {
            for replica in store.voting() {
                let answers = self.reachable.contains(&replica.node)
                    && self.nodes.iter().any(|node| node.place() == replica.place())
                    && !(has_failed && replica.node == own);
                facts.voters += 1;
                facts.unreachable.extend((!answers).then_some(replica.node));
            }
        }
        if let Some(group) = group {
            let quota = match store.quota_bytes {
                0 => self.monitor.node.config.quota,
                bytes => Quota::Bytes(bytes),
            };
            // A move to a silent node does not begin, so `place_count` can be too low.
            let possible = Redundancy::listed(store, &self.nodes).meant as u32;
            add_data(&mut facts, group, quota, store.place_count.max(possible));
        }
        facts.is_catching_up = !has_failed
            && !has_ended
            && store.voting().any(|replica| replica.place() == self.monitor.place)
            && self.is_catching_up(hosted.map(HostedReplica::standing));
        facts.awaits_snapshot = store.awaits_snapshot;
        let settings = self.monitor.catalog.get().and_then(|catalog| catalog.reader.settings(id));
        let authorities = settings.iter().flat_map(|settings| &settings.authorities);
        facts.has_outdated_credentials =
            authorities.clone().any(|authority| self.are_outdated(&authority.endpoints));
        facts.credentials_expire_at = authorities.map(|authority| authority.expires_at).min();
        self.add_pool(&mut facts, store);
        facts
    }

    fn add_pool(&self, facts: &mut StoreFacts, store: &Store) {
        let Some(catalog) = self.monitor.catalog.get().map(|catalog| &catalog.reader) else {
            return;
        };
        let pool = catalog.pool_of_store(GroupId(store.group));
        // A node that has left the cluster has no pool.
        let is_outside = |node: &Node| catalog.pool_of_node(node.id) != pool;
        let holds = |node: &&Node| store.replicas.iter().any(|replica| replica.node == node.id);
        if check_pool(&self.usable_pools, &pool, store.replica_count).is_err() {
            facts.short_pool = Some(pool_text(&pool).to_owned());
        }
        if self.nodes.iter().filter(holds).any(is_outside) {
            facts.pool_lacks_nodes = facts.short_pool.is_some();
            facts.outside_pool = Some(pool_text(&pool).to_owned());
        }
    }

    /// Whether so many of these addresses have left the cluster that the failure of one more node
    /// would lock the clients out.
    fn are_outdated(&self, endpoints: &[String]) -> bool {
        let may_be_named =
            |urls: &&Vec<String>| urls.is_empty() || urls.iter().any(|url| endpoints.contains(url));
        // The list can have other entries than addresses.
        let is_gone = |url: &String| {
            url.contains("://") && !self.client_urls.iter().any(|urls| urls.contains(url))
        };
        self.client_urls.iter().filter(may_be_named).count() < self.client_urls.len().min(2)
            && endpoints.iter().any(is_gone)
    }

    /// A lost or displaced store is deleted. It remains a problem until an operator replaces,
    /// undeletes or purges it.
    pub(super) fn of_lost(&self, store: &Store) -> Option<StoreFacts> {
        let catalog = &self.monitor.catalog.get()?.reader;
        if !catalog.awaits_restore(store) {
            return None;
        }
        let mut facts = StoreFacts::default();
        (facts.id, facts.name) = (store.group, store.name.clone());
        facts.is_lost = conclave_tasks::is_lost(store, &self.nodes);
        facts.is_displaced = !facts.is_lost;
        Some(facts)
    }

    fn of_group<R>(&self, id: GroupId, name: &str, group: Option<&Group<R>>) -> StoreFacts {
        let mut facts = StoreFacts::default();
        (facts.id, facts.name) = (id.0, name.to_owned());
        let backups = self.monitor.backups.as_ref();
        facts.makes_backups = Some(backups.is_some());
        facts.backup_age_seconds = backups.and_then(|backups| age_seconds(backups.saved_at(id)));
        facts.backup_checked_at = backups.map(|all| all.checked_at(id)).filter(|time| *time > 0);
        facts.damage = self.monitor.repairs.damage(id);
        facts.damage_age_seconds = self.monitor.repairs.damage_age(id).map(|age| age.as_secs());
        facts.backup_error = self
            .monitor
            .backups
            .as_ref()
            .and_then(|all| all.counts.errors.lock().get(&id).cloned());
        if let Some(group) = group {
            facts.sickness = self.monitor.fitness.sickness(id).map(str::to_owned);
            let stopper = self.monitor.node.members.stopper(id.0, &group.membership);
            facts.outgrows_disk = stopper == Some(self.monitor.place.node);
            let mut replica = ReplicaFacts::default();
            replica.leader = group.role().leader.map(|node| node.0);
            replica.disk_stall_seconds = self.disk_stall_seconds;
            facts.replica = Some(replica);
            facts.archive = self.monitor.archive.as_ref().and_then(|archive| archive.facts(id));
            let membership = group.membership.borrow();
            for node in membership.voters.iter().filter_map(|voter| membership.nodes.get(voter)) {
                facts.voters += 1;
                facts.unreachable.extend((!self.reachable.contains(&node.0)).then_some(node.0));
            }
        }
        facts
    }
}

fn age_seconds(saved_at: u64) -> Option<u64> {
    (saved_at > 0).then(|| conclave_runtime::utc::now().as_secs().saturating_sub(saved_at))
}

/// Adds the facts of the state machine. The store should have `wanted` replicas.
fn add_data(facts: &mut StoreFacts, group: &Group, quota: Quota, wanted: u32) {
    let Some(replica) = &mut facts.replica else { return };
    let (stats, alarms) = (group.reader.stats(), group.reader.alarms());
    let has = |kind: AlarmType| alarms.iter().any(|alarm| alarm.kind == kind as i32);
    replica.keys = stats.keys;
    replica.size_bytes = stats.engine_bytes + stats.pending_bytes as u64;
    replica.quota_bytes = quota.bytes();
    (replica.is_full, replica.is_corrupt) = (has(AlarmType::Nospace), has(AlarmType::Corrupt));
    if let Some(Following { source: Some(source), contact_seconds, .. }) = group.reader.following()
    {
        replica.followed_at = Some(contact_seconds);
        replica.has_diverged = source.flags.contains_key(Source::DIVERGED);
    }
    if group.role().serving {
        let present = u64::from(facts.voters) - facts.unreachable.len() as u64;
        replica.missing_replicas = u64::from(wanted).saturating_sub(present);
    }
}
