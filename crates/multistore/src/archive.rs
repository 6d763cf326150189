//! Connects the uploads of [`conclave_archive`] to this node.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_archive::{
    Bucket, HistoryId,
    upload::{self, Answer, Archived, Archiver, Checker, Limits, Notice, Policy, Tap},
};
use conclave_backend::{BoxFuture, StoreError, Uploads};
use conclave_bucket::Probe;
use conclave_catalog::{
    Amendment, CATALOG, ClusterChange, DEFAULT, DEFAULT_NAME, Encryption, FIRST, Listing, Place,
    State,
};
use conclave_consensus::{Boot, Entry, GroupId, LogSlice, Membership, NodeId, Slot, SlotRange};
use conclave_datadir::identity::new_incarnation;
use conclave_fair::{Budget, Resource};
use conclave_membership::calls::{self, Call, Field};
use conclave_metrics::{ArchiveFacts, ArchiveMetrics, StoreFacts};
use conclave_platform::Backoff;
use conclave_platform::task::spawn;
use conclave_replica::Handle;
use conclave_runtime::{limiter::Limiter, utc};
use conclave_storage::{LogStore as _, StateStore};
use conclave_store::{
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{catalog::Catalog, duties::Recipients, reports::reachable, retentions::Retentions};

/// The number of threads that read and compress for the archive.
const THREADS: usize = 2;
/// The longest pause between two attempts to begin the archive.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum time for the last uploads of a node that stops.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);
/// Maximum time for the uploads that a command asks for. The command then gets the reasons.
const DEMAND_LIMIT: Duration = Duration::from_secs(8);
/// Maximum time to wait for the current list of stores. An older list is used after that.
const CATALOG_LIMIT: Duration = Duration::from_secs(2);

/// The archive of a node.
pub struct Archive {
    archiver: Arc<Archiver>,
    bucket: Arc<dyn Bucket>,
    probe: Probe,
    checker: Checker,
    /// Why the cluster has no history yet.
    start_error: Mutex<Option<String>>,
    limiter: Limiter,
    /// Whether the catalog has been up to date since the start of the node.
    is_current: AtomicBool,
    /// The replicas of the node, while the uploads run. The reference is weak, because they own the
    /// taps.
    replicas: Arc<Mutex<Weak<Handle>>>,
}

impl Archive {
    /// Prepares the uploads to a bucket. Sends no request.
    ///
    /// # Errors
    /// If the URL or the credentials are malformed.
    pub fn open(url: &str, budget: &Budget) -> Result<Arc<Self>, conclave_bucket::OpenError> {
        Ok(Arc::new(Self {
            archiver: Archiver::new(budget.clone(), Arc::new(utc::now), Limits::default()),
            bucket: conclave_bucket::open(url)?,
            probe: Probe::default(),
            checker: Checker::default(),
            start_error: Mutex::default(),
            limiter: Limiter::new(THREADS),
            is_current: AtomicBool::new(false),
            replicas: Arc::default(),
        }))
    }

    /// Connects the state machine of a starting replica to the archive, if there is one.
    pub fn tap<M: Archived>(
        archive: Option<&Self>,
        group: GroupId,
        machine: M,
        state: &Arc<dyn StateStore>,
        boot: &Boot,
    ) -> Tap<M> {
        let Some(archive) = archive else { return Tap::closed(machine) };
        let logged = boot.entries.last().map_or(boot.state.slot, |entry| entry.slot);
        let replicas = Arc::clone(&archive.replicas);
        // A replica knows the age of its state after its first read barrier.
        let has_caught_up =
            move || replicas.lock().upgrade().is_some_and(|all| all.state_age(group).is_some());
        archive.archiver.tap(group, machine, state).replaying(logged).catching_up(has_caught_up)
    }

    /// Uploads the last entries before the node stops, because their times are only in memory.
    pub(super) async fn flush(&self) {
        self.archiver.flush(FLUSH_LIMIT).await;
    }

    pub(crate) fn facts(&self, group: GroupId) -> Option<ArchiveFacts> {
        let progress = self.archiver.progress(group)?;
        let mut facts = ArchiveFacts::default();
        facts.lag_seconds = Some(progress.lag.as_secs());
        facts.is_lag_guessed = progress.is_lag_guessed;
        facts.interval_seconds = progress.interval.as_secs();
        facts.gap_age_seconds = progress.gap_age.map(|age| age.as_secs());
        facts.error = progress.error;
        facts.checked_at = self.checker.checked_at(group).map(|time| time.0 / 1_000);
        Some(facts)
    }

    pub(super) fn metrics(&self, stores: &[StoreFacts]) -> ArchiveMetrics {
        let archiver = &self.archiver;
        let (counts, mut metrics) = (archiver.counts(), ArchiveMetrics::default());
        (metrics.requests, metrics.failures) = (counts.requests, counts.failures);
        metrics.uploaded_bytes = counts.bytes;
        let all = stores.iter().filter_map(|store| archiver.progress(GroupId(store.id)));
        metrics.kept_bytes = all.map(|progress| progress.kept_bytes).sum();
        metrics
    }

    /// Adds the problems that concern the whole archive to the facts of `default`.
    pub(crate) fn add_problems(&self, facts: &mut ArchiveFacts) {
        facts.unseen_members = self.probe.unseen();
        facts.probe_error = self.probe.error();
        facts.error = self.start_error.lock().clone().or(facts.error.take());
    }
}

/// Uploads the changes of the groups that this node leads.
pub struct Uploader {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) retentions: Arc<Retentions>,
    pub(crate) archive: Arc<Archive>,
}

impl Uploader {
    /// The id under which the archive keeps this cluster.
    pub fn history(&self) -> Option<u64> {
        if !self.archive.is_current.load(Ordering::Acquire) {
            return None;
        }
        let random = Some(self.catalog.get()?.reader.history()).filter(|id| *id != 0)?;
        // `--force-new-cluster` keeps the catalog, but chooses a random id for the cluster.
        Some(random ^ self.node.members.identity().cluster_id)
    }

    /// Runs the uploads until the task is aborted.
    pub(super) async fn run(self: Arc<Self>, router: Arc<PeerRouter>, recipients: Arc<Recipients>) {
        router.route(&self, |uploader, Request { from, notice }, respond| {
            spawn(async move {
                let archiver = &uploader.archive.archiver;
                calls::reply(respond, &archiver.answer(&*uploader, NodeId(from), notice).await);
            });
        });
        let replicas = Arc::new(self.handle.clone());
        *self.archive.replicas.lock() = Arc::downgrade(&replicas);
        let begin = async {
            let mut backoff = Backoff::centered(crate::PAUSE, PAUSE_MAX);
            while let Err(error) = self.begin_history(&recipients).await {
                if self.archive.start_error.lock().replace(error.to_string()).is_none() {
                    tracing::warn!(
                        %error,
                        "the archive cannot begin yet: start all members"
                    );
                }
                sleep(backoff.pause()).await;
            }
            *self.archive.start_error.lock() = None;
            self.archive.archiver.compare_clocks(&*self).await;
            self.archive.is_current.store(true, Ordering::Release);
        };
        let (bucket, cluster) = (&*self.archive.bucket, self.node.members.identity().cluster_id);
        let probe =
            self.archive.probe.run(bucket, cluster, self.place.node, || reachable(&self.node));
        let clocks = self.archive.archiver.watch_clocks(&*self);
        let checks = self.archive.checker.run(&self.archive.archiver, &*self, bucket);
        futures::join!(begin, probe, clocks, checks, self.archive.archiver.run(&*self, bucket));
    }

    async fn upload_now(&self, ids: Vec<u64>, awaits_keys: bool) -> Vec<(u64, String)> {
        let _ = timeout(CATALOG_LIMIT, self.catalog.current()).await;
        let catalog = self.catalog.get().map(|catalog| &catalog.reader);
        let is_archived = |group: &GroupId| upload::Node::policy(self, *group).is_some();
        let mut groups: Vec<GroupId> = ids.into_iter().map(GroupId).collect();
        if groups.is_empty() {
            let stores = catalog.map(|catalog| catalog.stores()).unwrap_or_default();
            let filled = stores.iter().filter(|store| !store.awaits_snapshot);
            groups.extend(filled.map(|store| GroupId(store.group)).filter(is_archived));
        }
        groups.retain(|group| ![DEFAULT, CATALOG].contains(group));
        let (mut groups, others): (Vec<_>, Vec<_>) = groups.into_iter().partition(is_archived);
        groups.extend([DEFAULT, CATALOG]);
        let mut failed =
            self.archive.archiver.upload_now(self, groups, DEMAND_LIMIT, awaits_keys).await;
        if let Some(error) = &*self.archive.start_error.lock() {
            failed.values_mut().for_each(|why| *why = format!("the archive cannot begin: {error}"));
        }
        for group in others {
            let why = match catalog.map(|catalog| (catalog.listing(group), catalog.store(group))) {
                // A purged store has no changes that wait.
                Some((Listing::Purged { .. }, _)) => continue,
                Some((_, Some(_))) => "its archive is off",
                _ => "the cluster has no such store",
            };
            failed.insert(group, why.to_owned());
        }
        failed.into_iter().map(|(group, why)| (group.0, why)).collect()
    }

    async fn limited<T: Send + 'static>(
        &self,
        group: GroupId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let limiter =
            self.archive.limiter.of_store(&self.node.budget.account(group.0), Resource::Archive);
        limiter.next().await.run(work).await.ok()
    }

    /// See [`Archiver::finish`].
    pub(crate) async fn finish(&self, group: GroupId) -> bool {
        self.archive.archiver.finish(self, group).await
    }

    /// Brings this node's catalog up to date, and makes sure that it has a history. If the cluster
    /// has no recipients, it first gets those that a member knows.
    async fn begin_history(&self, recipients: &Recipients) -> Result<(), StoreError> {
        recipients.record_protection().await?;
        if self.catalog.group().await.reader.history() == 0 {
            self.node.features.require_base_level().await?;
            self.change_history(0).await?;
        }
        Ok(())
    }

    async fn change_history(&self, old: u64) -> Result<(), StoreError> {
        let new = new_incarnation().max(1);
        self.catalog.propose_change(Amendment::History { old, new }.encode()).await.map(drop)
    }

    /// See [`upload::Node::confirm_keep`].
    async fn confirmed_keep(&self, group: GroupId) -> Option<Duration> {
        let longest = self.retentions.longest().await;
        // An operator may have raised the store's own value while this member was cut off.
        let catalog = &self.catalog.barrier().await.ok()?.reader;
        // A lost or displaced store counts as deleted, and its archive may be its only copy.
        if catalog.store(group).is_some_and(|store| store.state() == State::Deleted) {
            return None;
        }
        // Its restore also reads the catalog and the manifests of its last moments.
        if group == CATALOG && catalog.stores().iter().any(|store| catalog.awaits_restore(store)) {
            return None;
        }
        let of_members = longest.map_or(Duration::MAX, |longest| longest.archive());
        self.periods(group, of_members)
            .map(|policy| policy.keep)
            .filter(|keep| *keep < Duration::MAX)
    }

    /// The policy of a group, if the members keep the archive for `keep_of_members`.
    fn periods(&self, group: GroupId, keep_of_members: Duration) -> Option<Policy> {
        let flags = self.node.config.archive.as_ref()?;
        if group == DEFAULT {
            return Some(Policy::new(DEFAULT_NAME, flags.interval, keep_of_members));
        }
        let catalog = &self.catalog.get()?.reader;
        let or = |seconds: u32, flag| {
            if seconds == 0 { flag } else { Duration::from_secs(seconds.into()) }
        };
        if group == CATALOG {
            // The restore of a store needs the catalog of the same moment.
            let settings = catalog
                .stores()
                .into_iter()
                .filter_map(|store| catalog.settings(GroupId(store.group)));
            let (interval, keep) =
                settings.fold((flags.interval, keep_of_members), |(interval, keep), of| {
                    (
                        interval.min(or(of.archive_interval_seconds, interval)),
                        keep.max(or(of.archive_keep_seconds, keep)),
                    )
                });
            return Some(Policy::new("(catalog)", interval, keep));
        }
        let (store, own) = (catalog.store(group)?, catalog.settings(group).unwrap_or_default());
        let (interval, keep) = (
            or(own.archive_interval_seconds, flags.interval),
            or(own.archive_keep_seconds, keep_of_members),
        );
        (!own.archive_off).then(|| Policy::new(&store.name, interval, keep))
    }
}

impl Uploads for Uploader {
    fn upload(&self, ids: Vec<u64>, awaits_keys: bool) -> BoxFuture<'_, Vec<(u64, String)>> {
        Box::pin(self.upload_now(ids, awaits_keys))
    }

    fn time_ms(&self) -> u64 {
        self.archive.archiver.now().0
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(fixed64, tag = "1")]
    from: u64,
    #[prost(message, required, tag = "2")]
    notice: Notice,
}

impl Call for Request {
    const FIELD: Field = Field::Archive;
    type Answer = Answer;
}

impl upload::Node for Uploader {
    fn id(&self) -> NodeId {
        NodeId(self.place.node)
    }

    fn members(&self) -> Vec<NodeId> {
        self.default.store.group.membership.borrow().nodes.values().copied().collect()
    }

    fn history(&self) -> Option<HistoryId> {
        Self::history(self).map(HistoryId)
    }

    fn replace_history(&self, old: HistoryId) -> BoxFuture<'_, ()> {
        // After a failure, the next upload finds the reason again.
        let old = old.0 ^ self.node.members.identity().cluster_id;
        Box::pin(async move { drop(self.change_history(old).await) })
    }

    fn policy(&self, group: GroupId) -> Option<Policy> {
        let mut policy = self.periods(group, self.retentions.longest_known().archive())?;
        policy.keys_version = self.encryption(group).map_or(0, |keys| keys.version);
        Some(policy)
    }

    fn confirm_keep(&self, group: GroupId) -> BoxFuture<'_, Option<Duration>> {
        Box::pin(self.confirmed_keep(group))
    }

    fn encryption(&self, group: GroupId) -> Option<Encryption> {
        // A purge removes the store's own recipients, so the store must still exist after the read.
        let catalog = &self.catalog.get()?.reader;
        let encryption = catalog.encryption(group);
        (group < FIRST || catalog.store(group).is_some()).then_some(encryption)
    }

    fn advance(&self, group: GroupId) -> BoxFuture<'_, ()> {
        let command = match group {
            CATALOG => Amendment::Cluster(ClusterChange::default()).encode(),
            _ => conclave_kv::command::raise_feature_level(1),
        };
        Box::pin(async move { drop(self.handle.propose(group, command).await) })
    }

    fn chosen(&self, group: GroupId) -> Slot {
        self.handle.committed(group)
    }

    fn leader(&self, group: GroupId) -> Option<NodeId> {
        let role = *self.handle.role(group)?.borrow();
        role.leader.filter(|leader| role.serving || leader.0 != self.place.node)
    }

    fn membership(&self, group: GroupId) -> Option<Membership> {
        Some(self.handle.membership(group)?.borrow().clone())
    }

    fn barrier(&self, group: GroupId) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.handle.read_barrier(group).await.is_ok() })
    }

    fn ask(&self, member: NodeId, notice: Notice) -> BoxFuture<'_, Option<Answer>> {
        let request = Request { from: self.place.node, notice };
        Box::pin(async move { calls::ask(&self.handle, member, &request).await })
    }

    fn logged(
        &self,
        group: GroupId,
        range: SlotRange,
        bytes_max: usize,
    ) -> BoxFuture<'_, Vec<Entry>> {
        let log = Arc::clone(&self.node.storage.wal);
        Box::pin(async move {
            match self.limited(group, move || log.read(group, range, bytes_max)).await {
                Some(Ok(LogSlice::Entries(entries))) => entries,
                _ => Vec::new(),
            }
        })
    }

    fn work(&self, group: GroupId, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.limited(group, work).await;
        })
    }
}
