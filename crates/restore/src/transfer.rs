//! Brings archived stores into a running cluster.
//!
//! A command keeps no state of its own. The catalog records the origin of each restored store, and
//! a repeated command reads there what is left to do.

use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use conclave_admin::{
    Failure,
    advice::advise,
    arguments::Arguments,
    output::{Format, bytes, notice},
    progress::{FOR_CLUSTER, Progress},
    store::{
        calls, clients, observe, replace,
        upload::{Past, Upload, still_standby, warnings},
    },
    uploads::Uploaded,
};
use conclave_api::{conclave::v1 as pb, etcdserverpb::RangeRequest};
use conclave_archive::{At, Cut, HistoryId, Restored, Time};
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_client::Client;
use conclave_consensus::{GroupId, node_mutant};
use conclave_datadir::{large_file::Temporary, snapshot_file::Protection};
use conclave_kv::snapshot_file::revision_after;
use conclave_platform::thread;
use conclave_runtime::utc;
use prost::Message as _;
use tokio::time::Instant;

use super::BUMP;
use super::moment::Moment;
use super::plan::{
    Occupant, Options, Refusal,
    store::{Drift, Existing, keep},
};
use super::report::{self, Outcome, with_remedy};
use super::source::{History, Source, lineage};
use super::users::Owner;

/// Maximum number of stores in progress. Most of them wait for their replicas.
const WORKERS_MAX: usize = 12;
/// Maximum time to wait for an import that an interrupted command has begun.
const IMPORT_MAX: Duration = Duration::from_secs(300);
/// The result for a store of an earlier attempt whose keys have changed since.
const KEPT: &str = "kept";

/// The cluster that gets the stores.
pub(super) struct Target {
    /// Each client has another first endpoint, so that the members share the imports.
    clients: Vec<Client>,
    turn: AtomicUsize,
    pub(super) listed: pb::ListTenantsResponse,
}

impl Target {
    /// Connects, and waits for the running imports of stores with these names. Without names, waits
    /// for all imports from an archive.
    pub(super) fn connect(
        arguments: &Arguments,
        source: &Source,
        names: &[&str],
    ) -> Result<Self, Failure> {
        Format::of(arguments)?;
        let _step = Progress::begin(FOR_CLUSTER);
        let clients = source.wait(clients(arguments))?;
        let began = Instant::now();
        loop {
            let listed = source.wait(calls::list(&clients[0], ""))?;
            // The successor of a store is in nobody's way, and the next rewind removes it.
            let is_new =
                |tenant: &&pb::Tenant| origin(tenant).is_some_and(|origin| origin.replaces == 0);
            let restored = listed.tenants.iter().filter(is_new);
            let Some(pb::Store { name, id, .. }) =
                restored.flat_map(|tenant| &tenant.store).find(|store| {
                    store.state == "incomplete"
                        && (names.is_empty() || names.contains(&&*store.name))
                })
            else {
                return Ok(Self { clients, turn: AtomicUsize::new(0), listed });
            };
            let refusal = Refusal::ImportRuns { name: name.clone(), id: *id };
            if began.elapsed() > IMPORT_MAX {
                return Err(refusal.into());
            }
            advise(&refusal.to_string(), arguments);
            thread::sleep(Duration::from_secs(2));
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.clients[self.turn.fetch_add(1, Relaxed) % self.clients.len()]
    }

    /// Lets the cluster upload what these stores and their ancestors have not uploaded yet.
    pub(super) fn upload(
        &self,
        source: &Source,
        tenants: &[&pb::Tenant],
    ) -> Result<Uploaded, Failure> {
        if node_mutant!(RewindWithoutUpload) || !source.ids.contains(&self.history()) {
            return Ok(Uploaded::default());
        }
        let of_tenant =
            |tenant: &&pb::Tenant| lineage(replace::id(tenant), tenant.settings.as_ref());
        let mut ids: Vec<u64> = tenants.iter().flat_map(of_tenant).map(|group| group.0).collect();
        ids.retain(|id| self.listed.tenants.iter().any(|tenant| replace::id(tenant) == *id));
        // An empty list would mean all stores.
        ids.push(DEFAULT.0);
        source.wait(conclave_admin::uploads::upload(self.client(), &ids))
    }

    pub(super) fn history(&self) -> HistoryId {
        HistoryId(self.listed.archive_history)
    }

    pub(super) fn active(&self, name: &str) -> Option<&pb::Tenant> {
        let is_it = |store: &pb::Store| store.name == name && store.state == "active";
        self.listed.tenants.iter().find(|tenant| tenant.store.as_ref().is_some_and(is_it))
    }

    pub(super) fn origin(&self, name: &str) -> Option<&pb::Origin> {
        origin(self.active(name)?)
    }
}

pub(super) fn origin(tenant: &pb::Tenant) -> Option<&pb::Origin> {
    tenant.settings.as_ref()?.origin.as_ref()
}

/// The work for one store.
pub(super) struct Job {
    pub(super) name: String,
    /// The archived store that has the data.
    pub(super) from: GroupId,
    pub(super) request: pb::CreateTenantRequest,
    pub(super) bump: u64,
    /// The archived store to whose last revision `bump` is added. By default, it is added to the
    /// restored revision.
    pub(super) above: Option<GroupId>,
    /// Whether the store must also begin above the revisions of earlier restores.
    pub(super) continues: bool,
    /// The store whose newest users the new store gets. With `None`, it has those of the moment.
    pub(super) users_of: Option<Owner>,
    /// The origin of the store, if an earlier attempt has restored it.
    pub(super) earlier: Option<pb::Origin>,
    /// A flag of this attempt whose value that store does not have.
    pub(super) unmet: Option<&'static str>,
    /// The archived stores that the new store continues, newest first.
    pub(super) lineage: Vec<GroupId>,
    /// The encoded source that the new store follows, or nothing. With `None`, the archive decides.
    pub(super) source: Option<Bytes>,
    /// The id of the new store, while it waits to replace the old one.
    pub(super) held: Option<u64>,
    /// `None` if nothing is left to do.
    pub(super) cut: Option<Cut>,
    protection: Protection,
    upload: Option<Upload>,
    pub(super) outcome: Outcome,
}

impl Job {
    pub(super) fn new(name: &str, from: GroupId, mut request: pb::CreateTenantRequest) -> Self {
        let (outcome, name) = (Outcome::new(name, "planned"), name.to_owned());
        request.store.get_or_insert_default().name.clone_from(&name);
        let (above, earlier, cut, upload) = (None, None, None, None);
        let (lineage, source, held) = (vec![from], None, None);
        Self {
            name,
            from,
            request,
            bump: 0,
            above,
            continues: false,
            users_of: None,
            earlier,
            unmet: None,
            lineage,
            source,
            held,
            cut,
            protection: Protection::default(),
            upload,
            outcome,
        }
    }

    pub(super) fn origin(&mut self) -> &mut pb::Origin {
        self.request.settings.get_or_insert_default().origin.get_or_insert_default()
    }

    /// The first revision of the new store, if `last` is the newest one in the archive.
    pub(super) fn first_revision(&self, last: i64) -> i64 {
        match self.continues {
            true => revision_after(last, self.bump, utc::now_ms()),
            false => last.saturating_add_unsigned(self.bump),
        }
    }

    /// Ends a job of a dry run that the real run would carry out.
    pub(super) fn end_as_planned(&mut self) {
        self.cut = None;
        self.upload = None;
    }

    /// Ends the job of a store that an earlier attempt has restored. `holds` says whether the store
    /// still has the restored keys.
    pub(super) fn leave(&mut self, holds: bool) {
        self.cut = None;
        self.outcome.result = if holds { "unchanged" } else { KEPT };
        if !holds {
            let note = "an earlier attempt has restored it, and its keys can have changed since";
            self.outcome.notes.push(note.to_owned());
        }
        if let Some(earlier) = &self.earlier {
            self.outcome.archived_id = Some(earlier.store);
            self.outcome.reached = Some(Time(earlier.reached_ms).to_string());
        }
    }

    pub(super) fn fail(&mut self, error: impl std::fmt::Display) {
        (self.cut, self.outcome) = (None, Outcome::failed(&self.name, error));
    }
}

pub(super) fn has_failure(jobs: &[Job]) -> bool {
    jobs.iter().any(|job| job.outcome.error.is_some())
}

/// Runs a step for each job that has work left. A failure ends only its own job.
pub(super) fn for_each(jobs: &mut [Job], step: impl Fn(&mut Job) -> Result<(), Failure> + Sync) {
    let open = Mutex::new(jobs.iter_mut().filter(|job| job.cut.is_some()));
    let next = || open.lock().ok()?.next();
    thread::run_on_many(WORKERS_MAX, &|| {
        while let Some(job) = next() {
            if let Err(error) = step(job) {
                job.fail(error);
            }
        }
    });
}

/// What the jobs of one command share.
pub(super) struct Transfer<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) options: Options,
    pub(super) history: &'a History<'a>,
    pub(super) target: &'a Target,
    pub(super) moment: &'a Moment,
}

impl Transfer<'_> {
    /// The origin of the store with this name, if the same command has restored it.
    pub(super) fn earlier(&self, name: &str) -> Option<pb::Origin> {
        let origin = self.target.origin(name)?;
        (origin.history == self.history.id.0 && self.moment.has_made(origin))
            .then(|| origin.clone())
    }

    pub(super) fn is_readable(&self, name: &str) -> bool {
        let source = self.history.source;
        let _step = Progress::begin(&format!("{name}: checking the present data"));
        source.wait(observe::is_readable(self.target.client(), name)).unwrap_or(false)
    }

    /// Whether the running store with this name has the keys of a restored one.
    pub(super) fn has_keys_of(&self, name: &str, restored: &Restored) -> bool {
        let (key, revision) = (Bytes::from_static(b"\0"), restored.revision());
        let all = RangeRequest {
            range_end: key.clone(),
            key,
            revision,
            count_only: true,
            ..RangeRequest::default()
        };
        restored.reader().range(&all).is_ok_and(|all| {
            let asked = observe::has_only(self.target.client(), name, all.count, revision);
            self.history.source.wait(asked).unwrap_or(false)
        })
    }

    /// Like [`has_keys_of`](Self::has_keys_of), for a store that is not replayed yet.
    pub(super) fn has_keys_at(&self, name: &str, cut: &Cut) -> bool {
        self.history.replay(name, cut).is_ok_and(|restored| self.has_keys_of(name, &restored))
    }

    /// Whether `--bump-revision` is above the revision of a store. A standby is never bumped.
    pub(super) fn lacks_bump(&self, name: &str) -> bool {
        let Ok(Some(bump)) = self.arguments.value::<i64>(BUMP) else { return false };
        let Some(tenant) = self.target.active(name) else { return false };
        match self.history.source.wait(observe::condition(self.target.client(), tenant)) {
            Ok(observe::Condition::Serves(now)) => now.source.is_empty() && now.revision < bump,
            _ => false,
        }
    }

    /// Ends the jobs for new stores whose replicas the cluster cannot create.
    pub(super) fn check_room(&self, jobs: &mut [Job]) -> Result<(), Failure> {
        let nodes = self.history.source.wait(observe::nodes(self.target.client()))?;
        for job in jobs.iter_mut().filter(|job| job.cut.is_some() && job.name != DEFAULT_NAME) {
            let replicas = job.request.store.as_ref().map_or(0, |store| store.replica_count);
            let pool = observe::checked_pool(job.request.settings.as_ref());
            if let Err(error) = nodes.check_room(replicas, pool) {
                job.fail(error);
            }
        }
        Ok(())
    }

    /// Chooses the cuts. The stores of an earlier attempt take part, so that each attempt gets the
    /// same cuts.
    pub(super) fn find_cuts(&self, jobs: &mut [Job]) {
        let Self { options, history, moment, .. } = *self;
        let at = moment.time().map_or_else(|| moment.request.clone(), |time| time.to_string());
        notice(&format!("reading the history {} at {at}", history.id));
        for problem in history.archive.problems() {
            notice(&format!("warning: {problem}"));
        }
        let mut groups: Vec<_> = jobs.iter().map(|job| job.from).collect();
        groups.sort();
        groups.dedup();
        let has_work = jobs.iter().any(|job| job.earlier.is_none() && job.name != DEFAULT_NAME);
        let cuts = history.source.wait(history.archive.plan(&groups, moment.at, &moment.tolerance));
        for job in jobs {
            let cut = cuts.iter().find(|(group, _)| *group == job.from).map(|(_, cut)| cut);
            match (&job.earlier, cut) {
                (Some(earlier), cut) => {
                    let cut = cut.and_then(|cut| cut.as_ref().ok());
                    let existing = Existing {
                        name: &job.name,
                        reached: Time(earlier.reached_ms),
                        drift: self.drift(earlier, cut),
                        unmet: job.unmet.or_else(|| self.lacks_bump(&job.name).then_some(BUMP)),
                        is_readable: self.is_readable(&job.name),
                    };
                    match keep(&existing, has_work) {
                        Ok(()) => {
                            let holds = cut.is_some_and(|cut| self.has_keys_at(&job.name, cut));
                            job.leave(holds);
                        }
                        Err(refusal) => job.fail(refusal),
                    }
                }
                (None, Some(Ok(cut))) => {
                    let notes = std::mem::take(&mut job.outcome.notes);
                    match Outcome::planned(&job.name, cut, history, moment, options) {
                        Ok(outcome) => job.outcome = outcome,
                        Err(refusal) => {
                            job.fail(refusal);
                            continue;
                        }
                    }
                    job.outcome.notes.extend(notes);
                    job.cut = Some(cut.clone());
                    let origin = job.origin();
                    (origin.history, origin.store) = (history.id.0, cut.group.0);
                    (origin.slot, origin.reached_ms) = (cut.slot.0, cut.reached.0);
                    origin.requested_ms = moment.time().map_or(0, |time| time.0);
                    origin.request.clone_from(&moment.request);
                }
                (None, Some(Err(error))) => job.fail(with_remedy(error)),
                (None, None) => job.fail(conclave_archive::Error::NotArchived),
            }
        }
    }

    fn drift(&self, earlier: &pb::Origin, cut: Option<&Cut>) -> Drift {
        let Some(cut) = cut.filter(|cut| cut.slot.0 != earlier.slot) else { return Drift::None };
        let has_other_keys = !self.moment.is_exact
            && earlier.slot < cut.slot.0
            && !self.history.is_same(earlier.slot, cut);
        if has_other_keys { Drift::Keys(cut.reached) } else { Drift::Position(cut.reached) }
    }

    /// Finds the protection of each open job. Call this before [`prepare`](Self::prepare), whose
    /// workers must not wait for each other's replay of the catalog.
    pub(super) fn find_protections(&self, jobs: &mut [Job]) {
        for job in jobs.iter_mut().filter(|job| job.cut.is_some()) {
            match self.history.protection(job.from, self.moment) {
                Ok(protection) => job.protection = protection.unwrap_or_default(),
                Err(error) => job.fail(error),
            }
        }
    }

    /// Replays and sends new stores. Only those in progress take temporary space. A dry run replays
    /// them too, because nothing else finds each missing key and each damaged object.
    pub(super) fn create_all(&self, jobs: &mut [Job], result: &'static str) {
        self.find_protections(jobs);
        for_each(jobs, |job| {
            self.prepare(job)?;
            if self.options.dry_run {
                job.end_as_planned();
                return Ok(());
            }
            self.send(job, result)
        });
    }

    /// Replays a store into a temporary snapshot.
    pub(super) fn prepare(&self, job: &mut Job) -> Result<(), Failure> {
        let (Some(cut), source) = (&job.cut, self.history.source) else { return Ok(()) };
        let _turn = source.turn();
        if self.options.dry_run && node_mutant!(DryRunSkipsReplay) {
            return Ok(());
        }
        let last = job.above.and_then(|group| self.history.last_revision(&job.name, group));
        let store = self.history.replay(&job.name, cut)?;
        let follows = self.source_of(job, &store)?;
        let users = match job.users_of.map(|owner| owner.users(self, job, &store)).transpose() {
            // The member takes the users of the old store's replicas, or refuses.
            Err(_) if job.origin().replaces != 0 => None,
            users => users?,
        };
        let past = Past {
            continues: self.arguments.text(BUMP).map(|_| false),
            old_users: self.options.old_users,
            has_newest_users: users.is_some(),
        };
        let mut out = BufWriter::with_capacity(1 << 20, source.scratch()?);
        let protection = job.protection.clone();
        source.write(&job.name, &store, users, &protection, &mut out)?;
        let file = Arc::new(out.into_inner().map_err(|error| error.into_error())?.file);
        let last = last.unwrap_or(0).max(store.revision());
        let mut bump_revision = job.first_revision(last).abs_diff(store.revision());
        if !follows.is_empty() {
            // A standby needs the revisions of its source.
            bump_revision = 0;
            job.outcome.notes.push(still_standby(&job.name));
        }
        job.upload = Some(Upload { file, bump_revision, source: follows, past, protection });
        job.outcome.revision = Some(store.revision());
        Ok(())
    }

    /// The encoded source that a restored store follows, or nothing. Only a promotion opens a
    /// standby, so the newest known state of the store decides.
    fn source_of(&self, job: &Job, store: &Restored) -> Result<Bytes, Failure> {
        if node_mutant!(RestoreOpensStandby) {
            return Ok(Bytes::new());
        }
        let then = store.reader().following();
        let source = job.source.clone().unwrap_or_else(|| {
            let is_earlier = then.is_some() && self.moment.at != At::Latest;
            let newest = job.lineage.first().filter(|_| is_earlier);
            let newest = newest.and_then(|group| self.history.latest(&job.name, *group).ok());
            let following = newest.map_or_else(|| then.clone(), |store| store.reader().following());
            following
                .and_then(|following| following.source)
                .map(|source| source.encode_to_vec().into())
                .unwrap_or_default()
        });
        if then.is_some_and(|following| following.is_partial) {
            return Err(Refusal::PartialStandby.into());
        }
        Ok(source)
    }

    /// Creates a store from its prepared snapshot.
    pub(super) fn send(&self, job: &mut Job, result: &'static str) -> Result<(), Failure> {
        let Some(upload) = job.upload.take() else { return Ok(()) };
        let _space = Temporary(upload.file.try_clone()?);
        notice(&format!("{}: sending {}", job.name, bytes(upload.file.metadata()?.len())));
        let (client, source) = (self.target.client(), self.history.source);
        // This call finds a member that answers, and renews the login. The upload has one attempt.
        source.wait(calls::list(client, DEFAULT_NAME))?;
        let tenant = match job.origin().replaces {
            0 => source.wait(upload.send(client, job.request.clone()))?,
            _ => source.wait(upload.hold(client, job.request.clone()))?,
        };
        if let Some(store) = tenant.store.as_ref().filter(|store| store.state == "incomplete") {
            job.held = Some(store.id);
            return Ok(());
        }
        job.outcome.notes.extend(warnings(&tenant));
        notice(&format!("{}: {result}", job.name));
        (job.cut, job.outcome.result) = (None, result);
        Ok(())
    }

    pub(super) fn report(&self, jobs: Vec<Job>, others: Vec<Outcome>) -> Result<ExitCode, Failure> {
        let outcome = |job: Job| match job.cut {
            Some(_) => Outcome::new(&job.name, "skipped"),
            _ => job.outcome,
        };
        let mut all: Vec<_> = jobs.into_iter().map(outcome).chain(others).collect();
        // Stores in use must not stop an interrupted command. But if nothing else was left to do,
        // the operator has asked for their data.
        if all.iter().all(|outcome| matches!(outcome.result, "unchanged" | "skipped" | KEPT)) {
            for outcome in all.iter_mut().filter(|outcome| outcome.result == KEPT) {
                let refusal = match &*outcome.name {
                    DEFAULT_NAME => Refusal::DefaultInUse(Occupant::Clients, self.history.id),
                    name => Refusal::Changed(name.to_owned()),
                };
                *outcome = Outcome::failed(&outcome.name, refusal);
            }
        }
        report::print(self.arguments, &all)
    }
}
