//! Makes "All is well" mean that any one member may stop. It adds a problem for each store that
//! has no such margin, unless another problem of the store already explains this.

use std::collections::BTreeMap;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_catalog::safety::{Census, Redundancy, label};
use conclave_catalog::{CATALOG, FIRST};
use conclave_services::describe_flaws;

use super::judge::{Kind, Names, judge};
use super::{Views, problem};
use crate::now_ms;
use crate::problems::WARNING;

/// The problems that say why a replica does not count.
const EXPLANATIONS: [Kind; 6] = [
    Kind::DiskHangs,
    Kind::NoQuorum,
    Kind::DamagedReplica,
    Kind::SickMember,
    Kind::MissingReplicas,
    Kind::CatchingUp,
];

pub(super) fn add(
    fleet: &mut pb::FleetResponse,
    census: &Census,
    views: &Views,
    members: &[Member],
    visible: impl Fn(u64) -> bool,
) {
    let is_explained = |store: &Redundancy| {
        let views = views.get(&store.group).map_or(&[][..], Vec::as_slice);
        let kinds = judge(views, &Names::default(), now_ms() / 1_000).into_iter();
        let mut kinds =
            kinds.map(|finding| finding.kind).filter(|kind| EXPLANATIONS.contains(kind));
        // For `default`, the list of problems omits some kinds.
        kinds.any(|kind| fleet.problems.iter().any(|shown| shown.kind == kind.name()))
    };
    let mut problems = BTreeMap::<String, pb::FleetProblem>::new();
    let mut weak = Vec::new();
    let mut fragile = note();
    for store in census.stores.iter().filter(|store| store.matters()) {
        let name = visible(store.group).then(|| label(&store.name, store.group, store.is_deleted));
        if store.is_fragile() && !store.is_deleted && store.group != CATALOG.0 {
            fragile.store_count += 1;
            fragile.stores.extend(name.clone());
        }
        let flaws = store.flaws(&[]);
        let is_short = store.missing() > 0 && store.group >= FIRST.0;
        if !is_short && census.needed_by(store).is_empty() || is_explained(store) {
            continue;
        }
        let cause = if !flaws.is_empty() {
            format!("Too few replicas count, because {}.", describe_flaws(&flaws, members))
        } else if store.missing() > 0 {
            "There are too few replicas.".to_owned()
        } else {
            "Some members do not reach each other, so a stop could end the quorum.".to_owned()
        };
        let shared = problems.entry(cause).or_insert_with_key(|cause| {
            let remedy = "Stop no member. If this lasts, check that all members run and reach each \
                          other. `conclave node list` shows the moves, and whether they are stopped.";
            problem(Kind::MissingReplicas.name(), WARNING, cause.clone(), remedy.to_owned())
        });
        shared.store_count += 1;
        shared.stores.extend(name);
        weak.push(store.group);
    }
    weak.sort_unstable();
    for row in fleet.stores.iter_mut().filter(|row| weak.binary_search(&row.id).is_ok()) {
        if row.problems.is_empty() {
            WARNING.clone_into(&mut row.health);
        }
        row.problems.push(Kind::MissingReplicas.name().to_owned());
    }
    fleet.problems.extend(problems.into_values());
    fleet.notes.extend((fragile.store_count > 0).then_some(fragile));
}

fn note() -> pb::FleetProblem {
    let cause = "There is no spare replica, so the stop of one member can pause the service.";
    let remedy = "If that is not intended, use three members and three replicas: see \
                  docs/operations/replicas.md.";
    problem("no-spare-replica", WARNING, cause.to_owned(), remedy.to_owned())
}
