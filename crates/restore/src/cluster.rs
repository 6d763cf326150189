//! `conclave archive restore`: fills a new cluster with the stores of a lost one.
//!
//! The data is that of the chosen moment. The list of stores, their users and all access rules are
//! the newest ones, so that revoked credentials stay revoked.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use conclave_admin::{
    Failure,
    arguments::Arguments,
    output::notice,
    store::{
        observe,
        restore::{keep_rules, restore_cluster, tombstones},
        settings::as_restored,
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_archive::HistoryId;
use conclave_catalog::{DEFAULT, DEFAULT_NAME, Node, Reader, State, Store};
use conclave_config::engine::Engine;
use conclave_consensus::GroupId;
use conclave_kv::following::Batch;

use super::moment::{LATEST, Moment};
use super::plan::{
    Refusal,
    cluster::{Facts, Fate, Step, plan},
};
use super::report::Outcome;
use super::source::{History, Source, bump_past, lineage, missing, only};
use super::transfer::{Job, Target, Transfer, for_each, has_failure, origin};
use super::users::Owner;
use super::{BUMP, FAR, REPLICAS, default, options, selected};

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let options = options(arguments);
    let names = selected(arguments)?;
    let bump = arguments.value(BUMP)?;
    let mut moment = Moment::of(arguments, Some(LATEST))?;
    let source = Source::open(arguments)?;
    let target = Target::connect(arguments, &source, &names)?;
    let history = lost_history(&source, &target)?;
    let origins = target.listed.tenants.iter().filter_map(|tenant| restored(tenant, history.id));
    moment.resume(origins, Duration::MAX);
    let transfer =
        Transfer { arguments, options, history: &history, target: &target, moment: &moment };
    let (mut jobs, others) = find_jobs(&transfer, &names, bump)?;
    let facts = Facts {
        history: history.id,
        position: default::position(&transfer)?,
        own_store: own_stores(&transfer).first().copied(),
        has_begun: jobs.iter().any(|job| job.earlier.is_some()),
    };
    let first_named = jobs.iter().take_while(|job| job.name == DEFAULT_NAME).count();
    let (first, named) = jobs.split_at_mut(first_named);
    let (fate, batch) = match first.first_mut() {
        None => (Fate::LeftOut, None),
        Some(job) => default::prepare(&transfer, job, &facts).unwrap_or_else(|error| {
            job.fail(error);
            (Fate::Failed, None)
        }),
    };

    let steps = plan(fate, &facts, options)?;
    if steps.contains(&Step::AllRules) {
        let tombstones = rules(&history, history.newest()?).restore;
        observe::spare_caller(arguments, &tombstones)?;
        source.wait(observe::spare_members(target.client(), &tombstones))?;
    }
    if !options.dry_run {
        execute(&transfer, &steps, first, named, batch.as_ref(), &facts)?;
    } else if steps.contains(&Step::CreateStores) {
        first.iter_mut().for_each(Job::end_as_planned);
        transfer.create_all(named, "restored");
    }
    if has_failure(first) && !options.force {
        let note = "without its users, any client may administer the cluster: to restore the \
                    other stores all the same, add --force";
        first[0].outcome.notes.push(note.to_owned());
    }
    transfer.report(jobs, others)
}

/// The jobs with their cuts, `default` first, and the outcomes of the stores that are left out.
fn find_jobs(
    transfer: &Transfer<'_>,
    names: &[&str],
    bump: Option<u64>,
) -> Result<(Vec<Job>, Vec<Outcome>), Failure> {
    let Transfer { history, target, moment, .. } = *transfer;
    let catalog = history.newest().map_err(|error| match history.lacks_catalog_key() {
        true => error,
        false => Refusal::NoCatalog { history: history.id, cause: error.to_string() }.into(),
    })?;
    let (stores, mut others) = choose_stores(history, catalog, names)?;
    if names.is_empty() {
        others.extend(removed_since(history, catalog, moment, &others)?);
    }
    let mut jobs = Vec::new();
    if names.is_empty() || names.contains(&DEFAULT_NAME) {
        let mut job = Job::new(DEFAULT_NAME, DEFAULT, pb::CreateTenantRequest::default());
        (job.bump, job.continues) = (bump.unwrap_or(FAR), bump.is_none());
        jobs.push(job);
    } else {
        notice("--store leaves out the store default, whose users protect the cluster");
    }
    for store in stores {
        let job = job(transfer, catalog, &store, bump)?;
        if job.earlier.is_none() && target.active(&job.name).is_some() {
            others.push(Outcome::failed(&job.name, Refusal::NameTaken));
        } else {
            jobs.push(job);
        }
    }
    transfer.find_cuts(&mut jobs);
    transfer.check_room(&mut jobs)?;
    let nodes = catalog.nodes();
    let has_pool = |node: &Node| !catalog.pool_of_node(node.id).is_empty();
    if nodes.iter().any(|of| !of.zone.is_empty() || of.weight != nodes[0].weight || has_pool(of)) {
        notice("the zones, weights and pools of the lost nodes are not restored: set them again");
    }
    Ok((jobs, others))
}

/// `first` has the job for `default`, if there is one.
fn execute(
    transfer: &Transfer<'_>,
    steps: &[Step],
    first: &mut [Job],
    named: &mut [Job],
    batch: Option<&Batch>,
    facts: &Facts<'_>,
) -> Result<(), Failure> {
    let Transfer { arguments, options, history, target, .. } = *transfer;
    for &step in steps {
        match step {
            Step::AllRules | Step::RulesOfStores => {
                let catalog = history.newest()?;
                let mut rules = rules(history, catalog);
                let domain = if target.listed.domain.is_empty() { catalog.domain() } else { None };
                let mut domain = domain.map(|domain| domain.to_string());
                if step == Step::RulesOfStores {
                    let is_restored = |name: &str| named.iter().any(|job| job.name == name);
                    let warnings = keep_rules(&mut rules, &mut domain, &target.listed, is_restored);
                    warnings.into_iter().for_each(notice);
                }
                history.source.wait(restore_cluster(target.client(), rules, domain))?;
            }
            Step::FillDefault => {
                let batch = batch.expect("a store that gets keys has a batch");
                for_each(first, |job| default::send(transfer, job, batch, facts.position.clone()));
                if has_failure(first) && !options.force {
                    break;
                }
            }
            Step::CreateStores => {
                // The first clients have learned that the cluster needs no login.
                let target = Target::connect(arguments, history.source, &selected(arguments)?);
                let target = target.map_err(|error| {
                    format!("{error}: repeat this command as an administrator of the lost cluster")
                })?;
                Transfer { target: &target, ..*transfer }.create_all(named, "restored");
            }
        }
    }
    Ok(())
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
        return Err(Refusal::OwnHistory.into());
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
            others.push(Outcome::failed(name, Refusal::ArchiveOff));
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
            let name = history.name(group).unwrap_or_else(|_| group.0.to_string());
            let why =
                Refusal::NewerThanCatalog { history: history.id, name: name.clone(), id: group.0 };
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
            "it was deleted later: use `conclave archive copy URL NEW-NAME --history={} --store={} \
             --at=TIME`",
            history.id, store.group
        ))
    };
    Ok(stores.into_iter().map(skipped).collect())
}

fn job(
    transfer: &Transfer<'_>,
    catalog: &Reader,
    store: &Store,
    bump: Option<u64>,
) -> Result<Job, Failure> {
    let Transfer { arguments, options, history, moment, .. } = *transfer;
    let settings = Arc::unwrap_or_clone(catalog.settings(GroupId(store.group)).unwrap_or_default());
    let stores = lineage(store.group, Some(&settings));
    let mut request = pb::CreateTenantRequest::default();
    request.settings = Some(as_restored(settings));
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
    (job.bump, job.continues) = (bump_past(&stores, job.from, bump.unwrap_or(FAR)), bump.is_none());
    job.above = moment.time().filter(|_| job.bump > 0).map(|_| stores[0]);
    job.users_of = (!options.old_users).then(|| Owner::new(stores[0], None));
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
