//! Gathers the reports of all members about all stores, for the [judge](crate::judge).
//!
//! Each member makes its `report` from counters that it has anyway, so no idle store wakes up.

mod metrics;
mod one;
pub(crate) mod overview;
mod report;
mod usage;

use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_catalog::DEFAULT;
use futures::future::{join, join3};
use tokio::time::sleep;

pub(crate) use self::one::{LEADER, SILENT};
use self::overview::overview;
pub(crate) use self::report::Collected;
pub(crate) use self::usage::{Meters, Usage};
use crate::judge::{Names, Report, Reports, View, is_electing, judge};
use crate::peer_requests::Topic;
use crate::problems::in_one_sentence;
use crate::{Console, now_ms};

/// Time that a store gets to finish an election before it counts as leaderless.
const ELECTION_PAUSE: Duration = Duration::from_secs(1);
/// In a request for reports, this id stands for all stores.
const ALL: u64 = 0;

impl Console {
    /// The whole cluster. Unless `sees_all` is true, the answer names only the store `default`.
    pub(crate) async fn fleet(&self, sees_all: bool) -> (pb::NowResponse, pb::FleetResponse) {
        let ((mut now, unreported), gathered, census) =
            join3(self.members(), self.gather(ALL), self.stores.health().census(None)).await;
        let catalog = self.stores.catalog();
        let is_default_open = !catalog.is_default_closed()
            && !self.default.backend.reader().requires_authentication();
        let reports = Reports {
            members: now.members.clone(),
            unreported,
            census,
            is_default_open_beside_domain: is_default_open && catalog.domain().is_some(),
            is_restricted: !sees_all,
            ..gathered
        };
        let fleet = overview(&reports, &judge(&reports));
        now.problems = fleet.problems.iter().map(in_one_sentence).collect();
        now.notes = fleet.notes.iter().map(in_one_sentence).collect();
        (now, fleet)
    }

    /// One store, as its own users may see it.
    pub(crate) async fn own_fleet(&self, id: u64) -> pb::FleetResponse {
        let reports = self.reports_on(id).await;
        overview(&reports, &judge(&reports))
    }

    /// The reports about one store, without anything about the members or other stores.
    pub(crate) async fn reports_on<'a>(&self, id: u64) -> Reports<'a> {
        let (Reports { now_ms, names, mut stores, .. }, census) =
            join(self.gather(id), self.stores.health().census(Some(id))).await;
        // These texts contain paths of the nodes, which can belong to other stores.
        for View { facts, .. } in stores.values_mut().flatten() {
            let of_archive =
                facts.archive.iter_mut().flat_map(|of| [&mut of.error, &mut of.probe_error]);
            for error in of_archive.chain([&mut facts.damage, &mut facts.backup_error]).flatten() {
                "its log has the reason".clone_into(error);
            }
            facts.clear_backup_directories.clear();
        }
        Reports { now_ms, names, stores, census, ..Reports::default() }
    }

    /// Asks all members about a store, or about [`ALL`]. Leaders change all the time in a large
    /// cluster, so the function looks twice at a store that is electing one.
    async fn gather<'a>(&self, id: u64) -> Reports<'a> {
        let mut first = self.gather_once(id).await;
        let is_open = |id: u64, views: &[View]| id != DEFAULT.0 && is_electing(views);
        if first.stores.iter().any(|(id, views)| is_open(*id, views)) {
            sleep(ELECTION_PAUSE).await;
            for (id, later) in self.gather_once(id).await.stores {
                if let Some(views) = first.stores.get_mut(&id).filter(|views| is_open(id, views)) {
                    *views = later;
                }
            }
        }
        first
    }

    async fn gather_once<'a>(&self, id: u64) -> Reports<'a> {
        let ask = |member: Member| async move {
            let here = |()| self.own_report(id);
            Ok((member.id, self.ask(member.id, (Topic::Fleet, id), (), here).await?))
        };
        let (answers, _): (Vec<(u64, Report)>, _) = self.ask_all(ask).await;
        let backend = &self.default.backend;
        let names = backend.members().into_iter().map(|member| (member.id, member.name)).collect();
        let mut all = Reports { now_ms: now_ms(), names: Names(names), ..Reports::default() };
        for (member, mut report) in answers {
            for view in report.views.drain(..) {
                all.stores.entry(view.facts.id).or_default().push(view);
            }
            all.machines.insert(member, report);
        }
        // Members with an old catalog can have old settings, so this member's view comes first.
        let own = backend.identity().member_id;
        all.stores.values_mut().for_each(|views| views.sort_by_key(|view| view.member != own));
        all
    }
}
