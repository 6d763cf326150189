//! Makes "All is well" mean that any one member may stop. It adds a problem for each store that
//! has no such margin, unless another problem already explains this.

use std::collections::BTreeSet;

use conclave_catalog::safety::label;
use conclave_catalog::{CATALOG, FIRST};

use super::replicas::enlarge_pool;
use super::{Kind, NO_MEMBER, Problem, Reports, Verdict};

/// The problems of a store that say why one of its replicas does not count.
const OF_STORES: [Kind; 6] = [
    Kind::DiskHangs,
    Kind::NoQuorum,
    Kind::DamagedReplica,
    Kind::SickMember,
    Kind::MissingReplicas,
    Kind::CatchingUp,
];
/// The problems of a member that say the same for `default` and the catalog.
const OF_MEMBERS: [Kind; 3] = [Kind::NoLeader, Kind::Silent, Kind::DiskFull];

const WAIT: &str = "Stop no member. If this lasts, check that all members run and reach each \
                    other. `conclave node list` shows the moves, and whether they are stopped.";

pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    let has_failed_member = verdict.problems.iter().any(|found| OF_MEMBERS.contains(&found.kind));
    let explains = |found: &&Problem| OF_STORES.contains(&found.kind) && !found.is_explained;
    let explained = verdict.problems.iter().filter(explains);
    let explained: BTreeSet<u64> =
        explained.filter_map(|found| Some(found.store.as_ref()?.0)).collect();
    for store in reports.census.stores.iter().filter(|store| store.matters()) {
        let is_named = store.group >= FIRST.0;
        if has_failed_member && !is_named {
            continue;
        }
        let mut add = |kind, cause: String, remedy: String| {
            let name = label(&store.name, store.group, store.is_deleted);
            verdict.add(kind, NO_MEMBER, cause, remedy).store = Some((store.group, name));
        };
        if store.is_fragile() && !store.is_deleted && store.group != CATALOG.0 {
            let cause =
                "There is no spare replica, so the stop of one member can pause the service.";
            let remedy = "If that is not intended, use three members and three replicas: see \
                          docs/operations/replicas.md.";
            add(Kind::NoSpareReplica, cause.to_owned(), remedy.to_owned());
        }
        let is_short = is_named && store.missing() > 0;
        let has_margin = !is_short && reports.census.needed_by(store).is_empty();
        if has_margin || explained.contains(&store.group) {
            continue;
        }
        let flaws = Vec::from_iter(store.flaws(&[]).into_iter().map(|(node, health)| {
            format!("the replica on {} {}", reports.names.of([node]), health.text())
        }));
        let cause = if !flaws.is_empty() {
            format!("Too few replicas count, because {}.", flaws.join(" and "))
        } else if store.missing() > 0 {
            "There are too few replicas.".to_owned()
        } else {
            "Some members do not reach each other, so a stop could end the quorum.".to_owned()
        };
        let view = reports.stores.get(&store.group).and_then(|views| views.first());
        let remedy = view.and_then(|view| enlarge_pool(&view.facts));
        add(Kind::MissingReplicas, cause, remedy.unwrap_or_else(|| WAIT.to_owned()));
    }
}
