//! `conclave archive copy`: creates new stores with the earlier data of others.

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use conclave_admin::{
    Failure,
    arguments::{Arguments, UsageError},
    dangers,
    output::{Format, print},
    store::{
        credentials::{Credentials, authorities_of, has_key, in_file},
        observe, replace, settings,
    },
};
use conclave_api::conclave::v1::{self as pb, planned_change::Change};
use conclave_catalog::{DEFAULT, check_name};
use conclave_config::engine::Engine;
use conclave_consensus::GroupId;

use super::moment::Moment;
use super::plan::{
    Refusal,
    store::{check_clocks, check_upload},
};
use super::source::{History, Source, lineage, missing};
use super::transfer::{Job, Target, Transfer, has_failure};
use super::users::Owner;
use super::{BUMP, CA_FLAG, DIR_FLAG, FAR, options, required, split};

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (originals, names) = (required(arguments)?, split(&arguments.operands()[1])?);
    let has_authority = [DIR_FLAG, CA_FLAG].iter().any(|flag| arguments.text(flag.name).is_some());
    if originals.len() != names.len() {
        return Err(UsageError::Contradiction("each --store needs one new name").into());
    }
    if has_authority && names.len() > 1 {
        let why = "each store needs credentials of its own: add them with `conclave store rotate \
                   NAME --credentials=DIR`";
        return Err(UsageError::Contradiction(why).into());
    }
    names.iter().try_for_each(|name| check_name(name))?;
    let (chosen, bump) = (settings::of(arguments)?, arguments.value(BUMP)?);
    let (mut moment, source) = (Moment::of(arguments, None)?, Source::open(arguments)?);
    let target = Target::connect(arguments, &source, &names)?;
    if names.iter().any(|name| target.active(name).is_none()) {
        moment.resume(names.iter().filter_map(|name| target.origin(name)), Duration::MAX);
    }
    // The users come from the newest store of a lineage, even if `--store` is the id of an old one.
    let is_named = |tenant: &&pb::Tenant| {
        let ids = lineage(replace::id(tenant), tenant.settings.as_ref());
        originals.iter().any(|word| {
            tenant.store.as_ref().is_some_and(|store| store.name == *word)
                || word.parse().is_ok_and(|id| ids.contains(&GroupId(id)))
        })
    };
    let named: Vec<_> = target.listed.tenants.iter().filter(is_named).collect();
    let uploaded = target.upload(&source, &named)?;
    let options = options(arguments);
    check_clocks(uploaded.ahead_ms, &moment, options)?;
    let history = source.prefer(target.history())?;
    let transfer =
        Transfer { arguments, options, history: &history, target: &target, moment: &moment };
    let own_authorities =
        arguments.text(CA_FLAG.name).map(|file| in_file(file.as_ref())).transpose()?;
    let mut jobs = Vec::new();
    for (original, name) in originals.iter().zip(&names) {
        let from = history.find(original, &moment)?.ok_or_else(|| missing(original))?;
        let mut job = Job::new(name, from, request(&history, from, &moment, chosen.clone())?);
        (job.bump, job.source) = (bump.unwrap_or(0), Some(Bytes::new()));
        if bump.is_none() {
            continue_name(&history, &mut job)?;
        }
        if !options.old_users {
            job.users_of = Some(owner_of_users(&transfer, from)?);
        }
        // With the same words, the plan shows whether they still mean the same data.
        let has_same_words = |origin: &&pb::Origin| {
            origin.history == history.id.0 && origin.request == moment.request
        };
        let earlier =
            transfer.earlier(name).or_else(|| target.origin(name).filter(has_same_words).cloned());
        job.earlier = earlier.filter(|origin| origin.store == from.0 && origin.replaces == 0);
        if job.earlier.is_none() && target.active(name).is_some() {
            return Err(Refusal::Exists(job.name).into());
        }
        if let Some(tenant) = target.active(name) {
            let lacks = |wanted| !has_key(authorities_of(tenant), wanted);
            let lacks_authority = own_authorities.iter().flatten().any(lacks);
            job.unmet =
                settings::unmet(&chosen, tenant).or(lacks_authority.then_some(CA_FLAG.name));
        }
        require_recipients(&transfer, &job)?;
        if !is_open(&transfer, from) {
            job.request.settings.get_or_insert_default().protect = true;
            if !has_authority
                && job.request.store.iter().all(|store| store.client_cert_names.is_empty())
            {
                job.outcome.notes.push(format!(
                    "only administrators can use it: for a client, run `conclave store rotate \
                     {name} --credentials=DIR`"
                ));
            }
        }
        jobs.push(job);
    }
    transfer.find_cuts(&mut jobs);
    for job in jobs.iter_mut().filter(|_| history.id == target.history()) {
        let failure = uploaded.unconfirmed.iter().find(|(id, _)| *id == job.from.0);
        let failure = failure.map(|(_, cause)| cause.clone());
        if let Some(cut) = &job.cut
            && let Err(refusal) = check_upload(cut.reached, failure, &moment, options)
        {
            job.fail(refusal);
        }
    }
    transfer.check_room(&mut jobs)?;
    if has_failure(&jobs) {
        return transfer.report(jobs, Vec::new());
    }
    let changes = jobs.iter().filter(|job| job.cut.is_some()).map(|job| {
        let mut request = job.request.clone();
        let settings = request.settings.get_or_insert_default();
        settings.add_authorities = own_authorities.clone().unwrap_or_default();
        Change::Create(request)
    });
    dangers::accept(source.wait(dangers::harms(target.client(), changes, false))?, arguments)?;
    let credentials = match options.dry_run {
        true => Credentials::check(arguments, names[0]).map(|()| Credentials::default())?,
        false => Credentials::prepare(arguments, names[0])?,
    };
    for job in &mut jobs {
        job.request.settings.get_or_insert_default().add_authorities = credentials.authorities();
    }
    transfer.create_all(&mut jobs, "copied");
    let code = transfer.report(jobs, Vec::new())?;
    if code == ExitCode::SUCCESS && Format::of(arguments)? == Format::Table {
        print(&credentials.instructions())?;
    }
    Ok(code)
}

/// Lets a copy begin above the revisions of the archived stores that had its name.
fn continue_name(history: &History<'_>, job: &mut Job) -> Result<(), Failure> {
    let earlier = history.select(&[&job.name])?;
    if let Some((group, _)) = earlier.into_iter().rfind(|(_, name)| *name == job.name) {
        (job.above, job.bump, job.continues) = (Some(group), FAR, true);
    }
    Ok(())
}

/// The store that has the newest users of the original.
fn owner_of_users(transfer: &Transfer<'_>, from: GroupId) -> Result<Owner, Failure> {
    let Transfer { history, target, .. } = *transfer;
    let newest = history.successor(from);
    let is_it =
        |tenant: &&pb::Tenant| history.id == target.history() && replace::id(tenant) == newest.0;
    let ask = |tenant| history.source.wait(observe::condition(target.client(), tenant));
    let condition = target.listed.tenants.iter().find(is_it).map(ask).transpose()?;
    Ok(Owner::new(newest, condition.as_ref()))
}

/// Completes the operator's settings with the engine and the quota of the original.
fn request(
    history: &History<'_>,
    from: GroupId,
    moment: &Moment,
    mut chosen: pb::SetTenantRequest,
) -> Result<pb::CreateTenantRequest, Failure> {
    let mut catalogs = history.then(moment)?.into_iter().chain(history.newest().ok());
    let original = catalogs.find_map(|catalog| catalog.store(from)).unwrap_or_default();
    chosen.store.get_or_insert_default().quota_bytes.get_or_insert(original.quota_bytes);
    let engine = if original.group == 0 { "" } else { Engine::from(original.engine()).name() };
    Ok(settings::for_new(chosen, engine))
}

/// Refuses a copy of encrypted data if nobody knows its recipients. The upload keeps known ones.
fn require_recipients(transfer: &Transfer<'_>, job: &Job) -> Result<(), Failure> {
    let Transfer { history, moment, .. } = *transfer;
    if job.request.settings.iter().any(|settings| settings.archive_recipients.is_some()) {
        return Ok(());
    }
    if history.lacks_catalog_key() {
        history.newest()?;
    }
    if history.protection(job.from, moment)?.is_none()
        && history.source.wait(history.archive.is_encrypted(job.from))
    {
        return Err(Refusal::UnknownKeys.into());
    }
    Ok(())
}

/// Whether the original is known to serve all clients. Otherwise, the copy must not serve them.
fn is_open(transfer: &Transfer<'_>, from: GroupId) -> bool {
    let Transfer { history, target, moment, .. } = *transfer;
    let (Ok(newest), Ok(then)) = (history.newest(), history.then(moment)) else { return false };
    // The running cluster knows restrictions that it has not uploaded yet.
    let live = (target.history() == history.id).then_some(&target.listed);
    if from == DEFAULT {
        let is_closed =
            live.and_then(|live| live.cluster).is_some_and(|cluster| cluster.default_closed);
        return !is_closed && !newest.is_default_closed();
    }
    let is_restricted = live.iter().flat_map(|live| &live.tenants).any(|tenant| {
        let had_authority = tenant.settings.as_ref().is_some_and(|settings| settings.had_authority);
        tenant.store.as_ref().is_some_and(|store| {
            lineage(store.id, tenant.settings.as_ref()).contains(&from)
                && (had_authority || !store.client_cert_names.is_empty())
        })
    });
    let in_archive = [newest].into_iter().chain(then).find_map(|catalog| {
        let had_authority = catalog.settings(from).is_some_and(|settings| settings.had_authority);
        Some(catalog.store(from)?.client_names.is_empty() && !had_authority)
    });
    !is_restricted && in_archive == Some(true)
}
