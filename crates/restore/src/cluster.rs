//! `conclave archive restore`: fills a new cluster with the stores of a lost one.
//!
//! The data is that of the chosen moment. The list of stores and all access rules are the newest
//! ones, so that revoked credentials stay revoked.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use conclave_admin::{
    Failure,
    arguments::Arguments,
    output::notice,
    store::{
        restore::{keep_rules, restore_cluster, tombstones},
        settings::as_change,
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_archive::HistoryId;
use conclave_catalog::{DEFAULT, DEFAULT_NAME, Reader, State, Store};
use conclave_config::engine::Engine;
use conclave_consensus::GroupId;
use conclave_kv::following::UNUSED_REVISION;

use super::moment::{LATEST, Moment};
use super::report::Outcome;
use super::source::{History, Source, bump_past, lineage, missing, only};
use super::transfer::{Job, Target, Transfer, for_each, has_failure, origin};
use super::{BUMP, FAR, FORCE, REPLICAS, USERS, default, selected};

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (names, bump) = (selected(arguments)?, arguments.value(BUMP)?.unwrap_or(FAR));
    let (mut moment, source) = (Moment::of(arguments, Some(LATEST))?, Source::open(arguments)?);
    let target = Target::connect(arguments, &source, &names)?;
    let history = lost_history(&source, &target)?;
    let origins = target.listed.tenants.iter().filter_map(|tenant| restored(tenant, history.id));
    moment.resume(origins, Duration::MAX);
    let transfer = Transfer { arguments, history: &history, target: &target, moment: &moment };
    let catalog = history.newest().map_err(|error| match history.lacks_catalog_key() {
        true => error.to_string(),
        false => format!("{error}; without it, restore each store with `conclave archive copy`"),
    })?;
    let (stores, mut others) = choose_stores(&history, catalog, &names)?;
    if names.is_empty() {
        others.extend(removed_since(&history, catalog, &moment, &others)?);
    } else if !names.contains(&DEFAULT_NAME) {
        notice("--store leaves out the store default, whose users protect the cluster");
    }
    let mut jobs = Vec::new();
    if names.is_empty() || names.contains(&DEFAULT_NAME) {
        jobs.push(Job::new(DEFAULT_NAME, DEFAULT, pb::CreateTenantRequest::default()));
    }
    let first_named = jobs.len();
    for store in stores {
        let job = job(&transfer, catalog, &store, bump)?;
        if job.earlier.is_none() && target.active(&job.name).is_some() {
            let why = "the cluster has a store with this name and other data: delete it first";
            others.push(Outcome::failed(&job.name, why));
        } else {
            jobs.push(job);
        }
    }
    transfer.plan(&mut jobs);
    let nodes = catalog.nodes();
    if nodes.iter().any(|node| !node.zone.is_empty() || node.weight != nodes[0].weight) {
        notice("the zones and weights of the lost nodes are not restored: set them again");
    }
    let (first, named) = jobs.split_at_mut(first_named);
    let (position, own) = (default::position(&transfer)?, own_stores(&transfer));
    let mut batch = None;
    for job in first.iter_mut() {
        job.bump = bump;
        let is_foreign = !own.is_empty() && named.iter().all(|job| job.earlier.is_none());
        match default::prepare(&transfer, job, &position, is_foreign) {
            Ok(prepared) => batch = prepared,
            Err(error) => job.fail(error),
        }
    }
    let has_users = position.auth_enabled || position.auth_revision > 1;
    let replaces_users = has_users && batch.as_ref().is_some_and(|batch| batch.users.is_some());
    let is_in_service = batch.is_some() && (replaces_users || !own.is_empty());
    #[cfg(feature = "mutants")]
    let is_in_service =
        is_in_service && !conclave_consensus::NodeMutant::RestoreIntoService.is_on();
    if is_in_service && !arguments.is_on(USERS) {
        let what = own.first().map_or("users".to_owned(), |name| format!("the store {name}"));
        return Err(format!(
            "nothing is restored, because this cluster is not new: it has {what}. Check \
             --endpoints. To restore only stores, name them with --store. To give this cluster the \
             administrators of the lost one, add --{USERS}"
        )
        .into());
    }
    let may_go_on = |first: &[Job]| !has_failure(first) || arguments.is_on(FORCE);
    if may_go_on(first) && !transfer.is_dry() {
        // The rules come first. They keep the clients of missing stores out of `default`.
        let domain = catalog.domain().filter(|_| target.listed.domain.is_empty());
        let (mut rules, mut domain) =
            (rules(&history, catalog), domain.map(|domain| domain.to_string()));
        let is_used = has_users || position.revision > UNUSED_REVISION;
        let is_taken_over = batch.is_some() || position.restored_history == history.id.0;
        if !is_taken_over
            && (!own.is_empty() || is_used && (first.is_empty() || has_failure(first)))
        {
            let is_restored = |name: &str| named.iter().any(|job| job.name == name);
            keep_rules(&mut rules, &mut domain, &target.listed, is_restored);
        }
        source.wait(restore_cluster(target.client(), rules, domain))?;
        // The users of `default` protect the cluster, before it gets the data of any tenant.
        if let Some(batch) = &batch {
            for_each(first, |job| default::send(&transfer, job, batch, position.clone()));
        }
    }
    if !may_go_on(first) {
        let note = "without its users, any client may administer the cluster: to restore the \
                    other stores all the same, add --force";
        first[0].outcome.notes.push(note.to_owned());
    } else if !transfer.is_dry() {
        // The first clients have learned that the cluster needs no login.
        let target = Target::connect(arguments, &source, &names).map_err(|error| {
            format!("{error}: repeat this command as an administrator of the lost cluster")
        })?;
        let transfer = Transfer { target: &target, ..transfer };
        for_each(named, |job| {
            transfer.prepare(job)?;
            transfer.send(job, "restored")
        });
    }
    transfer.report(jobs, others)
}

/// The origin of a store, if it continues a store of this history. A copy continues none.
fn restored(tenant: &pb::Tenant, history: HistoryId) -> Option<&pb::Origin> {
    origin(tenant).filter(|origin| origin.history == history.0 && !origin.ancestors.is_empty())
}

/// The names of the stores that the cluster has not got from the lost one.
fn own_stores<'a>(transfer: &Transfer<'a>) -> Vec<&'a str> {
    let tenants = transfer.target.listed.tenants.iter();
    let own = tenants.filter(|tenant| restored(tenant, transfer.history.id).is_none());
    let stores = own.flat_map(|tenant| &tenant.store).filter(|store| store.state == "active");
    stores.map(|store| &*store.name).filter(|name| *name != DEFAULT_NAME).collect()
}

/// The history of the lost cluster. The new cluster may write to the same archive.
fn lost_history<'a>(source: &'a Source, target: &Target) -> Result<History<'a>, Failure> {
    let mut others = source.histories()?;
    others.retain(|history| history.id != target.history());
    if others.is_empty() {
        return Err("this cluster has written the history itself: restore into a new cluster, or \
                    use `conclave archive rewind`"
            .into());
    }
    let origins = target.listed.tenants.iter().filter_map(origin);
    let begun: Vec<_> = origins.map(|origin| HistoryId(origin.history)).collect();
    if others.iter().any(|history| begun.contains(&history.id)) {
        others.retain(|history| begun.contains(&history.id));
    }
    only(others)
}

/// The stores to restore, and the outcomes of those that are left out.
fn choose_stores(
    history: &History<'_>,
    catalog: &Reader,
    names: &[&str],
) -> Result<(Vec<Arc<Store>>, Vec<Outcome>), Failure> {
    let settings = |store: &Store| catalog.settings(GroupId(store.group)).unwrap_or_default();
    let (mut all, mut stores, mut others) = (catalog.stores(), Vec::new(), Vec::new());
    all.retain(|store| !store.awaits_snapshot && settings(store).replaced_by == 0);
    for name in names.iter().filter(|name| **name != DEFAULT_NAME) {
        let deleted = all.iter().rfind(|store| store.name == *name).cloned();
        stores.push(catalog.named(name).or(deleted).ok_or_else(|| missing(name))?);
    }
    if !names.is_empty() {
        return Ok((stores, others));
    }
    for store in all {
        let name = &store.name;
        if store.state() == State::Deleted {
            let note = format!("it is deleted: to restore it, repeat with --store={name}");
            let is_replaced = catalog.named(name).is_some();
            others.extend((!is_replaced).then(|| Outcome::new(name, "skipped").with_note(note)));
        } else if settings(&store).archive_off {
            others.push(Outcome::failed(name, "it has no archive, because of --archive=off"));
        } else {
            stores.push(store);
        }
    }
    for group in history.archive.groups() {
        // The old store still has the name if its successor is incomplete.
        let replaces = |store: &Store| {
            settings(store).origin.as_ref().is_some_and(|origin| origin.replaces != 0)
        };
        let is_new = catalog.store(group).map_or(group >= catalog.next_group(), |store| {
            store.awaits_snapshot && !replaces(&store)
        });
        if is_new {
            let why = format!(
                "it is newer than the archived catalog, so its clients are unknown: use `conclave \
                 archive copy` with --history={} --store={}",
                history.id, group.0
            );
            let name = history.name(group).unwrap_or_else(|_| group.0.to_string());
            others.push(Outcome::failed(&name, why));
        }
    }
    Ok((stores, others))
}

/// Reports the stores that served at the moment, and that no newer store continues.
fn removed_since(
    history: &History<'_>,
    newest: &Reader,
    moment: &Moment,
    reported: &[Outcome],
) -> Result<Vec<Outcome>, Failure> {
    let mut continued = Vec::new();
    for store in newest.stores().iter().filter(|store| store.state() == State::Active) {
        continued.extend(lineage(store.group, newest.settings(GroupId(store.group)).as_deref()));
    }
    let mut stores = history.then(moment)?.map(Reader::stores).unwrap_or_default();
    stores.retain(|store| {
        store.state() == State::Active
            && !continued.contains(&GroupId(store.group))
            && reported.iter().all(|outcome| outcome.name != store.name)
    });
    let skipped = |store: Arc<Store>| {
        Outcome::new(&store.name, "skipped").with_note(format!(
            "it was deleted later: use `conclave archive copy` with --history={} --store={}",
            history.id, store.group
        ))
    };
    Ok(stores.into_iter().map(skipped).collect())
}

fn job(
    transfer: &Transfer<'_>,
    catalog: &Reader,
    store: &Store,
    bump: u64,
) -> Result<Job, Failure> {
    let Transfer { arguments, history, moment, .. } = *transfer;
    let settings = Arc::unwrap_or_clone(catalog.settings(GroupId(store.group)).unwrap_or_default());
    let stores = lineage(store.group, Some(&settings));
    let mut request = pb::CreateTenantRequest::default();
    request.settings = Some(as_change(settings));
    request.store = Some(pb::CreateRequest {
        name: store.name.clone(),
        engine: Engine::from(store.engine()).name().to_owned(),
        quota_bytes: store.quota_bytes,
        client_cert_names: store.client_names.clone(),
        replica_count: arguments.value(REPLICAS.name)?.unwrap_or(store.replica_count),
    });
    let mut job = Job::new(&store.name, history.choose(&store.name, &stores, moment)?, request);
    job.origin().ancestors = stores.iter().map(|group| group.0).collect();
    job.earlier = transfer.earlier(&store.name).filter(|origin| origin.store == job.from.0);
    job.bump = bump_past(&stores, job.from, bump);
    job.above = moment.time().filter(|_| bump > 0).map(|_| stores[0]);
    job.lineage = stores;
    Ok(job)
}

/// The settings of the cluster, with tombstones for all clients. A restored store takes its
/// tombstones back.
fn rules(history: &History<'_>, catalog: &Reader) -> pb::ClusterChange {
    let mut change = pb::ClusterChange::default();
    change.default_closed = Some(catalog.is_default_closed());
    let after_archived = history.archive.groups().into_iter().map(|group| group.0 + 1);
    change.next_id_min = after_archived.fold(catalog.next_group().0, u64::max);
    change.restore = catalog.tombstones();
    change.archive_recipients = catalog.encryption(DEFAULT).recipients;
    for store in catalog.stores() {
        let settings = catalog.settings(GroupId(store.group)).unwrap_or_default();
        change.restore.extend(tombstones(&store.name, &store.client_names, &settings));
    }
    change
}
