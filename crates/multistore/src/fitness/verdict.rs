//! Decides from measurements whether a node or a replica is unfit, and for how long.
//!
//! The rules look at results: whether each step of a call takes about as long as at the peers, and
//! whether each replica has a leader and keeps up. A *symptom* is what one look shows. It becomes a
//! *verdict* if it lasts.
//!
//! Most times are multiples of a *beat*, which is the time between two looks: 250 ms by default.

use std::time::Duration;

use conclave_backend::fitness::Grade;
use tokio::time::Instant;

use super::delays::{Delay, Step, Steps, stands_out};

/// Whatever lasts no longer than this means nothing: a delay, a lag, a silence or a pause in the
/// writes. The reports of the peers arrive meanwhile.
pub(super) const CONFIRM_BEATS: u32 = 5;
/// How long a node remembers: its samples, an open request, and a verdict that has ended.
pub(super) const WINDOW_BEATS: u32 = 20;
/// A new verdict within this time after a recovery doubles the next recovery, up to this time.
const RELAPSE_BEATS: u32 = 240;
/// Operators hear of a verdict after this time. A burst of load can cause a shorter one.
const NOTICE_BEATS: u32 = 24;
/// A fast node can write a second ahead of the replica that sets the pace.
const PACE_BEATS: u32 = 8;
/// A checkpoint can wait for some seconds even on a healthy disk.
const CHECKPOINT_BEATS: u32 = 60;
/// A healthy disk may need this time for a read or a sync.
const DISK_FLOOR: Duration = Duration::from_millis(15);
/// It may need this further time for each written byte, which is 50 MB a second.
const BYTE_NANOS: u64 = 20;

/// Why a replica is unfit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    DiskFull,
    /// A step takes much longer than at the peers.
    Slow(Step),
    /// The same, and it takes more than two beats at times.
    Stalls(Step),
    MostlyBehind,
    NoQuorum,
    NoLeader,
    Behind,
}

use Reason::*;

impl Reason {
    fn grade(self) -> Grade {
        match self {
            NoQuorum => Grade::CutOff,
            DiskFull | Stalls(Step::Log | Step::Read) | NoLeader | Behind => Grade::Stuck,
            Slow(_) | Stalls(_) | MostlyBehind => Grade::Slow,
        }
    }

    /// Completes the sentence "The member is sick: …".
    pub(super) fn text(self) -> &'static str {
        use Step::*;
        match self {
            DiskFull => "its disk is full",
            Slow(Log) => "the disk of its log is slow",
            Stalls(Log) => "the disk of its log hangs or is very slow",
            Slow(Read) => "the disk of its state is slow",
            Stalls(Read | Checkpoint) | Slow(Checkpoint) => {
                "the disk of its state hangs or is very slow"
            }
            Slow(Threads) | Stalls(Threads) => "it gets too little CPU time",
            Slow(Watches) | Stalls(Watches) => "its threads for watches hang or are very slow",
            Slow(Link) => "its network is slow",
            Stalls(Link) => "its network loses packets or is very slow",
            NoQuorum => "its network does not reach a quorum",
            NoLeader => "its network does not reach the leader in time",
            MostlyBehind | Behind => "it does not keep up with the other members",
        }
    }
}

/// What the verdict of a node means for its replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Condition {
    #[default]
    Fit,
    Unfit,
    /// The node's round trips stall, so it counts as reaching no peer. Forwarding would not help
    /// its clients, because it takes the same links.
    Isolated,
}

/// For each step, the delay that most peers do not exceed. `None` if no peer reports it.
pub(super) type Usual = Steps<Option<Duration>>;

/// The time that a healthy disk may need to write these bytes.
pub(super) fn time_to_write(bytes: usize) -> Duration {
    Duration::from_nanos(bytes as u64 * BYTE_NANOS)
}

/// One look at a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeSigns {
    pub(super) delays: Steps<Delay>,
    /// The [`time_to_write`] of the large writes in the window.
    pub(super) write_load: Duration,
    pub(super) is_disk_full: bool,
    /// The number of replicas whose stores get writes, and how many of them make no progress.
    pub(super) busy: usize,
    pub(super) stuck: usize,
}

impl NodeSigns {
    pub(super) fn symptom(&self, usual: &Usual, beat: Duration) -> Option<Reason> {
        // The idle replicas would fall behind too, at their next write.
        let is_mostly_behind = self.stuck >= 2 && 2 * self.stuck >= self.busy;
        first([(DiskFull, self.is_disk_full)])
            .or_else(|| self.slow_step(usual, beat))
            .or_else(|| first([(MostlyBehind, is_mostly_behind)]))
    }

    /// The links are judged apart from the symptom. A node whose disk is full can lose packets too,
    /// and must then forward nothing.
    pub(super) fn is_isolated(&self, usual: &Usual, beat: Duration) -> bool {
        self.step_symptom(Step::Link, usual, beat) == Some(Stalls(Step::Link))
    }

    /// The delay that a step can have on a healthy node.
    fn floor(&self, step: Step, beat: Duration) -> Duration {
        match step {
            Step::Log => DISK_FLOOR + self.write_load,
            // A read can wait behind the writes of a heavy tenant, but a sync then does so too.
            Step::Read => DISK_FLOOR.max(self.delays[Step::Log].high),
            Step::Checkpoint => CHECKPOINT_BEATS * beat,
            Step::Threads => 2 * beat,
            Step::Watches | Step::Link => beat,
        }
    }

    fn step_symptom(&self, step: Step, usual: &Usual, beat: Duration) -> Option<Reason> {
        let Delay { high, worst } = self.delays[step];
        let reason = if worst > 2 * beat { Stalls(step) } else { Slow(step) };
        stands_out(high, usual[step]?, self.floor(step, beat)).then_some(reason)
    }

    /// The worst of the steps that stand out.
    fn slow_step(&self, usual: &Usual, beat: Duration) -> Option<Reason> {
        let high = |step: Step| self.delays[step].high;
        let symptom = |step| self.step_symptom(step, usual, beat);
        // A node without CPU time measures long syncs and round trips too.
        let explained = symptom(Step::Threads).map_or(Duration::ZERO, |_| high(Step::Threads));
        let steps = Step::ALL.into_iter().filter(|step| high(*step) >= explained);
        let slow = steps.filter_map(|step| Some((symptom(step)?, high(step))));
        slow.max_by_key(|(reason, delay)| (reason.grade(), *delay)).map(|(reason, _)| reason)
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
}

impl ReplicaSigns {
    pub(super) fn symptom(&self, usual: &Usual, beat: Duration) -> Option<Reason> {
        let usual_lag = [Step::Log, Step::Link].iter().filter_map(|step| usual[*step]).sum();
        let lag_max = if self.sets_pace { PACE_BEATS * beat } else { beat };
        first([
            (NoQuorum, self.is_leaderless && !self.reaches_quorum),
            (NoLeader, self.is_leaderless && self.is_led_elsewhere),
            (Behind, stands_out(self.lag, usual_lag, lag_max)),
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
        // A full disk is a fact, and the window of a step has confirmed its delay.
        self.verdict = symptom.filter(|reason| {
            matches!(reason, DiskFull | Slow(_) | Stalls(_)) || lasted >= CONFIRM_BEATS * beat
        });
        self.recovery.take_if(|(end, _)| now >= *end + RELAPSE_BEATS * beat);
        if self.verdict.is_some_and(|reason| reason != DiskFull) {
            let beats = match self.recovery {
                None => WINDOW_BEATS,
                Some((_, beats)) if was_unfit || self.is_recovering => beats,
                Some((_, beats)) => RELAPSE_BEATS.min(2 * beats),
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
    use super::{super::delays::Window, *};

    const BEAT: Duration = Duration::from_millis(250);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// A node at which some steps have had the same delay for a whole window.
    fn signs(slow: &[(Step, u64)]) -> NodeSigns {
        let mut signs = NodeSigns::default();
        for (step, delay_ms) in slow {
            signs.delays[*step] = Delay { high: ms(*delay_ms), worst: ms(*delay_ms) };
        }
        signs
    }

    fn usual(delay_ms: u64) -> Usual {
        Steps::of(|_| Some(ms(delay_ms)))
    }

    #[test]
    fn a_step_is_slow_only_above_its_floor_and_if_the_peers_are_much_faster() {
        use Step::*;
        for (own, usual_ms, expected) in [
            (&[(Log, 2_000)][..], 5, Some(Stalls(Log))),
            (&[(Log, 2_000)], 700, None),
            (&[(Log, 40)], 5, Some(Slow(Log))),
            (&[(Log, 14)], 1, None),
            (&[(Read, 20), (Log, 4)], 1, Some(Slow(Read))),
            (&[(Link, 200)], 1, None),
            (&[(Link, 300)], 1, Some(Slow(Link))),
            (&[(Link, 600), (Log, 2_000)], 1, Some(Stalls(Log))),
            (&[(Link, 600), (Log, 700), (Threads, 1_400)], 1, Some(Stalls(Threads))),
            (&[(Log, 2_000), (Threads, 1_400)], 1, Some(Stalls(Log))),
            (&[(Checkpoint, 9_000)], 1, None),
        ] {
            assert_eq!(signs(own).symptom(&usual(usual_ms), BEAT), expected, "{own:?} {usual_ms}");
        }
        assert_eq!(signs(&[(Log, 2_000)]).symptom(&Usual::default(), BEAT), None, "it is alone");
    }

    #[test]
    fn no_other_symptom_hides_links_that_stall() {
        use Step::*;
        let is_isolated = |signs: NodeSigns| signs.is_isolated(&usual(1), BEAT);
        assert!(!is_isolated(signs(&[(Link, 300), (Threads, 1_400)])));
        for other in [Log, Read, Checkpoint, Threads, Watches] {
            assert!(is_isolated(signs(&[(Link, 600), (other, 20_000)])), "{other:?}");
        }
        assert!(is_isolated(NodeSigns { is_disk_full: true, ..signs(&[(Link, 600)]) }));
    }

    #[test]
    fn a_heavy_tenant_explains_slow_syncs_and_reads() {
        let own = signs(&[(Step::Log, 60), (Step::Read, 50)]);
        assert_eq!(own.symptom(&usual(1), BEAT), Some(Slow(Step::Log)));
        let loaded = NodeSigns { write_load: time_to_write(4 << 20), ..own };
        assert_eq!(loaded.symptom(&usual(1), BEAT), None);
    }

    #[test]
    fn one_short_stall_is_no_symptom_but_two_are() {
        let mut window = Window::default();
        let mut symptom_after_stall = || {
            for sample_ms in [250, 500, 750, 1_000, 1, 1, 1, 1] {
                window.add(ms(sample_ms));
            }
            let mut signs = NodeSigns::default();
            signs.delays[Step::Log] = window.delay();
            signs.symptom(&usual(1), BEAT)
        };
        assert_eq!(symptom_after_stall(), None);
        assert_eq!(symptom_after_stall(), Some(Stalls(Step::Log)));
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
            assert_eq!(signs.symptom(&usual(sync_ms), BEAT), expected, "{signs:?}");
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
