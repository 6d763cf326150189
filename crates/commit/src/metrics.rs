//! Counts the events in a transaction manager, and writes the counters in Prometheus' format.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use conclave_twopc::{Answer, CoordinatorStatus, Outcome};

/// A counter that never decreases.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.add(1);
    }

    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    committed: Counter,
    aborted: Counter,
    unknown: Counter,
    answer_nanos: Counter,
    resolved_commits: Counter,
    resolved_aborts: Counter,
    pub(crate) adopted: Counter,
    pub(crate) breaches: Counter,
    pub(crate) late_answers: Counter,
    pub(crate) calls_given_up: Counter,
}

impl Metrics {
    pub(crate) fn answered(&self, answer: &Answer, after: Duration) {
        let counter = match answer {
            Answer::Committed { .. } => &self.committed,
            Answer::Aborted(_) => &self.aborted,
            Answer::Unknown => &self.unknown,
        };
        counter.increment();
        self.answer_nanos.add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(crate) fn resolved(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Commit(_) => self.resolved_commits.increment(),
            Outcome::Abort => self.resolved_aborts.increment(),
        }
    }

    pub(crate) fn snapshot(&self, status: CoordinatorStatus) -> MetricsSnapshot {
        MetricsSnapshot {
            committed: self.committed.value(),
            aborted: self.aborted.value(),
            unknown: self.unknown.value(),
            answered_within: Duration::from_nanos(self.answer_nanos.value()),
            resolved_commits: self.resolved_commits.value(),
            resolved_aborts: self.resolved_aborts.value(),
            adopted: self.adopted.value(),
            breaches: self.breaches.value(),
            late_answers: self.late_answers.value(),
            calls_given_up: self.calls_given_up.value(),
            status,
        }
    }
}

/// A manager's counters since its start. [`Display`](fmt::Display) writes the counters in
/// Prometheus' text format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetricsSnapshot {
    /// Number of transactions that committed.
    pub committed: u64,
    /// Number of transactions that were aborted.
    pub aborted: u64,
    /// Number of transactions whose outcome the manager could not learn.
    pub unknown: u64,
    /// Sum of the latencies of all transactions. A latency is the time from the start of a
    /// transaction until the manager answers the caller.
    pub answered_within: Duration,
    /// Number of prepared transactions that recovery has committed at a participant.
    pub resolved_commits: u64,
    /// Number of prepared transactions that recovery has aborted at a participant.
    pub resolved_aborts: u64,
    /// Number of commits that the manager took over from the decision log, because their
    /// coordinator died or a participant was unreachable.
    pub adopted: u64,
    /// Number of times that a participant voted to commit, but then could not commit. Set an alert
    /// on this counter: after each case, an operator must repair the data by hand.
    pub breaches: u64,
    /// Number of answers that had no effect, because they came late or twice.
    pub late_answers: u64,
    /// Number of calls to participants and to the decision log that took longer than
    /// [`call_timeout`](crate::Options::call_timeout).
    pub calls_given_up: u64,
    /// The state of the coordinator, such as the number of transactions in progress.
    pub status: CoordinatorStatus,
}

impl fmt::Display for MetricsSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut family =
            |name: &str, kind: &str, help: &str, samples: &[(&str, &dyn fmt::Display)]| {
                writeln!(
                    f,
                    "# HELP conclave_commit_{name} {help}\n# TYPE conclave_commit_{name} {kind}"
                )?;
                samples
                    .iter()
                    .try_for_each(|(of, value)| writeln!(f, "conclave_commit_{name}{of} {value}"))
            };
        family(
            "transactions_total",
            "counter",
            "Transactions by outcome.",
            &[
                ("{outcome=\"committed\"}", &self.committed),
                ("{outcome=\"aborted\"}", &self.aborted),
                ("{outcome=\"unknown\"}", &self.unknown),
            ],
        )?;
        family(
            "duration_seconds",
            "summary",
            "Time from the beginning of a transaction to its answer.",
            &[
                ("_sum", &self.answered_within.as_secs_f64()),
                ("_count", &(self.committed + self.aborted + self.unknown)),
            ],
        )?;
        family(
            "resolved_total",
            "counter",
            "Participants in doubt that recovery told the outcome.",
            &[
                ("{outcome=\"committed\"}", &self.resolved_commits),
                ("{outcome=\"aborted\"}", &self.resolved_aborts),
            ],
        )?;
        for (name, help, value) in [
            ("adopted_total", "Commits taken over from the decision log.", self.adopted),
            (
                "breaches_total",
                "Participants that voted for a transaction but did not commit it. Repair their \
                 data by hand.",
                self.breaches,
            ),
            ("late_answers_total", "Answers that came late or twice.", self.late_answers),
            ("calls_given_up_total", "Calls that took too long.", self.calls_given_up),
        ] {
            family(name, "counter", help, &[("", &value)])?;
        }
        family("in_flight", "gauge", "Running transactions.", &[("", &self.status.in_flight)])?;
        family(
            "undecided",
            "gauge",
            "Running transactions without a decision.",
            &[("", &self.status.undecided)],
        )
    }
}
