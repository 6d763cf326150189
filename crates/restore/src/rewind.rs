//! `conclave archive rewind`: replaces stores by their own earlier data.
//!
//! The cluster builds all new stores while the old ones serve. One call then hands all names over,
//! and the member finishes this call even if the command is interrupted.

mod execute;
mod partners;

use std::{process::ExitCode, time::Duration};

use conclave_admin::{
    Failure,
    arguments::Arguments,
    store::{
        observe::{self, Condition},
        replace,
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_archive::Time;
use conclave_consensus::{GroupId, node_mutant};
use conclave_runtime::utc;

use super::moment::Moment;
use super::plan::rewind::{Descent, Earlier, Facts, Loss, Store, accept, holders, plan};
use super::source::{History, Source, bump_past, lineage};
use super::transfer::{Job, Target, Transfer, for_each, has_failure, origin};
use super::users::Owner;
use super::{FAR, options, required};

/// A relative time such as `1d ago` keeps its first meaning for at most this long.
const REPETITION_MAX: Duration = Duration::from_secs(3600);

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let options = options(arguments);
    let names = required(arguments)?;
    let mut moment = Moment::of(arguments, None)?;
    let source = Source::open(arguments)?;
    let target = Target::connect(arguments, &source, &names)?;
    let tenants = holders(&names, &target.listed, source.ids.contains(&target.history()), options)?;
    if let Some(time) = moment.time().filter(|_| !options.again) {
        // `10m ago` can be a repetition for ten minutes. Later, it is a time of the rewound store.
        let age = Time(utc::now_ms()).since(time).min(REPETITION_MAX);
        let origins = names.iter().filter_map(|name| target.origin(name));
        moment.resume(origins.filter(|origin| origin.replaces != 0), age);
    }
    let uploaded = target.upload(&source, &tenants)?;
    if !uploaded.unconfirmed.is_empty() {
        // Only the other stores can show the last transactions of a lost store.
        let others = target.listed.tenants.iter().filter(|tenant| !tenants.contains(tenant));
        target.upload(&source, &others.collect::<Vec<_>>())?;
    }
    let history = history_with(&source, &target, &tenants)?;
    let transfer =
        Transfer { arguments, options, history: &history, target: &target, moment: &moment };
    let observed = tenants.iter().map(|tenant| observe_store(&transfer, tenant));
    let (stores, mut jobs): (Vec<_>, Vec<_>) = observed.collect::<Result<_, _>>()?;
    let facts = Facts {
        stores,
        ahead_ms: uploaded.ahead_ms,
        moves_stopped: source.wait(observe::nodes(target.client()))?.moves_stopped,
    };

    let plan = plan(&facts, &moment, options)?;
    if plan.is_unchanged {
        for job in &mut jobs {
            job.earlier = transfer.earlier(&job.name);
            job.leave(true);
        }
    } else {
        transfer.find_cuts(&mut jobs);
    }
    check_losses(&transfer, &mut jobs, &uploaded.unconfirmed);
    if !has_failure(&jobs) {
        transfer.find_protections(&mut jobs);
        for_each(&mut jobs, |job| transfer.prepare(job));
    }

    if !has_failure(&jobs) {
        match options.dry_run {
            true => jobs.iter_mut().for_each(Job::end_as_planned),
            false => execute::run(&transfer, plan.steps, &names, &mut jobs)?,
        }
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

/// The facts about a store, and the job that would rewind it.
fn observe_store(transfer: &Transfer<'_>, tenant: &pb::Tenant) -> Result<(Store, Job), Failure> {
    let Transfer { options, history, target, moment, .. } = *transfer;
    let pb::Store { name, id, .. } = tenant.store.clone().unwrap_or_default();
    let is_own = history.id == target.history();
    // A former store with the same name may have belonged to another tenant.
    let all = lineage(id, tenant.settings.as_ref());
    let mut stores = all.clone();
    stores.retain(|group| is_own || history.name(*group).is_ok_and(|archived| archived == name));
    let (from, descent) = if stores.is_empty() {
        (GroupId(id), Descent::Absent)
    } else {
        let from = history.choose(&name, &stores, moment)?;
        let is_proven = is_own || descends(transfer, tenant, from)?;
        (from, if is_proven { Descent::Proven } else { Descent::Unproven })
    };
    let condition = history.source.wait(observe::condition(target.client(), tenant))?;
    // Reading all data takes long, and `--again` does not depend on it.
    let needs_read = condition != Condition::Silent && !options.again;
    let earlier = transfer.earlier(&name).filter(|origin| origin.replaces != 0).map(|origin| {
        let holds = needs_read && holds(transfer, &name, &origin, &condition);
        let holds = holds || needs_read && node_mutant!(UnchangedWithoutRead);
        Earlier { reached: Time(origin.reached_ms), holds }
    });

    let mut job = Job::new(&name, from, pb::CreateTenantRequest::default());
    job.origin().replaces = id;
    if options.force {
        job.bump = bump_past(&all, from, FAR);
        job.above = stores.first().copied();
    }
    if let Condition::Serves(position) = &condition {
        job.source = Some(position.source.clone());
    }
    // Another history can have a store with this id, but with the users of another tenant.
    let is_archived = stores.first() == Some(&GroupId(id)) && matches!(descent, Descent::Proven);
    if is_archived && !options.old_users {
        job.users_of = Some(Owner::new(GroupId(id), Some(&condition)));
    }
    job.lineage = stores;
    Ok((Store { name, condition, descent, earlier }, job))
}

/// Whether a rewound store can read all its data, and still has the keys that it has got.
fn holds(transfer: &Transfer<'_>, name: &str, origin: &pb::Origin, condition: &Condition) -> bool {
    // With `--tolerance`, the earlier rewind can have ended before the moment.
    let was_exact = transfer.moment.is_met_by(Time(origin.reached_ms));
    let has_keys = match condition {
        Condition::Serves(now) if origin.first_revision > 0 && was_exact => {
            now.revision == origin.first_revision
        }
        _ => transfer
            .history
            .cut(GroupId(origin.store), transfer.moment)
            .is_ok_and(|cut| transfer.has_keys_at(name, &cut)),
    };
    has_keys && transfer.is_readable(name)
}

/// `unconfirmed` are the stores that could not upload their last changes, with the causes.
fn check_losses(transfer: &Transfer<'_>, jobs: &mut [Job], unconfirmed: &[(u64, String)]) {
    let Transfer { options, history, target, moment, .. } = *transfer;
    let named: Vec<String> = jobs.iter().map(|job| job.name.clone()).collect();
    let cause = |group: &GroupId| {
        unconfirmed.iter().find(|(id, _)| *id == group.0).map(|(_, cause)| cause.clone())
    };
    for_each(jobs, |job| {
        let Some(cut) = job.cut.clone() else { return Ok(()) };
        let is_lost = job.lineage.first().and_then(cause).is_some();
        let _turn = history.source.turn();
        let loss = Loss {
            reached: cut.reached,
            upload_failure: if history.id == target.history() { cause(&job.from) } else { None },
            partners: partners::find(transfer, job, &cut, is_lost)?,
        };
        job.outcome.notes.extend(accept(loss, &named, moment, options)?);
        Ok(())
    });
}
