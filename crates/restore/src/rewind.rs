//! `conclave archive rewind`: replaces stores by their own earlier data.
//!
//! The cluster builds all new stores while the old ones serve. One call then hands all names over,
//! and the member finishes this call even if the command is interrupted.

mod partners;

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Failure,
    arguments::Arguments,
    store::{calls, replace, upload::warnings},
    uploads::Uploaded,
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::{nodes_client::NodesClient, stores_client::StoresClient};
use conclave_api::errors::EtcdError;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Error;
use conclave_consensus::GroupId;
use tonic::Code;

use super::moment::Moment;
use super::source::{History, Source, bump_past, lineage};
use super::transfer::{Job, Target, Transfer, for_each, has_failure, origin};
use super::{AGAIN, CLOCKS, FAR, FORCE, FOREIGN, HISTORY, TOLERANCE, required};

/// For this time, a command with the same relative time can be a repetition.
const REPETITION_MAX: Duration = Duration::from_secs(3600);

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let names = required(arguments)?;
    if names.contains(&DEFAULT_NAME) {
        return Err("the store default cannot be replaced: use `conclave archive copy`".into());
    }
    let (mut moment, source) = (Moment::of(arguments, None)?, Source::open(arguments)?);
    let (target, is_again) = (Target::connect(arguments, &source, &names)?, arguments.is_on(AGAIN));
    if arguments.text(HISTORY.name).is_none() && !source.ids.contains(&target.history()) {
        return Err("this cluster does not write to this archive: check the URL and --endpoints, \
                    or add the --history of the cluster from which it was restored"
            .into());
    }
    let holder = |name: &&str| {
        replace::holder(&target.listed, name).ok_or_else(|| {
            format!(
                "the cluster has no store {name:?}: for a purged one, use `conclave archive copy`"
            )
        })
    };
    let tenants = names.iter().map(holder).collect::<Result<Vec<_>, _>>()?;
    let is_rewind = |origin: &pb::Origin| origin.replaces != 0 && !is_again;
    let origins = names.iter().filter_map(|name| target.origin(name));
    moment.resume(origins.filter(|origin| is_rewind(origin)), REPETITION_MAX);
    let uploaded = target.upload(&source, &tenants)?;
    if let Some(doubt) = moment.doubt(uploaded.ahead_ms).filter(|_| !arguments.is_on(CLOCKS)) {
        let remedy = format!("give --at by their clocks and add --{CLOCKS}, or use --revision");
        return Err(format!("{doubt}: {remedy}").into());
    }
    if !uploaded.unconfirmed.is_empty() {
        // Only the other stores can show the last transactions of a lost store.
        let others = target.listed.tenants.iter().filter(|tenant| !tenants.contains(tenant));
        target.upload(&source, &others.collect::<Vec<_>>())?;
    }
    let history = history_with(&source, &target, &tenants)?;
    let transfer = Transfer { arguments, history: &history, target: &target, moment: &moment };
    let is_unfinished = names.iter().any(|name| target.active(name).is_none());
    let mut jobs = Vec::new();
    for (name, tenant) in names.iter().zip(tenants) {
        let position = target.active(name).map(|_| transfer.position(name));
        let error = position.as_ref().and_then(|answer| answer.as_ref().err());
        let is_silent = error.is_some_and(|error| !is_denied(error));
        if is_silent && !arguments.is_on(FORCE) {
            return Err(format!(
                "the store {name} does not answer: start the members with its replicas, or add \
                 --force if they are lost"
            )
            .into());
        }
        let position = position.and_then(Result::ok);
        let earlier = transfer.earlier(name).filter(|origin| is_rewind(origin) && !is_silent);
        // A rewound store begins with its whole history compacted.
        let is_unused = position
            .as_ref()
            .is_some_and(|position| position.revision == position.compact_revision);
        if let Some(earlier) =
            earlier.as_ref().filter(|_| !moment.is_exact && !is_unfinished && !is_unused)
        {
            return Err(format!(
                "a command with the same --at has rewound {name} to {}, and clients have written \
                 since: to rewind the store once more, add --again",
                conclave_archive::Time(earlier.reached_ms)
            )
            .into());
        }
        let mut job = job(&transfer, tenant, earlier)?;
        job.source = position.map(|position| position.source);
        jobs.push(job);
    }
    // After an interruption, the unfinished stores are sealed. A store that still serves may have
    // had new transactions with the rewound one.
    if let Some(done) = jobs.iter().find(|job| job.earlier.is_some())
        && jobs.iter().any(|job| job.earlier.is_none() && target.active(&job.name).is_some())
    {
        let name = &done.name;
        return Err(format!("{name} was rewound without the others: add --again").into());
    }
    let list = |way, request| async move { NodesClient::new(way).list(request).await };
    if source.wait(target.client().ask(pb::ListNodesRequest {}, list))?.moves_stopped {
        return Err("a rewind needs new replicas: first run `conclave node resume-moves`".into());
    }
    transfer.plan(&mut jobs);
    check_uploads(&transfer, &mut jobs, &uploaded.unconfirmed);
    for job in jobs.iter_mut().filter(|_| !arguments.is_on(CLOCKS)) {
        if let Some(doubt) = job.outcome.doubt.take() {
            job.fail(format!("{doubt}: use --revision, or accept this with --{CLOCKS}"));
        }
    }
    partners::check(&transfer, &mut jobs, &uploaded.unconfirmed);
    if !transfer.is_dry() && !has_failure(&jobs) {
        for_each(&mut jobs, |job| transfer.prepare(job));
    }
    if !transfer.is_dry() && !has_failure(&jobs) {
        source.wait(replace::give_up(target.client(), &names))?;
        send_all(&transfer, &mut jobs)?;
        if has_failure(&jobs) {
            // After a failure, the next attempt removes the stores.
            let _ = source.wait(replace::give_up(target.client(), &names));
        }
        explain(&transfer, &mut jobs);
    }
    transfer.report(jobs, Vec::new())
}

/// The history of the cluster. After `--force-new-cluster`, the cluster writes a new history, and
/// only the earlier one has the stores that were lost. Both continue the same catalog.
fn history_with<'a>(
    source: &'a Source,
    target: &Target,
    tenants: &[&pb::Tenant],
) -> Result<History<'a>, Failure> {
    let has_all = |history: &History<'_>| {
        let archived = history.archive.groups();
        tenants.iter().all(|tenant| archived.contains(&GroupId(replace::id(tenant))))
    };
    let own = source.prefer(target.history())?;
    let is_deleted =
        |tenant: &&pb::Tenant| tenant.store.as_ref().is_some_and(|store| store.state == "deleted");
    if has_all(&own) || !tenants.iter().all(is_deleted) || catalog_of(&own).is_none() {
        return Ok(own);
    }
    let mut earlier = source.histories()?.into_iter().rev();
    Ok(earlier.find(|other| has_all(other) && catalog_of(other) == catalog_of(&own)).unwrap_or(own))
}

/// The random id of a history's catalog. `--force-new-cluster` keeps it.
fn catalog_of(history: &History<'_>) -> Option<u64> {
    history.newest().ok().map(|catalog| catalog.history())
}

/// Whether a tenant continues the store `from` of another history. Two clusters that were set up in
/// the same way have stores with the same names and ids.
fn descends(transfer: &Transfer<'_>, tenant: &pb::Tenant, from: GroupId) -> Result<bool, Failure> {
    let Transfer { history, target, .. } = *transfer;
    let own = history.source.history(target.history())?;
    let is_restored = origin(tenant).is_some_and(|origin| origin.history == history.id.0);
    let is_older = from.0 != replace::id(tenant) && !own.archive.groups().contains(&from);
    Ok(is_restored
        || catalog_of(&own).is_some_and(|id| is_older || catalog_of(history) == Some(id)))
}

fn job(
    transfer: &Transfer<'_>,
    tenant: &pb::Tenant,
    earlier: Option<pb::Origin>,
) -> Result<Job, Failure> {
    let Transfer { arguments, history, target, moment } = *transfer;
    let pb::Store { name, id, .. } = tenant.store.clone().unwrap_or_default();
    // A former store with the same name may have belonged to another tenant.
    let mut stores = lineage(id, tenant.settings.as_ref());
    if history.id != target.history() {
        stores.retain(|group| history.name(*group).is_ok_and(|archived| archived == name));
    }
    let from = match &earlier {
        Some(origin) => GroupId(origin.store),
        None if stores.is_empty() => {
            return Err(format!("the store {name} does not come from this --history").into());
        }
        None => history.choose(&name, &stores, moment)?,
    };
    if history.id != target.history()
        && !arguments.is_on(FOREIGN)
        && !descends(transfer, tenant, from)?
    {
        return Err(format!(
            "this --history has a store {name} too, but it seems to be of another cluster: check \
             --endpoints, or take its data with --{FOREIGN}"
        )
        .into());
    }
    let mut job = Job::new(&name, from, pb::CreateTenantRequest::default());
    job.origin().replaces = id;
    if arguments.is_on(FORCE) {
        let all = lineage(id, tenant.settings.as_ref());
        (job.bump, job.above) = (bump_past(&all, from, FAR), stores.first().copied());
    }
    if earlier.is_some() {
        let note = "this command has rewound it before: to discard the writes since, add --again";
        job.outcome.notes.push(note.to_owned());
    }
    (job.earlier, job.lineage) = (earlier, stores);
    Ok(job)
}

/// Refuses to discard changes from before the moment that only the running store has.
fn check_uploads(transfer: &Transfer<'_>, jobs: &mut [Job], stale: &[(u64, String)]) {
    let Transfer { arguments, history, target, moment } = *transfer;
    if arguments.is_on(FORCE)
        || arguments.text(TOLERANCE.name).is_some()
        || history.id != target.history()
    {
        return;
    }
    for job in jobs {
        if let Some((_, why)) = stale.iter().find(|(id, _)| *id == job.from.0)
            && let Some(reached) = job.cut.as_ref().map(|cut| cut.reached)
            && moment.is_after(reached)
        {
            job.fail(format!(
                "the archive ends at {reached}, and the store cannot upload the rest ({why}): try \
                 again, or accept the older data with --tolerance=5m"
            ));
        }
    }
}

/// Builds the new stores, and lets them take over the names.
fn send_all(transfer: &Transfer<'_>, jobs: &mut [Job]) -> Result<(), Failure> {
    let Transfer { arguments, history: History { source, .. }, target, .. } = *transfer;
    if jobs.len() > 1 && !target.can_hold(source)? {
        seal_all(transfer, jobs);
    }
    if !has_failure(jobs) {
        for_each(jobs, |job| transfer.send(job, "rewound"));
    }
    let ids: Vec<u64> = jobs.iter().filter_map(|job| job.held).collect();
    if ids.is_empty() || has_failure(jobs) {
        return Ok(());
    }
    let _step = source.progress.step("switching to the new data");
    // A loss of the cluster must not find a store that the archive has never seen.
    let Uploaded { unconfirmed: stale, .. } = match source.ids.contains(&target.history()) {
        true => {
            source.wait(conclave_admin::uploads::upload(target.client(), &ids)).unwrap_or_default()
        }
        false => Uploaded::default(),
    };
    let finished = source.wait(replace::finish(target.client(), ids, arguments.is_on(FORCE)));
    // After an error, the catalog shows which stores have taken over.
    let now = source.wait(calls::list(target.client(), ""));
    for job in jobs {
        let Some(id) = job.held else { continue };
        let is_new = |tenant: &&pb::Tenant| replace::id(tenant) == id;
        let served = match (&finished, &now) {
            (Ok(tenants), _) => tenants.iter().find(is_new),
            (_, Ok(listed)) => replace::holder(listed, &job.name).filter(is_new),
            _ => None,
        };
        match (served, &finished) {
            (Some(tenant), _) => {
                (job.cut, job.outcome.result) = (None, "rewound");
                job.outcome.notes.extend(warnings(tenant));
                job.outcome.notes.extend(stale.iter().filter(|entry| entry.0 == id).map(
                    |(_, why)| format!("the archive does not have the new store yet ({why})"),
                ));
                job.outcome.error = finished.as_ref().err().map(ToString::to_string);
            }
            (None, Err(error)) => job.fail(error),
            (None, Ok(_)) => job.fail("the member has not confirmed the new store"),
        }
    }
    Ok(())
}

/// Says what has become of the old stores.
fn explain(transfer: &Transfer<'_>, jobs: &mut [Job]) {
    let Transfer { history, target, moment, .. } = *transfer;
    let now = history.source.wait(calls::list(target.client(), "")).unwrap_or_default();
    for job in jobs.iter_mut().filter(|job| job.earlier.is_none()) {
        let id = job.origin().replaces;
        let old = now.tenants.iter().flat_map(|tenant| &tenant.store).find(|store| store.id == id);
        if job.outcome.result == "rewound" {
            job.outcome.notes.push(replace::undo_note(id));
        } else if old.is_some_and(|old| old.state == "deleted") {
            let why = job.outcome.error.take().unwrap_or_else(|| "another store failed".to_owned());
            // In a later attempt, `10m ago` can mean a time after the mistake.
            let at = moment.time().map(|time| format!(" with --at={time}")).unwrap_or_default();
            job.fail(format!(
                "{why}; the store does not serve now: repeat this command{at}, or give up with \
                 `conclave store undelete {id}`"
            ));
        }
    }
}

/// An older member replaces each store by itself, so all stores must be deleted first. Otherwise, a
/// transaction could change a rewound store together with a store that is about to be replaced.
fn seal_all(transfer: &Transfer<'_>, jobs: &mut [Job]) {
    let Transfer { arguments, history, target, .. } = *transfer;
    let delete = |way, request| async move { StoresClient::new(way).delete(request).await };
    for job in jobs.iter_mut().filter(|job| job.cut.is_some() && target.active(&job.name).is_some())
    {
        let request = pb::DeleteRequest { name: job.name.clone() };
        match history.source.wait(target.client().ask_once(request, delete)) {
            Ok(_) => {}
            // The catalog has recorded the deletion, but the store does not answer.
            Err(Error::Answered { code: Code::AlreadyExists, .. }) if arguments.is_on(FORCE) => {}
            Err(error) => return job.fail(error),
        }
    }
}

/// Whether the store has answered, but does not accept the caller.
fn is_denied(error: &Failure) -> bool {
    use conclave_client::Error::{Answered, Refused};
    matches!(
        error.downcast_ref(),
        Some(Refused(EtcdError::PermissionDenied) | Answered { code: Code::PermissionDenied, .. })
    )
}
