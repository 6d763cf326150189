//! Refuses a rewind that would leave one half of a transaction in another store.

use std::collections::BTreeSet;

use conclave_api::conclave::v1 as pb;
use conclave_archive::{Cut, Error};
use conclave_catalog::DEFAULT_NAME;
use conclave_consensus::GroupId;

use super::super::TEAR;
use super::super::source::lineage;
use super::super::transfer::{Job, Transfer, origin};

pub(super) fn check(transfer: &Transfer<'_>, jobs: &mut [Job]) {
    #[cfg(feature = "mutants")]
    if conclave_consensus::NodeMutant::RewindTearsTransactions.is_on() {
        return;
    }
    let named: Vec<String> = jobs.iter().map(|job| job.name.clone()).collect();
    for job in jobs {
        let Some(cut) = &job.cut else { continue };
        let mut others = match partners(transfer, job, cut) {
            Ok(partners) => holders(transfer, &partners, cut),
            Err(error @ (Error::Bucket(_) | Error::Scratch(_))) => {
                job.fail(error);
                continue;
            }
            // The damage is after the moment, so it must not prevent the rewind.
            Err(error) => {
                let note = format!("it may have had transactions with other stores since: {error}");
                job.outcome.notes.push(note);
                continue;
            }
        };
        others.retain(|name| !named.contains(name));
        if others.is_empty() {
            continue;
        }
        let why = format!("it has had transactions with {} since that moment", others.join(", "));
        let all = [&named[..], &others].concat().join(",");
        if transfer.arguments.is_on(TEAR) {
            job.outcome.notes.push(format!("{why}, and only the other parts remain"));
        } else if others.iter().any(|name| name == DEFAULT_NAME) {
            job.fail(format!("{why}: to keep only the other parts, add --{TEAR}"));
        } else {
            job.fail(format!(
                "{why}: rewind them together with --store={all}, or keep only the other parts with \
                 --{TEAR}"
            ));
        }
    }
}

/// The partners of the transactions that the rewind discards. It discards the later stores of the
/// lineage completely.
fn partners(transfer: &Transfer<'_>, job: &Job, cut: &Cut) -> Result<BTreeSet<GroupId>, Error> {
    let (archive, source) = (&transfer.history.archive, transfer.history.source);
    let (mut partners, archived) =
        (source.wait(archive.partners(job.from, Some(cut)))?, archive.groups());
    for later in job.lineage.iter().take_while(|group| **group != job.from) {
        if archived.contains(later) {
            partners.extend(source.wait(archive.partners(*later, None))?);
        }
    }
    Ok(partners)
}

/// The names of the running stores that still have the changes of these stores after the cut.
fn holders(transfer: &Transfer<'_>, partners: &BTreeSet<GroupId>, cut: &Cut) -> Vec<String> {
    let moment = transfer.moment.time().unwrap_or(cut.reached);
    let holds = |tenant: &pb::Tenant| {
        let store = tenant.store.as_ref().filter(|store| store.state == "active")?;
        // A partner that was rewound to this moment before has dropped its parts already.
        let continues = origin(tenant).is_some_and(|origin| origin.reached_ms > moment.0);
        let stores = lineage(store.id, tenant.settings.as_ref().filter(|_| continues));
        stores.iter().any(|group| partners.contains(group)).then(|| store.name.clone())
    };
    transfer.target.listed.tenants.iter().filter_map(holds).collect()
}
