//! Decides which parts of the chosen back-ups a cluster gets, and in which order.

use std::{collections::BTreeMap, path::PathBuf};

use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_datadir::backup_list::Listed;

use super::{plan::Plan, refusal::Refusal};
use crate::store::{
    observe::{Nodes, checked_pool},
    settings::as_restored,
};

/// Stores that can be created at the same time, by name.
pub(super) type Wave = BTreeMap<String, Result<(Listed, PathBuf), Refusal>>;

pub(super) struct Steps {
    pub(super) domain: Option<String>,
    /// They come before the stores, and keep the clients of missing stores out of `default`.
    pub(super) rules: pb::ClusterChange,
    pub(super) closes_default: bool,
    /// The stores with a list of clients come first, because a list also keeps its clients out of
    /// the stores without a list.
    pub(super) waves: [Wave; 2],
    /// The stores that the cluster has already.
    pub(super) skipped: Wave,
    pub(super) warnings: Vec<&'static str>,
}

impl Steps {
    pub(super) fn of(plan: Plan, present: &pb::ListTenantsResponse, nodes: &Nodes) -> Self {
        let Plan { mut domain, cluster: mut rules, mut stores, .. } = plan;
        let active = present.tenants.iter().flat_map(|tenant| &tenant.store);
        let active: Vec<&str> =
            active.filter(|store| store.state == "active").map(|store| &*store.name).collect();
        if !present.domain.is_empty() {
            domain = None;
        }
        let mut warnings = Vec::new();
        if active.iter().any(|name| *name != DEFAULT_NAME && !stores.contains_key(*name)) {
            warnings =
                keep_rules(&mut rules, &mut domain, present, |name| stores.contains_key(name));
        }
        let was_open = present.cluster.is_none_or(|cluster| !cluster.default_closed);
        let closes_default = was_open && rules.default_closed();
        let skipped = stores.extract_if(.., |name, _| active.contains(&&**name)).collect();
        for found in stores.values_mut() {
            if let Ok((store, _)) = found {
                keep_revocations(store, &present.tombstones);
            }
            if let Ok((store, _)) = found
                && let settings = as_restored(store.settings.clone())
                && let Err(error) =
                    nodes.check_room(store.replica_count, checked_pool(Some(&settings)))
            {
                *found = Err(Refusal::NoRoom(error));
            }
        }
        let (open, closed) = stores.into_iter().partition(|(_, found)| {
            found.as_ref().is_ok_and(|(store, _)| store.client_names.is_empty())
        });
        Self { domain, rules, closes_default, waves: [closed, open], skipped, warnings }
    }
}

/// Removes the names that a store has revoked since its back-up. The store stays protected.
fn keep_revocations(store: &mut Listed, tombstones: &[pb::Tombstone]) {
    for gone in tombstones.iter().filter(|gone| gone.is_revoked && gone.store == store.name) {
        if store.client_names.contains(&gone.client_name) {
            store.client_names.retain(|name| *name != gone.client_name);
            store.settings.had_authority = true;
        }
    }
}

/// Leaves out the saved rules that would turn away the clients of a cluster in service. Only the
/// tombstones of the restored stores remain. Returns the warnings for the operator.
pub fn keep_rules(
    saved: &mut pb::ClusterChange,
    domain: &mut Option<String>,
    present: &pb::ListTenantsResponse,
    is_restored: impl Fn(&str) -> bool,
) -> Vec<&'static str> {
    let mut warnings = Vec::new();
    let is_closed = present.cluster.is_some_and(|cluster| cluster.default_closed);
    if domain.take().is_some() | (saved.default_closed == Some(true) && !is_closed) {
        warnings.push(
            "this cluster has data of its own, so it keeps its domain, and default stays as open \
             as it is",
        );
    }
    // If this cluster has no recipients, each restored store keeps these as its own.
    saved.archive_recipients.clear();
    saved.default_closed = saved.default_closed.map(|_| false);
    saved.restore.retain(|tombstone| is_restored(&tombstone.store));
    warnings
}
