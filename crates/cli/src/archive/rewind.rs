//! `conclave archive rewind`: replaces stores by their own earlier data.
//!
//! The command replays all stores before it changes one. The member that receives a snapshot does
//! the replacement, and finishes it even if the command is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::{
    following_client::FollowingClient, nodes_client::NodesClient, stores_client::StoresClient,
};
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Error;
use conclave_consensus::GroupId;
use tonic::Code;

use super::moment::Moment;
use super::source::{Source, bump_past, lineage};
use super::transfer::{Job, Target, Transfer, for_each, has_failure};
use super::{AGAIN, FAR, FORCE, HISTORY, required};
use crate::Failure;
use crate::arguments::Arguments;
use crate::store::calls;

/// For this time, a command with the same relative time counts as a repetition.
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
    let is_rewind = |origin: &pb::Origin| origin.replaces != 0 && !is_again;
    let origins = names.iter().filter_map(|name| target.origin(name));
    moment.resume(origins.filter(|origin| is_rewind(origin)), REPETITION_MAX);
    let history = source.prefer(target.history())?;
    let transfer = Transfer { arguments, history: &history, target: &target, moment: &moment };
    let mut jobs = Vec::new();
    for name in names {
        let is_silent = target.active(name).is_some() && !answers(&transfer, name)?;
        if is_silent && !arguments.is_on(FORCE) {
            return Err(format!(
                "the store {name} does not answer: start the members with its replicas, or add \
                 --force if they are lost"
            )
            .into());
        }
        let earlier = transfer.earlier(name).filter(|origin| is_rewind(origin) && !is_silent);
        jobs.push(job(&transfer, name, earlier)?);
    }
    // After an interruption, the unfinished stores are sealed. A store that still serves may have
    // had new transactions with the rewound one.
    if let Some(done) = jobs.iter().find(|job| job.earlier.is_some())
        && jobs.iter().any(|job| job.earlier.is_none() && target.active(&job.name).is_some())
    {
        let name = &done.name;
        return Err(format!("{name} was rewound without the others: add --again").into());
    }
    // A member would refuse the imports only after the stores are sealed.
    let list = |way, request| async move { NodesClient::new(way).list(request).await };
    if source.wait(target.client().ask(pb::ListNodesRequest {}, list))?.moves_stopped {
        return Err("a rewind needs new replicas: first run `conclave node resume-moves`".into());
    }
    transfer.plan(&mut jobs);
    if !transfer.is_dry() && !has_failure(&jobs) {
        for_each(&mut jobs, |job| transfer.prepare(job));
    }
    if transfer.is_dry() || has_failure(&jobs) {
        return transfer.report(jobs, Vec::new());
    }
    if jobs.len() > 1 {
        seal_all(&transfer, &mut jobs);
    }
    if !has_failure(&jobs) {
        for_each(&mut jobs, |job| transfer.send(job, "rewound"));
    }
    let now = source.wait(calls::list(target.client(), "")).unwrap_or_default();
    for job in jobs.iter_mut().filter(|job| job.earlier.is_none()) {
        let id = job.origin().replaces;
        let old = now.tenants.iter().flat_map(|of| &of.store).find(|store| store.id == id);
        if job.outcome.result == "rewound" {
            job.outcome.notes.push(format!(
                "to read the replaced data, run `conclave store undelete {id} --new-name=NAME`"
            ));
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
    transfer.report(jobs, Vec::new())
}

/// Whether a store has a quorum. Also true if the operator may not ask the store.
fn answers(transfer: &Transfer<'_>, name: &str) -> Result<bool, Failure> {
    let store = transfer.target.client().in_store(name)?.as_administrator();
    let ask = |way, request| async move { FollowingClient::new(way).position(request).await };
    let answer = transfer.history.source.wait(store.ask(pb::FollowPositionRequest::default(), ask));
    Ok(answer.err().is_none_or(|error| error.reason().contains("permission denied")))
}

fn job(transfer: &Transfer<'_>, name: &str, earlier: Option<pb::Origin>) -> Result<Job, Failure> {
    let Transfer { arguments, history, target, moment } = *transfer;
    // An interrupted rewind, or the loss of all replicas, leaves a store deleted.
    let deleted = target.listed.tenants.iter().rfind(|tenant| {
        tenant.store.as_ref().is_some_and(|store| store.name == name && store.state == "deleted")
            && tenant.settings.as_ref().is_none_or(|settings| settings.replaced_by == 0)
    });
    let tenant = target.active(name).or(deleted).ok_or_else(|| {
        format!("the cluster has no store {name:?}: for a purged one, use `conclave archive copy`")
    })?;
    let id = tenant.store.as_ref().map_or(0, |store| store.id);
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
        None => history.choose(name, &stores, moment)?,
    };
    let mut job = Job::new(name, from, pb::CreateTenantRequest::default());
    job.origin().replaces = id;
    if arguments.is_on(FORCE) {
        let all = lineage(id, tenant.settings.as_ref());
        (job.bump, job.above) = (bump_past(&all, from, FAR), stores.first().copied());
    }
    if earlier.is_some() {
        let note = "this command has rewound it before: to discard the writes since, add --again";
        job.outcome.notes.push(note.to_owned());
    }
    job.earlier = earlier;
    Ok(job)
}

/// Deletes all stores before the first one returns. Otherwise, a transaction could change a rewound
/// store together with a store whose data is about to be replaced.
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
