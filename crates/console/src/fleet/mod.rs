//! Shows the health and the usage of all stores.
//!
//! Each member makes a `report` from counters that it has anyway, so no idle store wakes up. One
//! function in `judge` turns reports into problems. The console and the commands pass it the
//! reports of all members. The `metrics` of a member pass it only that member's report.

mod judge;
mod margins;
mod metrics;
mod one;
mod report;
mod room;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_catalog::{CATALOG, DEFAULT, FIRST};
use conclave_metrics::StoreFacts;
use futures::future::{join, join3};
use tokio::time::sleep;

use self::judge::{Finding, Kind, Names, View, is_electing, judge};
pub(crate) use self::one::{LEADER, SILENT};
pub(crate) use self::report::Collected;
use self::report::Report;
pub(crate) use self::usage::Meters;
use self::usage::Usage;
use crate::peer_requests::Topic;
use crate::problems::{CRITICAL, MACHINE, MEMBER, WARNING, of_machines, problems};
use crate::{Console, count, now_ms};

/// Time that a store gets to finish an election before it counts as leaderless.
const ELECTION_PAUSE: Duration = Duration::from_secs(1);
/// In a request for reports, this id stands for all stores.
const ALL: u64 = 0;

/// The reports of all members about each store, by the store's id.
type Views = BTreeMap<u64, Vec<View>>;

/// The answers of all members.
struct Gathered {
    views: Views,
    /// The problems with the members' memory and disks.
    room: Vec<room::Forms>,
    /// The members whose peer port accepts the certificates of clients.
    exposed: Vec<u64>,
}

impl Console {
    /// The whole cluster. Unless `sees_all` is true, the answer names only the store `default`.
    pub(crate) async fn fleet(&self, sees_all: bool) -> (pb::NowResponse, pb::FleetResponse) {
        let (mut now, Gathered { views, room, exposed }, mut census) =
            join3(self.members(), self.gather(ALL), self.stores.health().census(None)).await;
        // The problems of the members describe most problems of `default` in more detail. But an
        // alarm that a client has raised need not name a member.
        let mut shown = vec![Kind::NoQuorum, Kind::MissingReplicas, Kind::AlmostFull];
        for alarm in now.members.iter().flat_map(|member| &member.alarms) {
            shown.push(if alarm == "NOSPACE" { Kind::Full } else { Kind::Corrupt });
        }
        let visible = |id| sees_all || id == DEFAULT.0;
        let mut fleet = overview(&views, &self.names(), &shown, visible);
        fleet.problems.extend(room.iter().map(|both| both[usize::from(sees_all)].clone()));
        if sees_all && !exposed.is_empty() {
            fleet.notes.push(shared_authority(&self.names().of(exposed)));
        }
        let (of_members, of_machines) =
            (problems(&now.members), of_machines(&now.members, now_ms()));
        // A member that does not answer explains why `default` and the catalog have no margin.
        let is_explained = of_members.iter().any(|problem| problem.severity == CRITICAL);
        census.stores.retain(|store| store.group >= FIRST.0 || !is_explained);
        margins::add(&mut fleet, &census, &views, &self.default.backend.members(), visible);
        now.problems = [&of_members[..], &of_machines].concat();
        now.problems.extend(fleet.problems.iter().map(|problem| pb::Problem {
            severity: problem.severity.clone(),
            what: crate::problems::sentence(problem, 10),
            remedy: problem.remedy.clone(),
            ..pb::Problem::default()
        }));
        now.problems.sort_by_key(|problem| problem.severity != CRITICAL);
        for (kind, found) in [(MACHINE, of_machines), (MEMBER, of_members)] {
            let found = found.into_iter().map(|of| problem(kind, &of.severity, of.what, of.remedy));
            fleet.problems.splice(..0, found);
        }
        fleet.problems.sort_by_key(|problem| problem.severity != CRITICAL);
        (now, fleet)
    }

    /// One store, as its own users may see it.
    pub(crate) async fn own_fleet(&self, id: u64) -> pb::FleetResponse {
        self.one_store(id).await.0
    }

    async fn one_store(&self, id: u64) -> (pb::FleetResponse, Views) {
        let (Gathered { mut views, .. }, census) =
            join(self.gather(id), self.stores.health().census(Some(id))).await;
        // These errors contain paths of the nodes, which can belong to other stores.
        for View { facts, .. } in views.values_mut().flatten() {
            let of_archive =
                facts.archive.iter_mut().flat_map(|of| [&mut of.error, &mut of.probe_error]);
            for error in of_archive.chain([&mut facts.damage, &mut facts.backup_error]).flatten() {
                "its log has the reason".clone_into(error);
            }
        }
        let mut fleet = overview(&views, &self.names(), &[], |_| true);
        margins::add(&mut fleet, &census, &views, &self.default.backend.members(), |_| true);
        (fleet, views)
    }

    fn names(&self) -> Names {
        Names(self.default.backend.members().into_iter().map(|of| (of.id, of.name)).collect())
    }

    /// Asks all members about a store, or about [`ALL`]. Leaders change all the time in a large
    /// cluster, so the function looks twice at a store that is electing one.
    async fn gather(&self, id: u64) -> Gathered {
        let mut first = self.gather_once(id).await;
        let is_open = |id: u64, views: &[View]| id != DEFAULT.0 && is_electing(views);
        if first.views.iter().any(|(id, views)| is_open(*id, views)) {
            sleep(ELECTION_PAUSE).await;
            for (id, later) in self.gather_once(id).await.views {
                if let Some(views) = first.views.get_mut(&id).filter(|views| is_open(id, views)) {
                    *views = later;
                }
            }
        }
        first
    }

    async fn gather_once(&self, id: u64) -> Gathered {
        let ask = |member: Member| async move {
            let here = |()| self.own_report(id);
            Ok((self.ask(member.id, (Topic::Fleet, id), (), here).await?, member))
        };
        let (reports, _): (Vec<(Report, Member)>, _) = self.ask_all(ask).await;
        let own = self.default.backend.identity().member_id;
        let mut all = Gathered { views: Views::new(), room: Vec::new(), exposed: Vec::new() };
        let names = self.names();
        for (report, member) in reports {
            all.room.extend(room::problems(&member.name, &report, &names));
            all.exposed.extend(report.takes_clients_as_peers.then_some(member.id));
            for view in report.views {
                all.views.entry(view.facts.id).or_default().push(view);
            }
        }
        // Members with an old catalog can have old settings. The first view provides the settings.
        all.views.values_mut().for_each(|views| views.sort_by_key(|view| view.member != own));
        all
    }
}

fn problem(kind: &str, severity: &str, cause: String, remedy: String) -> pb::FleetProblem {
    let mut problem = pb::FleetProblem::default();
    (problem.kind, problem.severity) = (kind.to_owned(), severity.to_owned());
    (problem.cause, problem.remedy) = (cause, remedy);
    problem
}

fn shared_authority(members: &str) -> pb::FleetProblem {
    let cause = format!(
        "The peer port of {members} trusts an authority of the client port, so a client can pose \
         as a member."
    );
    let remedy = "Give the peer port its own authority, or set --peer-cert-allowed-cn. With Helm, \
                  follow \"Two authorities\" in the chart's README.";
    problem("shared-authority", WARNING, cause, remedy.to_owned())
}

/// Judges each store. Problems of a store that is not `visible` are only counted. The list of
/// problems omits the kinds in `shown` for the store `default`.
fn overview(
    views: &Views,
    names: &Names,
    shown: &[Kind],
    visible: impl Fn(u64) -> bool,
) -> pb::FleetResponse {
    let mut fleet = pb::FleetResponse::default();
    let mut problems = BTreeMap::<Finding, pb::FleetProblem>::new();
    for (&id, views) in views {
        let findings = judge(views, names, now_ms() / 1_000);
        let row = row(views, &findings, names);
        let mut counted = BTreeSet::new();
        for mut finding in findings {
            if id == DEFAULT.0 && shown.contains(&finding.kind) {
                continue;
            }
            if !visible(id) {
                finding.cause = format!("The problem is {}.", finding.kind.name());
                finding.remedy = "A user who can read all keys of default sees more.".to_owned();
            }
            if !counted.insert(finding.clone()) {
                continue;
            }
            let known = problems.entry(finding).or_insert_with_key(|of| {
                problem(of.kind.name(), of.kind.severity(), of.cause.clone(), of.remedy.clone())
            });
            known.store_count += 1;
            known.stores.extend(visible(id).then(|| row.name.clone()));
        }
        if id != CATALOG.0 {
            fleet.unknown_count += u32::from(row.health == UNKNOWN);
            fleet.archived_count += u32::from(row.archive_lag_seconds.is_some());
            fleet.archive_lag_seconds = fleet.archive_lag_seconds.max(row.archive_lag_seconds());
            fleet.is_archive_lag_minimum |= judge::archive::is_lag_minimum(views);
            fleet.backed_up_count += u32::from(row.backup_age_seconds.is_some());
            fleet.backup_age_seconds = fleet.backup_age_seconds.max(row.backup_age_seconds());
            fleet.stores.extend(visible(id).then_some(row));
        }
    }
    let stores = views.keys().filter(|id| **id != CATALOG.0).count();
    fleet.checked_count = count(stores) - fleet.unknown_count;
    fleet.problems = problems.into_values().collect();
    fleet.backup_checked_at = checked_at(views, |facts| {
        facts.backup_age_seconds.map(|_| facts.backup_checked_at.unwrap_or(0))
    });
    fleet.archive_checked_at =
        checked_at(views, |facts| facts.archive.as_ref().map(|of| of.checked_at.unwrap_or(0)));
    fleet
}

/// The oldest of the stores' last checks. `time` is `None` if a member has nothing to check.
fn checked_at(views: &Views, time: fn(&StoreFacts) -> Option<u64>) -> u64 {
    let last = |views: &Vec<View>| views.iter().filter_map(|view| time(&view.facts)).max();
    views.values().filter_map(last).min().unwrap_or(0)
}

const UNKNOWN: &str = "unknown";

fn row(views: &[View], findings: &[Finding], names: &Names) -> pb::FleetStore {
    let mut row = pb::FleetStore::default();
    let replicas = || views.iter().filter_map(|view| view.facts.replica);
    if let Some(View { facts, .. }) = views.first() {
        (row.id, row.name) = (facts.id, facts.name.clone());
    }
    let otherwise = if replicas().next().is_some() { "well" } else { UNKNOWN };
    findings.first().map_or(otherwise, |worst| worst.kind.severity()).clone_into(&mut row.health);
    row.problems = findings.iter().map(|finding| finding.kind.name().to_owned()).collect();
    row.problems.dedup();
    row.is_following = replicas().any(|replica| replica.followed_at.is_some());
    row.leader = names.of(views.iter().find(|view| view.leads()).map(|view| view.member));
    row.archive_lag_seconds = judge::archive::lag_seconds(views);
    row.backup_age_seconds = views.iter().filter_map(|view| view.facts.backup_age_seconds).min();
    row.keys = replicas().map(|replica| replica.keys).max().unwrap_or_default();
    if let Some(largest) = replicas().max_by_key(|replica| replica.size_bytes) {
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
