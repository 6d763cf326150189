//! Decides from measurements whether a node or a replica is unfit, and for how long.
//!
//! A *symptom* is what one look shows. It becomes a *verdict* if it lasts. Each limit for a delay
//! is relative to the peers, so no node is unfit if all nodes are slow.
//!
//! All times are multiples of a *beat*, which is the time between two looks: 250 ms by default.

use std::time::Duration;

use conclave_backend::fitness::Grade;
use tokio::time::Instant;

/// A delay is a symptom only if it is this many times as long as at most peers.
const FACTOR: u32 = 4;
/// A symptom becomes a verdict after this time. The reports of the peers arrive meanwhile.
pub(super) const CONFIRM_BEATS: u32 = 5;
/// The shortest and the longest recovery. Each relapse doubles the time.
const RECOVERY_BEATS: u32 = 20;
const RECOVERY_BEATS_MAX: u32 = 64 * RECOVERY_BEATS;
/// A new verdict is a relapse if it comes within this time after the recovery.
const RELAPSE_BEATS: u32 = 240;
/// Operators hear of a verdict after this time. A burst of load can cause a shorter one.
const NOTICE_BEATS: u32 = 24;
/// A fast node can write a second ahead of the replica that sets the pace.
const PACE_BEATS: u32 = 8;
/// A checkpoint can wait for some seconds even on a healthy disk.
const CHECKPOINT_BEATS: u32 = 60;

/// Why a replica is unfit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    DiskFull,
    LogStalls,
    SlowDisk,
    LateThreads,
    SlowLinks,
    MostlyBehind,
    StateStalls,
    NoQuorum,
    NoLeader,
    Behind,
    WatchesStall,
}

use Reason::*;

impl Reason {
    fn grade(self) -> Grade {
        match self {
            SlowDisk | LateThreads | SlowLinks | MostlyBehind | StateStalls | WatchesStall => {
                Grade::Slow
            }
            DiskFull | LogStalls | NoLeader | Behind => Grade::Stuck,
            NoQuorum => Grade::CutOff,
        }
    }

    /// Whether a leader with this verdict must be told to hand over. The engines themselves leave a
    /// slow or full disk, and a slow checkpoint delays no write before the replica falls behind.
    pub(super) fn needs_hand_over(self) -> bool {
        matches!(self, LogStalls | LateThreads | SlowLinks | MostlyBehind | Behind)
    }

    /// Completes the sentence "The member is sick: …".
    pub(super) fn text(self) -> &'static str {
        match self {
            DiskFull => "its disk is full",
            LogStalls => "the disk of its log hangs or is very slow",
            SlowDisk => "the disk of its log is slow",
            LateThreads => "it gets too little CPU time",
            SlowLinks => "its network is slow",
            StateStalls => "the disk of its state hangs or is very slow",
            WatchesStall => "its threads for watches hang or are very slow",
            NoQuorum => "its network does not reach a quorum",
            NoLeader => "its network does not reach the leader in time",
            MostlyBehind | Behind => "it does not keep up with the other members",
        }
    }
}

/// The delays that members compare.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delays {
    /// The duration of the last sync of the log, or of the running one if that is longer.
    pub(super) log: Duration,
    /// The longest time for which a running checkpoint has made no progress.
    pub(super) state: Duration,
    /// The time by which the node's timers were late in the last eight beats.
    pub(super) threads: Duration,
    /// The shortest round trip to any peer.
    pub(super) link: Duration,
}

impl Delays {
    /// For each delay, the value that most of these members do not exceed.
    pub(super) fn usual(all: &[Self]) -> Option<Self> {
        let median = |part: fn(&Self) -> Duration| {
            let mut values = Vec::from_iter(all.iter().map(part));
            values.sort_unstable();
            values.get(values.len() / 2).copied()
        };
        Some(Self {
            log: median(|delays| delays.log)?,
            state: median(|delays| delays.state)?,
            threads: median(|delays| delays.threads)?,
            link: median(|delays| delays.link)?,
        })
    }
}

/// Whether a delay is long, and much longer than usual.
pub(super) fn stands_out(delay: Duration, usual: Duration, floor: Duration) -> bool {
    delay > floor.max(FACTOR * usual)
}

/// One look at a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeSigns {
    pub(super) delays: Delays,
    pub(super) is_syncing: bool,
    pub(super) is_disk_full: bool,
    pub(super) has_slow_disk: bool,
    pub(super) are_most_links_slow: bool,
    /// Whether any replica has this verdict. The other stores use the same threads.
    pub(super) do_watches_stall: bool,
    /// The number of replicas whose stores get writes, and how many of them make no progress.
    pub(super) busy: usize,
    pub(super) stuck: usize,
}

impl NodeSigns {
    /// `usual` is `None` if no peer reports its delays.
    pub(super) fn symptom(&self, usual: Option<Delays>, beat: Duration) -> Option<Reason> {
        let own = self.delays;
        let usual = usual.unwrap_or(own);
        first([
            (DiskFull, self.is_disk_full),
            // A hung disk can block a thread, and a node without CPU time measures long syncs.
            // The longer delay is the cause.
            (
                LogStalls,
                self.is_syncing && own.log > own.threads && stands_out(own.log, usual.log, beat),
            ),
            (LateThreads, stands_out(own.threads, usual.threads, 2 * beat)),
            (SlowDisk, self.has_slow_disk),
            (SlowLinks, self.are_most_links_slow),
            // The idle replicas would fall behind too, at their next write.
            (MostlyBehind, self.stuck >= 2 && 2 * self.stuck >= self.busy),
            (StateStalls, stands_out(own.state, usual.state, CHECKPOINT_BEATS * beat)),
            (WatchesStall, self.do_watches_stall),
        ])
    }
}

/// One look at a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplicaSigns {
    /// Whether the replica has no leader that answers in time.
    pub(super) is_leaderless: bool,
    pub(super) reaches_quorum: bool,
    /// Whether a peer's replica has a leader. During an election, no replica has one.
    pub(super) is_led_elsewhere: bool,
    /// For how long the replica has lacked an entry that a peer has applied.
    pub(super) lag: Duration,
    /// Whether the replica advances, and no quorum is ahead of it.
    pub(super) sets_pace: bool,
    /// Whether the watches wait for the same turn as at the last look.
    pub(super) do_watches_stall: bool,
}

impl ReplicaSigns {
    pub(super) fn symptom(&self, usual: Option<Delays>, beat: Duration) -> Option<Reason> {
        let usual = usual.unwrap_or_default();
        let lag_max = if self.sets_pace { PACE_BEATS * beat } else { beat };
        first([
            (NoQuorum, self.is_leaderless && !self.reaches_quorum),
            (NoLeader, self.is_leaderless && self.is_led_elsewhere),
            (Behind, stands_out(self.lag, usual.log + usual.link, lag_max)),
            (WatchesStall, self.do_watches_stall),
        ])
    }
}

fn first<const N: usize>(checks: [(Reason, bool); N]) -> Option<Reason> {
    checks.into_iter().find_map(|(reason, applies)| applies.then_some(reason))
}

/// Follows the symptoms of a node or a replica over time.
#[derive(Debug, Default)]
pub(super) struct Course {
    /// The first of the consecutive looks with a symptom.
    since: Option<Instant>,
    is_lasting: bool,
    verdict: Option<Reason>,
    /// The end and the length in beats of the last recovery.
    recovery: Option<(Instant, u32)>,
    is_recovering: bool,
}

impl Course {
    /// Call this once in each beat.
    pub(super) fn update(&mut self, now: Instant, symptom: Option<Reason>, beat: Duration) {
        self.since = symptom.map(|_| self.since.unwrap_or(now));
        let lasted = now - self.since.unwrap_or(now);
        self.is_lasting = lasted >= NOTICE_BEATS * beat;
        let was_unfit = self.verdict.is_some();
        // A full disk is a fact, and a slow disk has been measured for seconds.
        self.verdict = symptom.filter(|reason| {
            matches!(reason, DiskFull | SlowDisk) || lasted >= CONFIRM_BEATS * beat
        });
        self.recovery.take_if(|(end, _)| now >= *end + RELAPSE_BEATS * beat);
        if self.verdict.is_some_and(|reason| reason != DiskFull) {
            let beats = match self.recovery {
                None => RECOVERY_BEATS,
                Some((_, beats)) if was_unfit || self.is_recovering => beats,
                Some((_, beats)) => RECOVERY_BEATS_MAX.min(2 * beats),
            };
            self.recovery = Some((now + beats * beat, beats));
        }
        self.is_recovering = self.recovery.is_some_and(|(end, _)| now < end);
    }

    pub(super) fn verdict(&self) -> Option<Reason> {
        self.verdict
    }

    /// The verdict, if it has lasted long enough to tell an operator.
    pub(super) fn lasting_verdict(&self) -> Option<Reason> {
        if self.is_lasting { self.verdict } else { None }
    }

    pub(super) fn grade(&self) -> Grade {
        match self.verdict {
            Some(reason) => reason.grade(),
            None if self.is_recovering => Grade::Recovering,
            None => Grade::Fit,
        }
    }

    /// Whether there is nothing to remember.
    pub(super) fn is_blank(&self) -> bool {
        self.since.is_none() && self.recovery.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEAT: Duration = Duration::from_millis(250);

    fn log(ms: u64) -> Delays {
        Delays { log: Duration::from_millis(ms), ..Delays::default() }
    }

    #[test]
    fn a_delay_is_a_symptom_only_if_most_peers_are_much_faster() {
        for (own, peers, expected) in [
            (2_000, &[5, 5][..], Some(LogStalls)),
            (2_000, &[5, 5, 5, 2_000], Some(LogStalls)),
            (2_000, &[5, 2_000], None),
            (2_000, &[700, 700], None),
            (2_000, &[], None),
            (100, &[1, 1], None),
        ] {
            let usual = Delays::usual(&Vec::from_iter(peers.iter().copied().map(log)));
            let signs = NodeSigns { delays: log(own), is_syncing: true, ..NodeSigns::default() };
            assert_eq!(signs.symptom(usual, BEAT), expected, "{own} beside {peers:?}");
        }
    }

    #[test]
    fn an_election_and_a_lag_on_slow_disks_are_no_symptoms() {
        let well = ReplicaSigns { reaches_quorum: true, ..ReplicaSigns::default() };
        let electing = ReplicaSigns { is_leaderless: true, ..well };
        for (signs, sync_ms, expected) in [
            (electing, 1, None),
            (ReplicaSigns { is_led_elsewhere: true, ..electing }, 1, Some(NoLeader)),
            (ReplicaSigns { reaches_quorum: false, ..electing }, 1, Some(NoQuorum)),
            (ReplicaSigns { lag: 8 * BEAT, ..well }, 1, Some(Behind)),
            (ReplicaSigns { lag: 4 * BEAT, sets_pace: true, ..well }, 1, None),
            (ReplicaSigns { lag: 8 * BEAT, ..well }, 700, None),
        ] {
            assert_eq!(signs.symptom(Some(log(sync_ms)), BEAT), expected, "{signs:?}");
        }
    }

    #[test]
    fn a_short_symptom_is_no_verdict_and_each_relapse_doubles_the_recovery() {
        let mut course = Course::default();
        let mut now = Instant::now();
        let mut unfit_looks = |symptom, looks| {
            let is_unfit = |_: &u32| {
                now += BEAT;
                course.update(now, symptom, BEAT);
                course.grade() != Grade::Fit
            };
            (0..looks).filter(is_unfit).count()
        };
        for (sick, calm, expected) in
            [(5, 9, [0, 0]), (9, 99, [4, 19]), (9, 999, [4, 39]), (9, 99, [4, 19])]
        {
            assert_eq!([unfit_looks(Some(Behind), sick), unfit_looks(None, calm)], expected);
        }
    }
}
