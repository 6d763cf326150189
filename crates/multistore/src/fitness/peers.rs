//! Keeps the reports of the other members, and judges the links to them.

use std::{collections::BTreeMap, time::Duration};

use conclave_backend::fitness::{Grade, Grades};
use conclave_membership::calls::{Call, Field};
use tokio::time::Instant;

use super::verdict::{CONFIRM_BEATS, Delays, stands_out};

/// A peer is silent if it has answered no report for this long.
pub(super) const SILENCE_BEATS: u32 = 5;
/// The time for which a report is valid.
const REPORT_BEATS: u32 = 12;

/// What a member tells each other member about itself. The answer is empty, and shows only that
/// the link works in both directions.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Report {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    /// Before that, the member may not have started all its replicas.
    #[prost(bool, tag = "2")]
    pub(super) is_ready: bool,
    #[prost(enumeration = "Grade", tag = "3")]
    pub(super) node: i32,
    /// The grades of the replicas that are not fit, by store.
    #[prost(btree_map = "uint64, int32", tag = "4")]
    pub(super) replicas: BTreeMap<u64, i32>,
    /// The last applied slot of each store that was active a moment ago.
    #[prost(btree_map = "uint64, uint64", tag = "5")]
    pub(super) applied: BTreeMap<u64, u64>,
    /// The stores whose replica has no leader, in ascending order.
    #[prost(uint64, repeated, tag = "6")]
    pub(super) leaderless: Vec<u64>,
    /// The members that answer the sender slowly or not at all.
    #[prost(uint64, repeated, tag = "7")]
    pub(super) distant: Vec<u64>,
    #[prost(uint32, tag = "8")]
    pub(super) log_ms: u32,
    #[prost(uint32, tag = "9")]
    pub(super) state_ms: u32,
    #[prost(uint32, tag = "10")]
    pub(super) threads_ms: u32,
    #[prost(uint32, tag = "11")]
    pub(super) link_ms: u32,
}

impl Call for Report {
    const FIELD: Field = Field::Report;
    const NUMBER: u32 = 31;
    type Answer = ();
}

impl Report {
    pub(super) fn set_delays(&mut self, Delays { log, state, threads, link }: Delays) {
        [self.log_ms, self.state_ms, self.threads_ms, self.link_ms] = [log, state, threads, link]
            .map(|delay| delay.as_millis().try_into().unwrap_or(u32::MAX));
    }

    fn delays(&self) -> Delays {
        let [log, state, threads, link] =
            [self.log_ms, self.state_ms, self.threads_ms, self.link_ms]
                .map(|ms| Duration::from_millis(ms.into()));
        Delays { log, state, threads, link }
    }

    pub(super) fn grades(&self) -> Grades {
        let grade = |number: i32| Grade::try_from(number).unwrap_or(Grade::Unknown);
        let replicas = self.replicas.iter().map(|(store, number)| (*store, grade(*number)));
        Grades { node: grade(self.node), replicas: replicas.collect() }
    }
}

#[derive(Debug, Default)]
struct Peer {
    /// The last report, and the time of its arrival.
    report: Option<(Report, Instant)>,
    /// Counted in looks, so that a pause of this node does not make all peers silent.
    silent_looks: u32,
    /// The last round trips, newest first.
    round_trips: [Duration; 3],
    is_slow: bool,
}

impl Peer {
    fn is_silent(&self) -> bool {
        self.silent_looks >= SILENCE_BEATS
    }

    fn is_distant(&self) -> bool {
        self.is_slow || self.is_silent()
    }

    fn grades(&self) -> Grades {
        let report = self.report.as_ref().map(|(report, _)| report);
        let at_best = if self.silent_looks >= SILENCE_BEATS + CONFIRM_BEATS {
            Grade::CutOff
        } else if self.is_slow {
            Grade::Slow
        } else if !self.is_silent() && report.is_some_and(|report| report.is_ready) {
            Grade::Fit
        } else {
            Grade::Unknown
        };
        let grades = report.map(Report::grades).unwrap_or_default();
        Grades { node: grades.node.max(at_best), ..grades }
    }
}

/// The other members, by id.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<u64, Peer>);

impl Peers {
    pub(super) fn reported(&mut self, now: Instant, report: Report) {
        if let Some(peer) = self.0.get_mut(&report.member) {
            peer.report = Some((report, now));
        }
    }

    pub(super) fn answered(&mut self, member: u64, round_trip: Duration) {
        if let Some(peer) = self.0.get_mut(&member) {
            peer.silent_looks = 0;
            peer.round_trips.rotate_right(1);
            peer.round_trips[0] = round_trip;
        }
    }

    /// Call this once in each beat.
    pub(super) fn update(&mut self, now: Instant, members: &[u64], beat: Duration) {
        self.0.retain(|member, _| members.contains(member));
        for member in members {
            let peer = self.0.entry(*member).or_default();
            peer.silent_looks = peer.silent_looks.saturating_add(1);
            peer.report.take_if(|(_, arrived)| now >= *arrived + REPORT_BEATS * beat);
        }
        let of_peers = self.reports().map(|report| report.delays().link);
        let fastest = of_peers.fold(self.fastest_link(), Duration::min);
        for peer in self.0.values_mut() {
            peer.is_slow = !peer.is_silent()
                && peer.round_trips.iter().all(|time| stands_out(*time, fastest, beat));
        }
    }

    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.0.values().filter_map(|peer| Some(&peer.report.as_ref()?.0))
    }

    pub(super) fn usual_delays(&self) -> Option<Delays> {
        Delays::usual(&Vec::from_iter(self.reports().map(Report::delays)))
    }

    pub(super) fn fastest_link(&self) -> Duration {
        let answering = self.0.values().filter(|peer| !peer.is_silent());
        answering.map(|peer| peer.round_trips[0]).min().unwrap_or_default()
    }

    pub(super) fn are_most_links_slow(&self) -> bool {
        2 * self.0.values().filter(|peer| peer.is_slow).count() > self.0.len()
    }

    pub(super) fn is_silent(&self, member: u64) -> bool {
        self.0.get(&member).is_some_and(Peer::is_silent)
    }

    /// The members that answer slowly or not at all.
    pub(super) fn distant(&self) -> Vec<u64> {
        self.0.iter().filter(|(_, peer)| peer.is_distant()).map(|(member, _)| *member).collect()
    }

    /// The report of a member that answers in time.
    fn report_of(&self, member: u64) -> Option<&Report> {
        Some(&self.0.get(&member).filter(|peer| !peer.is_distant())?.report.as_ref()?.0)
    }

    pub(super) fn has_leader(&self, member: u64, store: u64) -> bool {
        self.report_of(member).is_some_and(|report| {
            report.is_ready && report.leaderless.binary_search(&store).is_err()
        })
    }

    /// Whether a member misses a peer that this node reaches.
    pub(super) fn reaches_less(&self, member: u64) -> bool {
        let is_near = |other: &u64| self.0.get(other).is_some_and(|peer| !peer.is_distant());
        self.report_of(member).is_some_and(|report| report.distant.iter().any(is_near))
    }

    pub(super) fn grades(&self) -> BTreeMap<u64, Grades> {
        self.0.iter().map(|(member, peer)| (*member, peer.grades())).collect()
    }
}
