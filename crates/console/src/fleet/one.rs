//! Describes the replicas and the resources of one store for its [report](crate::report).

use std::collections::{BTreeMap, BTreeSet};

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{DEFAULT, pool_text};

use crate::Console;
use crate::judge::{Names, Reports, View};
use crate::report::filled;

/// The role of a replica whose member does not report it.
pub(crate) const SILENT: &str = "silent";
/// The role of the replica that leads.
pub(crate) const LEADER: &str = "leader";

impl Console {
    /// Returns a report with the store's use of resources. Returns its replicas separately, by the
    /// ids of their members.
    pub(crate) fn describe(
        &self,
        id: u64,
        reports: &Reports<'_>,
    ) -> (pb::StoreReport, BTreeMap<u64, pb::ReplicaReport>) {
        let views = reports.stores.get(&id).map_or(&[][..], Vec::as_slice);
        let mut resources = BTreeMap::<&str, (f64, f64)>::new();
        for View { usage, .. } in views {
            for (name, seconds) in &usage.work {
                resources.entry(name).or_default().0 += seconds;
            }
            for (name, seconds) in &usage.waiting {
                resources.entry(name).or_default().1 += seconds;
            }
        }
        let resources = resources.into_iter().map(|(name, (work, waiting))| {
            filled!(pb::ResourceTimes { resource: name.to_owned(), work: work, waiting: waiting })
        });
        let limits = BTreeSet::from_iter(views.iter().flat_map(|view| view.usage.limits.clone()));
        let settings = self.stores.catalog().settings(id);
        let report = filled!(pb::StoreReport {
            pool: pool_text(settings.as_ref().map_or("", |own| &own.pool)).to_owned(),
            resources: resources.collect(),
            refusing_limits: limits.into_iter().collect(),
        });
        (report, self.replicas_of(id, views, &reports.names))
    }

    fn replicas_of(
        &self,
        id: u64,
        views: &[View],
        names: &Names,
    ) -> BTreeMap<u64, pb::ReplicaReport> {
        let planned = match self.stores.replicas() {
            Some(replicas) if id != DEFAULT.0 => replicas.elsewhere(id),
            _ => names.0.keys().copied().collect(),
        };
        let has_replica =
            |view: &&View| view.facts.replica.is_some() || view.facts.damage.is_some();
        let reported = views.iter().filter(has_replica).map(|view| view.member);
        let describe = |member| {
            let view = views.iter().find(|view| view.member == member);
            let replica = view.and_then(|view| view.facts.replica);
            let role = match replica {
                None => SILENT,
                Some(replica) if replica.leader == Some(member) => LEADER,
                Some(_) => "follower",
            };
            let row = filled!(pb::ReplicaReport {
                member: names.of([member]),
                role: role.to_owned(),
                sickness: view.and_then(|view| view.facts.sickness.clone()).unwrap_or_default(),
                size_bytes: replica.map_or(0, |replica| replica.size_bytes),
            });
            (member, row)
        };
        planned.into_iter().chain(reported).map(describe).collect()
    }
}
