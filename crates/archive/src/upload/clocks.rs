//! Dates changes by the median of the members' clocks, so that one wrong clock changes no restore.
//!
//! A member asks the others for their times, and advances the answers with its monotonic clock. If
//! its own wall clock jumps, the answers therefore outvote it at once. Of two middle clocks, the
//! later one counts, so that a restore gets no change from after its time. If these two differ
//! much, the changes count as undated, and a restore says what it may lack.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::{NodeId, node_mutant};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{Archiver, Node, Notice};
use crate::Time;

/// Time between two comparisons, while the clocks agree.
const PERIOD: Duration = Duration::from_secs(30);
/// Time between two comparisons otherwise. It is also the maximum wait for an answer.
const SHORT_PERIOD: Duration = Duration::from_secs(1);
/// Two clocks agree if they differ by at most this time.
const SLACK: Duration = Duration::from_millis(20);
/// If the two middle clocks differ by more than this time, nobody knows the right time.
const DOUBT_MAX: Duration = Duration::from_secs(1);
/// Two clocks drift apart by at most one part in this number.
const DRIFT: u32 = 10_000;

/// At the instant `at`, the clock of a member was between two times.
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    earliest: Time,
    latest: Time,
}

impl Reading {
    fn advanced_to(self, at: Instant) -> Self {
        let age = at - self.at;
        let drift = age / DRIFT;
        Self { at, earliest: self.earliest + age - drift, latest: self.latest + age + drift }
    }

    /// A slow answer is imprecise. An older answer improves it, unless they contradict each other.
    fn narrowed_by(self, older: Self) -> Self {
        let older = older.advanced_to(self.at);
        let (earliest, latest) = (self.earliest.max(older.earliest), self.latest.min(older.latest));
        if earliest <= latest { Self { earliest, latest, ..self } } else { self }
    }
}

/// What a member knows about the clocks of the others.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// A member that is down keeps its last reading.
    readings: BTreeMap<NodeId, Reading>,
    /// The time of the last comparison with a majority.
    confirmed: Option<Time>,
}

impl Clocks {
    /// The median of all clocks, if the clock of this member shows `own`.
    pub(super) fn median(&self, own: Time) -> Time {
        self.middle(own)[1]
    }

    /// The two middle clocks. They are the same one if the number of clocks is odd.
    fn middle(&self, own: Time) -> [Time; 2] {
        if self.readings.is_empty() || node_mutant!(OwnClockTrusted) {
            return [own; 2];
        }
        let now = Instant::now();
        let time_of = |reading: &Reading| {
            let Reading { earliest, latest, .. } = reading.advanced_to(now);
            if (earliest - SLACK..=latest + SLACK).contains(&own) { own } else { latest }
        };
        let mut times: Vec<Time> = self.readings.values().map(time_of).chain([own]).collect();
        times.sort_unstable();
        [times[(times.len() - 1) / 2], times[times.len() / 2]]
    }
}

impl Archiver {
    /// The present time, and by how much it can be too late because no majority agrees on it.
    pub(super) fn now_with_doubt(&self) -> (Time, Option<Duration>) {
        let [earlier, later] = self.clocks.read().middle(self.own_time());
        (later, Some(later.since(earlier)).filter(|doubt| *doubt > DOUBT_MAX))
    }

    /// Asks the other members for their times. Call this before the first upload.
    pub async fn compare_clocks(&self, node: &dyn Node) {
        let read = |member: NodeId| async move {
            let asked = Instant::now();
            let answer =
                timeout(SHORT_PERIOD, node.ask(member, Notice::default())).await.ok()??;
            let (earliest, at) = (Time(answer.clock?), Instant::now());
            Some((member, Reading { at, earliest, latest: earliest + (at - asked) }))
        };
        let members = node.members();
        let others = members.iter().copied().filter(|member| *member != node.id());
        let answers: Vec<_> = join_all(others.map(read)).await.into_iter().flatten().collect();
        let is_majority = 2 * (answers.len() + 1) > members.len();

        let (mut clocks, own) = (self.clocks.write(), self.own_time());
        let (before, confirmed) = (clocks.median(own), clocks.confirmed);
        clocks.readings.retain(|member, _| members.contains(member));
        for (member, new) in answers {
            let known = clocks.readings.entry(member).or_insert(new);
            *known = new.narrowed_by(*known);
        }
        let after = clocks.median(own);
        if is_majority {
            clocks.confirmed = Some(after);
        }
        drop(clocks);
        if after.since(before).max(before.since(after)) > 2 * SLACK {
            self.correct_times(confirmed, after.since(before));
        }
    }

    /// Compares the clocks regularly, until the future is dropped.
    pub async fn watch_clocks(&self, node: &dyn Node) {
        let is_settled = || {
            let count = node.members().len();
            let (clocks, own) = (self.clocks.read(), self.own_time());
            clocks.readings.len() + 1 >= count && clocks.middle(own) == [own; 2]
        };
        loop {
            self.compare_clocks(node).await;
            let next = Instant::now() + PERIOD;
            sleep(SHORT_PERIOD).await;
            while Instant::now() < next && is_settled() {
                sleep(SHORT_PERIOD).await;
            }
        }
    }

    /// Adds `delay` to the times after `confirmed` that are not uploaded yet, and lets no time stay
    /// in the future. For example, a member replays its log before it can ask the others.
    fn correct_times(&self, confirmed: Option<Time>, delay: Duration) {
        for replica in self.replicas() {
            let (mut duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
            let now = self.now();
            for time in tail.times().chain([&mut duty.began]) {
                *time = now.min(if Some(*time) > confirmed { *time + delay } else { *time });
            }
        }
    }
}
