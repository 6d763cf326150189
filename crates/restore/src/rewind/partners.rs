//! Finds the stores in which a rewind would leave one half of a transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_admin::store::replace::id;
use conclave_api::conclave::v1 as pb;
use conclave_archive::{At, Cut, Error, Time};
use conclave_consensus::{GroupId, node_mutant};

use super::super::moment::Moment;
use super::super::source::{is_passing, lineage};
use super::super::transfer::{Job, Transfer, origin};

/// Returns their names. `is_lost` says whether the store could not upload its last changes.
pub(super) fn find(
    transfer: &Transfer<'_>,
    job: &mut Job,
    cut: &Cut,
    is_lost: bool,
) -> Result<Vec<String>, Error> {
    if node_mutant!(RewindTearsTransactions) {
        return Ok(Vec::new());
    }
    if is_lost && transfer.history.id != transfer.target.history() {
        let note = "other stores can have parts of its transactions from after its last upload";
        job.outcome.notes.push(note.to_owned());
    }
    let found = partners(transfer, job, cut).and_then(|mut partners| {
        if is_lost {
            partners.extend(witnesses(transfer, job, cut)?);
        }
        Ok([holders(transfer, &partners, cut), rewound_partners(transfer, job, cut)?].concat())
    });
    found.or_else(|error| {
        let may_lack = matches!(error, Error::NoKey { .. }) && transfer.options.tear_transactions;
        if is_passing(&error) && !may_lack {
            return Err(error);
        }
        // The damage is after the moment, so it must not prevent the rewind.
        let note = format!("it may have had transactions with other stores since: {error}");
        job.outcome.notes.push(note);
        Ok(Vec::new())
    })
}

/// The partners of the transactions that the rewind discards. It discards the later stores of the
/// lineage completely.
fn partners(transfer: &Transfer<'_>, job: &Job, cut: &Cut) -> Result<BTreeSet<GroupId>, Error> {
    let (archive, source) = (&transfer.history.archive, transfer.history.source);
    let (mut partners, archived) =
        (source.wait(archive.partners(job.from, Some(cut), None))?, archive.groups());
    for later in job.lineage.iter().take_while(|group| **group != job.from) {
        if archived.contains(later) {
            partners.extend(source.wait(archive.partners(*later, None, None))?);
        }
    }
    Ok(partners)
}

/// The stores that serve, except that of the job.
fn neighbours<'a>(transfer: &Transfer<'a>, job: &Job) -> Vec<&'a pb::Tenant> {
    let is_other = |store: &pb::Store| store.state == "active" && store.name != job.name;
    let tenants = transfer.target.listed.tenants.iter();
    tenants.filter(|tenant| tenant.store.as_ref().is_some_and(is_other)).collect()
}

/// The last cut of a store until a time. `None` if its archive begins later.
fn cut_at(transfer: &Transfer<'_>, group: GroupId, time: Time) -> Result<Option<Cut>, Error> {
    let mut moment = Moment { at: At::Time(time), ..Moment::latest() };
    moment.tolerance.fallback = Duration::MAX;
    match transfer.history.cut(group, &moment) {
        Err(Error::Unreachable { .. }) => Ok(None),
        cut => cut.map(Some),
    }
}

/// The stores whose own archives show a transaction with the job's store after the cut. The archive
/// of a lost store lacks its last transactions.
fn witnesses(transfer: &Transfer<'_>, job: &Job, cut: &Cut) -> Result<Vec<GroupId>, Error> {
    let (archive, source) = (&transfer.history.archive, transfer.history.source);
    let mut found = Vec::new();
    for group in neighbours(transfer, job).into_iter().map(|tenant| GroupId(id(tenant))) {
        if source.wait(archive.has_no_partners(group)) {
            continue;
        }
        let partners = cut_at(transfer, group, cut.reached)
            .and_then(|since| source.wait(archive.partners(group, since.as_ref(), None)));
        match partners {
            Ok(partners) if job.lineage.iter().any(|own| partners.contains(own)) => {
                found.push(group)
            }
            Err(error) if is_passing(&error) => return Err(error),
            // A store without a usable archive must not prevent the recovery of another one.
            _ => {}
        }
    }
    Ok(found)
}

/// The names of the stores that have dropped their parts of transactions which this rewind brings
/// back. This happens if the rewind of two stores is undone for only one of them.
fn rewound_partners(transfer: &Transfer<'_>, job: &Job, cut: &Cut) -> Result<Vec<String>, Error> {
    let (archive, source) = (&transfer.history.archive, transfer.history.source);
    let mut found = Vec::new();
    if job.lineage.first() == Some(&job.from) {
        return Ok(found);
    }
    for tenant in neighbours(transfer, job) {
        let is_earlier = |origin: &&pb::Origin| (1..cut.reached.0).contains(&origin.reached_ms);
        let Some(origin) = origin(tenant).filter(is_earlier) else { continue };
        let since = cut_at(transfer, job.from, Time(origin.reached_ms))?;
        let partners = source.wait(archive.partners(job.from, since.as_ref(), Some(cut.slot)))?;
        if origin.ancestors.iter().any(|former| partners.contains(&GroupId(*former))) {
            found.extend(tenant.store.iter().map(|store| store.name.clone()));
        }
    }
    Ok(found)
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
