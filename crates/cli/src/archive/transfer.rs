//! Brings archived stores into a running cluster.
//!
//! A command keeps no state of its own. The catalog records the origin of each restored store, and
//! a repeated command reads there what is left to do.

use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_archive::{Cut, HistoryId, Time};
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;
use conclave_consensus::GroupId;

use super::DRY_RUN;
use super::moment::Moment;
use super::report::{self, Outcome};
use super::source::{History, Source};
use crate::Failure;
use crate::arguments::Arguments;
use crate::connection::Connection;
use crate::output::{Format, bytes, notice};
use crate::store::upload::Upload;
use crate::store::{CHANGE_TIMEOUT, calls};

/// Maximum number of stores that are replayed or sent at the same time.
const WORKERS_MAX: usize = 4;
/// Maximum time to wait for an import that an interrupted command has begun.
const IMPORT_MAX: Duration = Duration::from_secs(300);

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
        let connection = Connection::of(arguments)?;
        let (mut clients, mut endpoints) = (Vec::new(), connection.endpoints().to_vec());
        for _ in 0..endpoints.len() {
            let client = source.wait(connection.client_of(endpoints.clone(), CHANGE_TIMEOUT))?;
            clients.push(client.in_store(DEFAULT_NAME)?);
            endpoints.rotate_left(1);
        }
        let began = Instant::now();
        loop {
            let listed = source.wait(calls::list(&clients[0], ""))?;
            let restored = listed.tenants.iter().filter(|tenant| origin(tenant).is_some());
            let Some(pb::Store { name, id, .. }) = restored.flat_map(|of| &of.store).find(|of| {
                of.state == "incomplete" && (names.is_empty() || names.contains(&&*of.name))
            }) else {
                return Ok(Self { clients, turn: AtomicUsize::new(0), listed });
            };
            let text = format!(
                "{name}: an earlier import has not ended; if its member is lost, run `conclave \
                 store purge {id}`"
            );
            if began.elapsed() > IMPORT_MAX {
                return Err(text.into());
            }
            notice(&text);
            thread::sleep(Duration::from_secs(2));
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.clients[self.turn.fetch_add(1, Relaxed) % self.clients.len()]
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
    /// The origin of the store, if an earlier attempt has restored it.
    pub(super) earlier: Option<pb::Origin>,
    /// `None` if nothing is left to do.
    pub(super) cut: Option<Cut>,
    upload: Option<Upload>,
    pub(super) outcome: Outcome,
}

impl Job {
    pub(super) fn new(name: &str, from: GroupId, mut request: pb::CreateTenantRequest) -> Self {
        let (outcome, name) = (Outcome::new(name, "planned"), name.to_owned());
        request.store.get_or_insert_default().name.clone_from(&name);
        let (above, earlier, cut, upload) = (None, None, None, None);
        Self { name, from, request, bump: 0, above, earlier, cut, upload, outcome }
    }

    pub(super) fn origin(&mut self) -> &mut pb::Origin {
        self.request.settings.get_or_insert_default().origin.get_or_insert_default()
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
    thread::scope(|scope| {
        for _ in 0..WORKERS_MAX {
            scope.spawn(|| {
                while let Some(job) = next() {
                    if let Err(error) = step(job) {
                        job.fail(error);
                    }
                }
            });
        }
    });
}

/// What the jobs of one command share.
pub(super) struct Transfer<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) history: &'a History<'a>,
    pub(super) target: &'a Target,
    pub(super) moment: &'a Moment,
}

impl Transfer<'_> {
    pub(super) fn is_dry(&self) -> bool {
        self.arguments.is_on(DRY_RUN.name)
    }

    /// The origin of the store with this name, if the same command has restored it.
    pub(super) fn earlier(&self, name: &str) -> Option<pb::Origin> {
        let origin = self.target.origin(name)?;
        (origin.history == self.history.id.0 && self.moment.has_made(origin))
            .then(|| origin.clone())
    }

    /// Chooses the cuts. The stores of an earlier attempt take part, so that each attempt gets the
    /// same cuts.
    pub(super) fn plan(&self, jobs: &mut [Job]) {
        let Self { history, moment, .. } = *self;
        let at = moment.time().map_or_else(|| moment.request.clone(), |time| time.to_string());
        notice(&format!("reading the history {} at {at}", history.id));
        for problem in history.archive.problems() {
            notice(&format!("warning: {problem}"));
        }
        let mut groups: Vec<_> = jobs.iter().map(|job| job.from).collect();
        groups.sort();
        groups.dedup();
        if jobs.iter().all(|job| job.earlier.is_some()) {
            groups.clear();
        }
        let has_work = jobs.iter().any(|job| job.earlier.is_none() && job.name != DEFAULT_NAME);
        let cuts = history.source.wait(history.archive.plan(&groups, moment.at, &moment.tolerance));
        for job in jobs {
            let cut = cuts.iter().find(|(group, _)| *group == job.from).map(|(_, cut)| cut);
            match (&job.earlier, cut) {
                (Some(earlier), Some(Ok(cut))) if has_work && earlier.slot != cut.slot.0 => job
                    .fail(format!(
                        "an earlier attempt has restored it as of {}, but the other stores need \
                         {}: if it shares transactions with them, run `conclave store delete {}` \
                         and repeat this command",
                        Time(earlier.reached_ms),
                        cut.reached,
                        job.name
                    )),
                (Some(earlier), _) => {
                    job.outcome.result = "unchanged";
                    job.outcome.archived_id = Some(earlier.store);
                    job.outcome.reached = Some(Time(earlier.reached_ms).to_string());
                }
                (None, Some(Ok(cut))) => {
                    let notes = std::mem::take(&mut job.outcome.notes);
                    job.outcome = Outcome::planned(&job.name, cut, history, moment);
                    job.outcome.notes.extend(notes);
                    job.cut = Some(cut.clone());
                    let origin = job.origin();
                    (origin.history, origin.store) = (history.id.0, cut.group.0);
                    (origin.slot, origin.reached_ms) = (cut.slot.0, cut.reached.0);
                    origin.requested_ms = moment.time().map_or(0, |time| time.0);
                    origin.request.clone_from(&moment.request);
                }
                (None, Some(Err(error))) => job.fail(error),
                (None, None) => job.fail(conclave_archive::Error::NotArchived),
            }
        }
    }

    /// Replays a store into a temporary snapshot.
    pub(super) fn prepare(&self, job: &mut Job) -> Result<(), Failure> {
        let (Some(cut), source) = (&job.cut, self.history.source) else { return Ok(()) };
        let last = job.above.and_then(|group| self.history.last_revision(&job.name, group));
        let store = self.history.replay(&job.name, cut)?;
        let mut out = BufWriter::with_capacity(1 << 20, source.scratch()?);
        source.write(&store, &mut out)?;
        let file = Arc::new(out.into_inner().map_err(|error| error.into_error())?.file);
        let later = last.map_or(0, |last| (last - store.revision()).max(0));
        let bump_revision = job.bump.saturating_add_signed(later);
        job.upload = Some(Upload { file, bump_revision, source: Bytes::new() });
        job.outcome.revision = Some(store.revision());
        Ok(())
    }

    /// Creates a store from its prepared snapshot.
    pub(super) fn send(&self, job: &mut Job, result: &'static str) -> Result<(), Failure> {
        let Some(upload) = job.upload.take() else { return Ok(()) };
        notice(&format!("{}: sending {}", job.name, bytes(upload.file.metadata()?.len())));
        let (client, source) = (self.target.client(), self.history.source);
        // This call finds a member that answers, and renews the login. The upload has one attempt.
        source.wait(calls::list(client, DEFAULT_NAME))?;
        source.wait(upload.send(client, job.request.clone()))?;
        notice(&format!("{}: {result}", job.name));
        (job.cut, job.outcome.result) = (None, result);
        Ok(())
    }

    pub(super) fn report(&self, jobs: Vec<Job>, others: Vec<Outcome>) -> Result<ExitCode, Failure> {
        let outcome = |job: Job| match job.cut {
            Some(_) if !self.is_dry() => Outcome::new(&job.name, "skipped"),
            _ => job.outcome,
        };
        let all: Vec<_> = jobs.into_iter().map(outcome).chain(others).collect();
        report::print(self.arguments, &all)
    }
}
