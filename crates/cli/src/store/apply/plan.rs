//! Compares the file of stores with the cluster, and lists the steps that remove the differences.
//!
//! A setting that the file leaves out is never a difference. The value `default` resets a setting.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use conclave_admin::store::{
    credentials::{authorities_of, has_key, id},
    settings::{self, CLIENTS, as_change, compaction_text, period_text},
};
use conclave_api::conclave::v1::{self as pb, planned_change::Change};
use conclave_catalog::{DEFAULT_NAME, pool_text};
use conclave_config::QUOTA_BYTES_MIN;
use conclave_config::sizes::{format_size, parse_size};
use serde::Serialize;

use super::file::{File, PLAIN, Wanted};

/// The action for a difference that `store apply` refuses to remove.
pub(super) const CONFLICT: &str = "conflict";

/// What happens to one store, as the JSON output shows it.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub(super) store: String,
    /// `create`, `change`, `delete`, `keep` or `conflict`.
    pub(super) action: &'static str,
    pub(super) details: Vec<String>,
    #[serde(skip)]
    pub(super) change: Option<Change>,
    /// The directory for the first credentials of the store.
    #[serde(skip)]
    pub(super) credentials: Option<PathBuf>,
    /// The number of replicas and the pool after the step, if the step chooses one of them.
    #[serde(skip)]
    pub(super) placement: Option<(u32, String)>,
}

impl Step {
    fn new(store: &str, change: Option<Change>, details: Vec<String>) -> Self {
        let action = match change {
            None => "keep",
            Some(Change::Create(_)) => "create",
            Some(Change::Delete(_)) => "delete",
            Some(_) => "change",
        };
        let store = store.to_owned();
        Self { store, action, details, change, credentials: None, placement: None }
    }

    pub(super) fn deletes(&self) -> bool {
        matches!(self.change, Some(Change::Delete(_)))
    }

    /// The change, with an edit of the store's settings if the change has any.
    pub(super) fn change_with(&self, edit: impl FnOnce(&mut pb::SettingsChange)) -> Option<Change> {
        let mut change = self.change.clone()?;
        match &mut change {
            Change::Create(request) => edit(request.settings.get_or_insert_default()),
            Change::Set(request) => edit(request.settings.get_or_insert_default()),
            _ => {}
        }
        Some(change)
    }
}

/// Deletions come last, so that they happen only after all other steps have succeeded.
///
/// # Errors
/// Fails if the file contradicts itself.
pub(super) fn steps(
    file: &File,
    all: &pb::ListTenantsResponse,
    prune: bool,
) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    let is_closed = all.cluster.is_some_and(|cluster| cluster.default_closed);
    if let Some(closes) = file.close_default.filter(|closes| *closes != is_closed) {
        let detail = format!("close-default {is_closed} -> {closes}");
        let mut change = pb::ClusterChange::default();
        change.default_closed = Some(closes);
        steps.push(Step::new(DEFAULT_NAME, Some(Change::Cluster(change)), vec![detail]));
    }
    // A home must exist before the stores that serve its clients.
    let (own, others): (Vec<_>, Vec<_>) = file.stores.iter().partition(|it| it.home().is_empty());
    let homes: BTreeSet<_> = own.iter().map(|home| &*home.name).collect();
    let listed: BTreeSet<_> =
        file.stores.iter().map(|it| &*it.name).chain([DEFAULT_NAME]).collect();
    let present = Present::of(all);
    // A store that has a home cannot become a home, but it can stay one.
    let stays = |wanted: &Wanted| {
        let existing = present.tenants.get(&*wanted.name);
        listed.contains(wanted.home()) && existing.is_some_and(|it| it.clients_of == wanted.home())
    };
    if let Some(wanted) = others.iter().find(|it| !homes.contains(it.home()) && !stays(it)) {
        return Err(format!(
            "the store {} has clients-of: {}: list that store in the file, without clients-of",
            wanted.name,
            wanted.home()
        ));
    }
    for wanted in own.into_iter().chain(others) {
        let existing = present.tenants.get(&*wanted.name).copied();
        let step = check(wanted, &present).and_then(|()| step(wanted, existing, prune));
        let conflict = |why| Step { action: CONFLICT, ..Step::new(&wanted.name, None, vec![why]) };
        steps.push(step.unwrap_or_else(conflict));
    }
    let stores = all.tenants.iter().filter_map(|tenant| tenant.store.as_ref());
    for store in stores.filter(|store| store.state == "active" && !listed.contains(&*store.name)) {
        let change = prune.then(|| Change::Delete(pb::DeleteRequest { name: store.name.clone() }));
        steps.push(Step::new(&store.name, change, vec!["not in the file".to_owned()]));
    }
    Ok(steps)
}

/// The cluster's list, in a form in which the search for one store does not read all others.
#[derive(Default)]
struct Present<'a> {
    /// The stores that are not deleted, by name.
    tenants: BTreeMap<&'a str, &'a pb::Tenant>,
    /// The newest deleted store of each name.
    deleted: BTreeMap<&'a str, &'a pb::Store>,
}

impl<'a> Present<'a> {
    fn of(all: &'a pb::ListTenantsResponse) -> Self {
        let mut present = Self::default();
        for tenant in &all.tenants {
            let Some(store) = &tenant.store else { continue };
            if store.state == "deleted" {
                present.deleted.insert(&store.name, store);
            } else {
                present.tenants.entry(&store.name).or_insert(tenant);
            }
        }
        present
    }
}

/// Refuses an entry that means a deleted store, or an authority that its store lacks.
fn check(wanted: &Wanted, present: &Present<'_>) -> Result<(), String> {
    if !present.tenants.contains_key(&*wanted.name)
        && let Some(deleted) = present.deleted.get(&*wanted.name)
    {
        return Err(format!(
            "is deleted: keep its data with `conclave store undelete {0}`, or start empty after \
             `conclave store purge {0}`; if its replicas are lost, see docs/operations/way-back.md",
            deleted.id
        ));
    }
    let own = present.tenants.get(&*wanted.name).map_or(&[][..], |tenant| authorities_of(tenant));
    let is_missing = |listed: &&String| own.iter().all(|authority| id(&authority.key) != **listed);
    if let Some(missing) = wanted.authority_ids.iter().find(is_missing) {
        return Err(format!(
            "lacks the client-ca with the id {}: remove it from the file, or list its certificate \
             instead",
            missing.escape_debug()
        ));
    }
    Ok(())
}

/// The values that a store has for the [`PLAIN`] settings.
pub(super) fn present_texts(tenant: &pb::Tenant) -> [String; 10] {
    let store = pb::SetRequest {
        quota_bytes: Some(tenant.own_quota_bytes),
        replica_count: Some(tenant.own_replica_count),
        ..pb::SetRequest::default()
    };
    let mut settings = as_change(tenant.settings.clone().unwrap_or_default());
    settings.archive_off = Some(settings.archive_off());
    texts(&store, &settings).map(|text| text.unwrap_or_else(|| "default".to_owned()))
}

fn shown(text: &str) -> String {
    if text.is_empty() { "none".to_owned() } else { text.escape_debug().to_string() }
}

/// Describes the change of one setting.
pub(super) fn difference(key: &str, before: &str, after: &str) -> String {
    format!("{key} {} -> {}", shown(before), shown(after))
}

/// The values that a change gives to the [`PLAIN`] settings, in a form that reads back exactly.
/// `None` for each setting that the change leaves out.
fn texts(store: &pb::SetRequest, settings: &pb::SettingsChange) -> [Option<String>; 10] {
    let number = |number: u64| if number == 0 { "default".to_owned() } else { number.to_string() };
    let size = |bytes: u64| match format_size(bytes) {
        text if bytes > 0 && parse_size(&text) == Some(bytes) => text,
        // A small number without a unit would be refused.
        _ if (1..QUOTA_BYTES_MIN).contains(&bytes) => format!("{bytes}B"),
        _ => number(bytes),
    };
    let count = |count: u32| number(count.into());
    let sets_retention = settings.reset_retention || settings.retention.is_some();
    [
        store.quota_bytes.map(size),
        store.replica_count.map(count),
        settings.weight.map(count),
        settings.connections_max.map(count),
        settings.watches_max.map(count),
        sets_retention.then(|| compaction_text(settings.retention)),
        settings.archive_off.map(|is_off| if is_off { "off" } else { "on" }.to_owned()),
        settings.archive_interval_seconds.map(period_text),
        settings.archive_keep_seconds.map(period_text),
        settings.pool.as_deref().map(|pool| pool_text(pool).to_owned()),
    ]
}

fn step(wanted: &Wanted, existing: Option<&pb::Tenant>, prune: bool) -> Result<Step, String> {
    let tenant = existing.cloned().unwrap_or_default();
    let (store, old) =
        (tenant.store.clone().unwrap_or_default(), tenant.settings.clone().unwrap_or_default());
    if existing.is_some() && wanted.engine.as_ref().is_some_and(|engine| *engine != store.engine) {
        return Err(format!("has the engine {}, which cannot change", store.engine));
    }
    let set = wanted.change.store.clone().unwrap_or_default();
    let new = wanted.change.settings.clone().unwrap_or_default();
    let replicas = set.replica_count.unwrap_or(tenant.own_replica_count);
    let pool = new.pool.clone().unwrap_or_else(|| old.pool.clone());
    let places = existing.is_none() || replicas != tenant.own_replica_count || pool != old.pool;
    let placement = places.then_some((replicas, pool));
    let values = PLAIN.into_iter().zip(present_texts(&tenant)).zip(texts(&set, &new));
    let mut changes: Vec<_> =
        values.filter_map(|((key, before), after)| Some((key, (before, after?)))).collect();
    if let Some(home) = new.clients_of {
        changes
            .push((settings::HOME.name, (settings::home_text(&tenant).unwrap_or_default(), home)));
    }
    if let Some(keys) = &new.archive_recipients {
        let text = |keys: &str| if keys.is_empty() { "default" } else { keys }.to_owned();
        changes.push((settings::RECIPIENT.name, (text(&old.archive_recipients), text(keys))));
    }
    changes.retain(|(_, (before, after))| before != after);
    let value = |key: &str| {
        changes.iter().find(|(name, _)| *name == key).map(|(_, (_, after))| after.clone())
    };
    let mut request = settings::read(&wanted.name, &value)
        .map_err(|(key, why)| format!("has an invalid {key}: {why}"))?;
    // A name can contain a comma, so the list does not pass through the text of its flag.
    let names = |names: &[String]| {
        BTreeSet::from_iter(names.iter().filter(|name| !name.is_empty()).cloned())
    };
    let lists = [names(&store.client_cert_names), names(&set.client_cert_names)];
    if !set.client_cert_names.is_empty() && lists[0] != lists[1] {
        let [before, after] = lists.map(|names| Vec::from_iter(names).join(","));
        changes.push((CLIENTS.name, (before, after)));
        request.store.get_or_insert_default().client_cert_names = set.client_cert_names;
    }
    let mut details: Vec<_> = changes
        .iter()
        .map(|(key, (before, after))| match existing {
            Some(_) => difference(key, before, after),
            None => format!("{key} {}", shown(after)),
        })
        .collect();

    if let Some(listed) = &wanted.authorities {
        let (change, present) = (request.settings.get_or_insert_default(), authorities_of(&tenant));
        // A renewed authority has the same key, and expires later.
        let is_present = |new: &&pb::Authority| {
            present.iter().any(|old| old.key == new.key && old.expires_at >= new.expires_at)
        };
        change.add_authorities = listed.iter().filter(|new| !is_present(new)).cloned().collect();
        details.extend(
            change.add_authorities.iter().map(|new| format!("add client-ca {}", id(&new.key))),
        );
        if prune && wanted.credentials.is_none() {
            let unlisted = present.iter().filter(|old| {
                !has_key(listed, old) && !wanted.authority_ids.contains(&id(&old.key))
            });
            change.revoke_keys = unlisted.map(|old| old.key.clone()).collect();
            // An export from before a rotation would revoke the credentials that are in use.
            if let Some(key) = change.revoke_keys.first()
                && !wanted.authority_ids.is_empty()
            {
                return Err(format!(
                    "has the client-ca {0}, which the file lacks: add id:{0} to the file, or run \
                     `conclave store revoke {1} --id={0}`",
                    id(key),
                    wanted.name
                ));
            }
            details.extend(change.revoke_keys.iter().map(|key| format!("revoke {}", id(key))));
        }
        let protects = listed.is_empty() && !old.had_authority;
        change.protect |= protects;
        details.extend(protects.then(|| "require credentials".to_owned()));
    }
    // Only `store rotate` makes further credentials. So the file gives the same result on a machine
    // that lacks the directory.
    let credentials = wanted.credentials.clone().filter(|_| !old.had_authority);
    details.extend(credentials.iter().map(|dir| format!("credentials {dir:?}")));
    details.extend(
        wanted
            .engine
            .iter()
            .filter(|_| existing.is_none())
            .map(|engine| format!("engine {engine}")),
    );
    let engine = wanted.engine.as_deref().unwrap_or_default();
    let change = match existing {
        None => Some(Change::Create(settings::for_new(request, engine))),
        Some(_) if details.is_empty() => None,
        Some(_) => Some(Change::Set(request)),
    };
    Ok(Step { credentials, placement, ..Step::new(&wanted.name, change, details) })
}
