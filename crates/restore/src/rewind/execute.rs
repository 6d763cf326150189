//! Carries out the steps of a rewind.

use conclave_admin::{
    Failure,
    store::{calls, replace, upload::warnings},
    uploads::Uploaded,
};
use conclave_api::conclave::v1 as pb;

use crate::plan::rewind::Step;
use crate::source::History;
use crate::transfer::{Job, Transfer, for_each, has_failure};

pub(super) fn run(
    transfer: &Transfer<'_>,
    steps: &[Step],
    names: &[&str],
    jobs: &mut [Job],
) -> Result<(), Failure> {
    let clean = || transfer.history.source.wait(replace::give_up(transfer.target.client(), names));
    for step in steps {
        match step {
            Step::Clean => clean()?,
            Step::Build => for_each(jobs, |job| transfer.send(job, "rewound")),
            Step::Switch => switch(transfer, jobs),
        }
        if has_failure(jobs) {
            // If this fails too, the next attempt removes the stores.
            let _ = clean();
            break;
        }
    }
    explain(transfer, jobs);
    Ok(())
}

fn switch(transfer: &Transfer<'_>, jobs: &mut [Job]) {
    let Transfer { options, history: History { source, .. }, target, .. } = *transfer;
    let ids: Vec<u64> = jobs.iter().filter_map(|job| job.held).collect();
    if ids.is_empty() {
        return;
    }
    let _step = conclave_admin::progress::Progress::begin("switching to the new data");
    // A loss of the cluster must not find a store that the archive has never seen.
    let Uploaded { unconfirmed: stale, .. } = match source.ids.contains(&target.history()) {
        true => {
            source.wait(conclave_admin::uploads::upload(target.client(), &ids)).unwrap_or_default()
        }
        false => Uploaded::default(),
    };
    let finished = source.wait(replace::finish(target.client(), ids, options.force));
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
