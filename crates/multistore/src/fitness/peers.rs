//! Keeps the reports of the other members, and judges the links to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    time::Duration,
};

use conclave_backend::fitness::{Grade, Grades};
use conclave_membership::calls::{Call, Field};
use tokio::time::Instant;

use super::{
    delays::{Delay, Step, Steps, Stopwatch, Window, stands_out},
    verdict::{CONFIRM_BEATS, Usual, WINDOW_BEATS},
};

/// After a silence of this length, a peer's report and the samples of its link no longer count.
/// Shorter outages add up, because the link then flaps or loses packets.
const FORGET_BEATS: u32 = 2 * WINDOW_BEATS;
/// More than Ethernet carries in one packet.
const FULL_SIZE_BYTES: usize = 1500;

/// A request that fills a packet. It takes the bulk lane: a link that loses such packets would
/// otherwise lose the small ones behind it too. Any answer counts.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct FullSize {
    #[prost(bytes = "vec", tag = "1")]
    padding: Vec<u8>,
}

impl FullSize {
    pub(super) fn new() -> Self {
        Self { padding: vec![0; FULL_SIZE_BYTES] }
    }
}

impl Call for FullSize {
    const FIELD: Field = Field::Report;
    const NUMBER: u32 = 32;
    type Answer = ();
}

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
    pub(super) checkpoint_ms: u32,
    #[prost(uint32, tag = "10")]
    pub(super) threads_ms: u32,
    #[prost(uint32, tag = "11")]
    pub(super) link_ms: u32,
    /// When the sender's process has started, by its own clock. 0 from version 0.2.0.
    #[prost(uint64, tag = "20")]
    pub(super) started_ms: u64,
    /// Zero is sent too, because 0.2.0 takes a missing value for an unknown delay.
    #[prost(uint32, required, tag = "12")]
    pub(super) read_ms: u32,
    #[prost(uint32, tag = "13")]
    pub(super) watches_ms: u32,
}

impl Call for Report {
    const FIELD: Field = Field::Report;
    const NUMBER: u32 = 31;
    type Answer = ();
}

impl Report {
    pub(super) fn set_delays(&mut self, delays: &Steps<Delay>) {
        let ms = |step| delays[step].worst.as_millis().try_into().unwrap_or(u32::MAX);
        self.log_ms = ms(Step::Log);
        self.read_ms = ms(Step::Read);
        self.checkpoint_ms = ms(Step::Checkpoint);
        self.threads_ms = ms(Step::Threads);
        self.watches_ms = ms(Step::Watches);
        self.link_ms = ms(Step::Link);
    }

    fn delay(&self, step: Step) -> Duration {
        let ms = match step {
            Step::Log => self.log_ms,
            Step::Read => self.read_ms,
            Step::Checkpoint => self.checkpoint_ms,
            Step::Threads => self.threads_ms,
            Step::Watches => self.watches_ms,
            Step::Link => self.link_ms,
        };
        Duration::from_millis(ms.into())
    }

    pub(super) fn grades(&self) -> Grades {
        let grade = |number: i32| Grade::try_from(number).unwrap_or(Grade::Unknown);
        let replicas = self.replicas.iter().map(|(store, number)| (*store, grade(*number)));
        Grades { node: grade(self.node), replicas: replicas.collect() }
    }
}

/// The round trips to a peer.
#[derive(Debug, Default)]
struct Link {
    of_reports: Stopwatch,
    of_full_size: Stopwatch,
    /// The samples of the reports alone, and those of both requests.
    reports: Window,
    both: Window,
}

/// What the transport and the membership know about a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    pub(super) is_refused: bool,
    pub(super) is_learner: bool,
    /// The bytes sent on the bulk lane so far.
    pub(super) bulk_bytes: u64,
}

#[derive(Debug, Default)]
struct Peer {
    /// The last report, and the time of its arrival.
    report: Option<(Report, Instant)>,
    /// Counted in looks, so that a pause of this node does not make all peers silent.
    silent_looks: u32,
    link: Link,
    contact: Contact,
    /// For this number of looks, a full-size packet may still wait behind a snapshot.
    crowded_looks: u32,
    /// For this number of looks, a peer that refused connections may still be starting.
    down_looks: u32,
    is_slow: bool,
}

impl Peer {
    fn look(&mut self, now: Instant, contact: Contact, beat: Duration) {
        self.silent_looks = self.silent_looks.saturating_add(1);
        self.report.take_if(|(_, arrived)| now >= *arrived + FORGET_BEATS * beat);
        let sent_bytes = contact.bulk_bytes.saturating_sub(self.contact.bulk_bytes);
        let sends_snapshot = sent_bytes > u64::from(WINDOW_BEATS) * FULL_SIZE_BYTES as u64;
        self.crowded_looks =
            if sends_snapshot { WINDOW_BEATS } else { self.crowded_looks.saturating_sub(1) };
        self.down_looks =
            if contact.is_refused { CONFIRM_BEATS } else { self.down_looks.saturating_sub(1) };
        self.contact = contact;
        let link = &mut self.link;
        // A process that has ended says nothing about the link.
        if contact.is_refused {
            *link = Link::default();
        }
        if self.crowded_looks > 0 {
            link.of_full_size = Stopwatch::default();
        }
        let sample = link.of_reports.sample(now);
        link.reports.add(sample);
        link.both.add(sample.max(link.of_full_size.sample(now)));
    }

    fn is_silent(&self) -> bool {
        self.silent_looks >= CONFIRM_BEATS
    }

    fn is_distant(&self) -> bool {
        self.is_slow || self.is_silent()
    }

    fn grades(&self) -> Grades {
        let report = self.report.as_ref().map(|(report, _)| report);
        let at_best = if self.silent_looks >= 2 * CONFIRM_BEATS {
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

    pub(super) fn sent_reports(&mut self, now: Instant) {
        self.0.values_mut().for_each(|peer| peer.link.of_reports.start(now));
    }

    pub(super) fn sent_full_size(&mut self, now: Instant) {
        self.0.values_mut().for_each(|peer| peer.link.of_full_size.start(now));
    }

    pub(super) fn answered_report(&mut self, member: u64, round_trip: Duration) {
        let Some(peer) = self.0.get_mut(&member) else { return };
        if take(&mut peer.silent_looks) >= FORGET_BEATS {
            peer.link = Link::default();
        } else {
            peer.link.of_reports.stop(round_trip);
        }
    }

    pub(super) fn answered_full_size(&mut self, member: u64, round_trip: Duration) {
        if let Some(peer) = self.0.get_mut(&member) {
            peer.link.of_full_size.stop(round_trip);
        }
    }

    /// Call this once in each beat, with all other members.
    pub(super) fn update(
        &mut self,
        now: Instant,
        members: &BTreeMap<u64, Contact>,
        beat: Duration,
    ) {
        self.0.retain(|member, _| members.contains_key(member));
        for (member, contact) in members {
            self.0.entry(*member).or_default().look(now, *contact, beat);
        }
        let of_peers = self.reports().map(|report| report.delay(Step::Link));
        let fastest = of_peers.fold(self.link().worst, Duration::min);
        for peer in self.0.values_mut() {
            peer.is_slow =
                !peer.is_silent() && stands_out(peer.link.reports.delay().high, fastest, beat);
        }
    }

    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.0.values().filter_map(|peer| Some(&peer.report.as_ref()?.0))
    }

    pub(super) fn usual_delays(&self) -> Usual {
        Steps::of(|step| {
            let mut delays = Vec::from_iter(self.reports().map(|report| report.delay(step)));
            delays.sort_unstable();
            delays.get(delays.len() / 2).copied()
        })
    }

    /// The round trip that half of the links to running voters achieve. One bad link is thus not
    /// the fault of this node.
    pub(super) fn link(&self) -> Delay {
        let running =
            self.0.values().filter(|peer| !peer.contact.is_refused && !peer.contact.is_learner);
        let links = Vec::from_iter(running.map(|peer| peer.link.both.delay()));
        let median = |part: fn(&Delay) -> Duration| {
            let mut values = Vec::from_iter(links.iter().map(part));
            values.sort_unstable();
            values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or_default()
        };
        Delay { high: median(|link| link.high), worst: median(|link| link.worst) }
    }

    /// The members that are silent, and have refused connections a moment ago.
    pub(super) fn down(&self) -> BTreeSet<u64> {
        let down = self.0.iter().filter(|(_, peer)| peer.is_silent() && peer.down_looks > 0);
        down.map(|(member, _)| *member).collect()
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

    /// `None` if the member is silent.
    pub(super) fn last_report(&self, member: u64) -> Option<&Report> {
        Some(&self.0.get(&member).filter(|peer| !peer.is_silent())?.report.as_ref()?.0)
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

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    const BEAT: Duration = Duration::from_millis(250);
    /// A report of 0.2.0: member 7 is ready and slow, with delays of 1, 2, 3, 4, 0 and 5 ms.
    const RELEASED: [u8; 18] =
        [0x08, 7, 0x10, 1, 0x18, 3, 0x40, 1, 0x48, 2, 0x50, 3, 0x58, 4, 0x60, 0, 0x68, 5];

    #[test]
    fn reports_keep_the_released_fields() {
        let mut report = Report::decode(&RELEASED[..]).unwrap();
        assert_eq!(report.grades().node, Grade::Slow);
        assert_eq!(Step::ALL.map(|step| report.delay(step).as_millis()), [1, 0, 2, 3, 5, 4]);
        let delays = Steps::of(|step| Delay { worst: report.delay(step), ..Delay::default() });
        report.set_delays(&delays);
        assert_eq!(report.encode_to_vec(), RELEASED);
    }

    /// Looks for one window at peers that answer each report at once, and no full-size packet.
    fn without_full_size(contact: impl Fn(u64) -> Contact) -> Delay {
        let mut peers = Peers::default();
        let began = Instant::now();
        for look in 0..WINDOW_BEATS {
            let now = began + look * BEAT;
            peers.update(now, &[(1, contact(look.into()))].into(), BEAT);
            peers.sent_reports(now);
            peers.sent_full_size(now);
            peers.answered_report(1, Duration::ZERO);
        }
        peers.link()
    }

    #[test]
    fn a_silent_learner_says_nothing_about_the_links_of_this_node() {
        assert!(without_full_size(|_| Contact::default()).high > BEAT);
        let learner = |_| Contact { is_learner: true, ..Contact::default() };
        assert_eq!(without_full_size(learner).high, Duration::ZERO);
    }

    #[test]
    fn a_full_size_packet_may_wait_behind_a_snapshot() {
        let sending =
            |bytes| move |look| Contact { bulk_bytes: look * bytes, ..Contact::default() };
        assert!(without_full_size(sending(2_000)).high > BEAT);
        assert_eq!(without_full_size(sending(1 << 20)).high, Duration::ZERO);
    }

    #[test]
    fn the_usual_delay_is_the_one_that_most_peers_do_not_exceed() {
        for (logs_ms, expected) in
            [(&[5, 5, 5, 2_000][..], Some(5)), (&[5, 2_000], Some(2_000)), (&[], None)]
        {
            let peer = |log_ms: &u32| {
                let report = Report { log_ms: *log_ms, ..Report::default() };
                Peer { report: Some((report, Instant::now())), ..Peer::default() }
            };
            let peers = Peers((0..).zip(logs_ms.iter().map(peer)).collect());
            assert_eq!(peers.usual_delays()[Step::Log], expected.map(Duration::from_millis));
        }
    }
}
