//! Presents the health and the usage of stores as the answer of `Fleet`.

use std::collections::BTreeMap;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_metrics::StoreFacts;

use super::Usage;
use crate::judge::{Kind, Names, Reports, Verdict, View, archive, largest_replica};
use crate::{count, problems};

const UNKNOWN: &str = "unknown";

pub(crate) fn overview(reports: &Reports<'_>, verdict: &Verdict) -> pb::FleetResponse {
    let mut fleet = problems::list(verdict, reports.is_restricted);
    let kinds = verdict.kinds_of_stores();
    let stores = reports.stores.iter().filter(|(id, _)| **id != CATALOG.0);
    for (&id, views) in stores.clone() {
        let row = row(views, kinds.get(&id).map_or(&[], Vec::as_slice), &reports.names);
        fleet.unknown_count += u32::from(row.health == UNKNOWN);
        fleet.archived_count += u32::from(row.archive_lag_seconds.is_some());
        fleet.archive_lag_seconds = fleet.archive_lag_seconds.max(row.archive_lag_seconds());
        fleet.is_archive_lag_minimum |= archive::is_lag_minimum(views);
        fleet.backed_up_count += u32::from(row.backup_age_seconds.is_some());
        fleet.backup_age_seconds = fleet.backup_age_seconds.max(row.backup_age_seconds());
        if !reports.is_restricted || id == DEFAULT.0 {
            fleet.stores.push(row);
        }
    }
    fleet.checked_count = count(stores.count()) - fleet.unknown_count;
    fleet.backup_checked_at = checked_at(reports, |facts| {
        facts.backup_age_seconds.map(|_| facts.backup_checked_at.unwrap_or(0))
    });
    fleet.archive_checked_at =
        checked_at(reports, |facts| facts.archive.as_ref().map(|of| of.checked_at.unwrap_or(0)));
    fleet
}

/// The oldest of the stores' last checks. `time` is `None` if a member has nothing to check.
fn checked_at(reports: &Reports<'_>, time: fn(&StoreFacts) -> Option<u64>) -> u64 {
    let last = |views: &Vec<View>| views.iter().filter_map(|view| time(&view.facts)).max();
    reports.stores.values().filter_map(last).min().unwrap_or(0)
}

fn row(views: &[View], kinds: &[Kind], names: &Names) -> pb::FleetStore {
    let mut row = pb::FleetStore::default();
    let replicas = || views.iter().filter_map(|view| view.facts.replica);
    if let Some(View { facts, .. }) = views.first() {
        (row.id, row.name) = (facts.id, facts.name.clone());
    }
    let otherwise = if replicas().next().is_some() { "well" } else { UNKNOWN };
    kinds.first().map_or(otherwise, |worst| worst.severity().name()).clone_into(&mut row.health);
    row.problems = kinds.iter().map(|kind| kind.name().to_owned()).collect();
    row.is_following = replicas().any(|replica| replica.followed_at.is_some());
    row.leader = names.of(views.iter().find(|view| view.leads()).map(|view| view.member));
    row.archive_lag_seconds = archive::lag_seconds(views);
    row.backup_age_seconds = views.iter().filter_map(|view| view.facts.backup_age_seconds).min();
    row.keys = replicas().map(|replica| replica.keys).max().unwrap_or_default();
    if let Some(largest) = largest_replica(views) {
        (row.size_bytes, row.quota_bytes) = (largest.size_bytes, largest.quota_bytes);
    }
    for View { usage, .. } in views {
        row.memory_bytes = row.memory_bytes.max(usage.memory_bytes);
        row.requests_per_second += usage.requests_per_second;
        row.refusals_per_second += usage.refusals_per_second;
    }
    (row.work, row.work_resource) = total(views, |usage| &usage.work);
    (row.waiting, row.waiting_resource) = total(views, |usage| &usage.waiting);
    row
}

/// The sum over all members and resources, and the resource with the largest part.
fn total(views: &[View], of: fn(&Usage) -> &BTreeMap<String, f64>) -> (f64, String) {
    let mut sums = BTreeMap::<&str, f64>::new();
    for (resource, rate) in views.iter().flat_map(|view| of(&view.usage)) {
        *sums.entry(resource).or_default() += rate;
    }
    let largest = sums.iter().max_by(|a, b| a.1.total_cmp(b.1));
    largest.map(|(name, _)| (sums.values().sum(), (*name).to_owned())).unwrap_or_default()
}
