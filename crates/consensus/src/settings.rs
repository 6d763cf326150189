//! The settings of a replica, with units and limits.

use std::time::Duration;

use crate::{Proposal, Slot, StepError, Timing};

/// The settings of one replica. Each replica of a group can have its own settings. If their timings
/// differ, the group can become unavailable, but never unsafe. The quorum sizes must be the same on
/// all replicas, so they are part of the group's configuration ([`Quorums`](crate::Quorums)).
///
/// Raft's pre-vote and check-quorum cannot be turned off. A group that uses only one of these two
/// features can stay without a leader forever.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct Settings {
    /// Heartbeat interval and election timeout. The election timeout must be at least five
    /// heartbeat intervals.
    pub timing: Timing,
    /// Maximum number of unacknowledged messages that carry entries to one follower. Default 256.
    pub inflight_messages_max: usize,
    /// Maximum total size of the unacknowledged messages that carry entries to one follower. While
    /// the total is below this limit, the leader can send another message of any size. Default 8
    /// MiB.
    pub inflight_bytes_max: usize,
    /// Maximum size of the entries in one message. A larger entry gets its own message. Default 1
    /// MiB.
    pub message_bytes_max: usize,
    /// Maximum number of uncommitted entries in a leader's log. In Paxos, these are the entries
    /// that are not known to be chosen. Beyond this limit, the leader refuses proposals with
    /// `Busy`. Default 65,536.
    pub uncommitted_entries_max: u64,
    /// Maximum size of the uncommitted entries. A batch can exceed this limit if there are no other
    /// uncommitted entries. Default 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// Maximum number of entries in a leader's log that the leader's state machine has not applied.
    /// Beyond this limit, the leader refuses proposals with `Busy`, so a slow state machine slows
    /// down its clients. Default 262,144.
    pub unapplied_entries_max: u64,
    /// Maximum size of the entries in one write to the log (`Effect::Persist`). An entry that is
    /// larger than this limit gets its own write. Logs limit the size of a write, because each
    /// write is atomic. Default 8 MiB.
    pub batch_bytes_max: usize,
    /// Maximum payload size of one proposal. Larger proposals fail with `TooLarge`. Give all
    /// replicas the same value: a follower whose value is higher than the leader's reports the
    /// leader's refusal as `Busy`. The transport must be able to carry an entry. Default 4 MiB.
    pub entry_bytes_max: usize,
    /// Maximum number of read barriers that wait on this replica. The replica refuses further read
    /// barriers with `Busy`. Default 65,536.
    pub reads_max: usize,
    /// Maximum number of heartbeat rounds that a leader has in flight to confirm reads. On a
    /// follower, the same limit applies to unanswered requests for a read slot. At the limit, new
    /// reads wait and share the next round or request. Default 4.
    pub read_rounds_max: usize,
    /// Maximum number of entries that are delivered (`Effect::Commit`) but not applied yet
    /// (`Input::Applied`). Default 16,384.
    pub apply_window_entries: u64,
    /// Maximum size of the entries that are delivered (`Effect::Commit`) but not applied yet
    /// (`Input::Applied`). The last entry of a `Commit` can push the total above this limit.
    /// Default 32 MiB.
    pub apply_window_bytes: usize,
    /// Maximum size of the entries that stay in memory when they are no longer needed. An entry is
    /// no longer needed once this replica has applied it and all live followers hold it. Default 1
    /// MiB.
    pub cache_kept_bytes: usize,
    /// Maximum size of all entries in memory. Above this limit, the replica drops committed and
    /// durable entries from memory even if it still needs them. Later it reads them back from the
    /// log. Default 32 MiB.
    pub cache_bytes_max: usize,
    /// Number of entries below a checkpoint that stay in the log, so that lagging followers can
    /// catch up without a snapshot. If the disk is almost full or the group is idle, the host can
    /// [remove](crate::Input::CutLog) these entries. Default 5,000.
    pub compaction_margin_entries: u64,
    /// While a live follower still needs entries below a checkpoint, the log keeps at most this
    /// many of them. Default 100,000.
    pub compaction_lag_entries_max: u64,
    /// The replica's priority for becoming leader. A leader transfers leadership to a voter of
    /// higher priority if this voter answers and holds every committed entry. The leader tries this
    /// at most once in four election timeouts. In Multi-Paxos, the replica of highest priority also
    /// starts an election before the other replicas. A leader does not transfer leadership to a
    /// voter of equal priority. Default 0.
    pub priority: u8,
    /// Whether an idle group sleeps: it sends no messages and needs no ticks while the host reports
    /// that the nodes are alive (`Input::Peer`). Default `false`: leaders always send heartbeats,
    /// and reports about nodes are ignored.
    pub quiesce: bool,
    /// Allows reads under a lease ([`ReadMode::Lease`](crate::ReadMode::Lease)). The value is the
    /// operator's guarantee that every clock of the group drifts by at most this many parts per
    /// million. The value must not exceed 100,000. The lease lasts slightly less than an election
    /// timeout. Default `None`: a quorum confirms every read, and no clock is trusted.
    pub lease_drift_ppm: Option<u32>,
    /// The leader automatically promotes a live learner to a voter once the learner lags by at most
    /// this many entries. The new voter can delay commits until it has caught up. Section 4.2.1 of
    /// Ongaro's thesis uses a different criterion: it counts rounds of replication instead of
    /// entries. Default `None`: a learner stays a learner until an operator promotes it.
    pub promote_within_entries: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            timing: Timing::default(),
            inflight_messages_max: 256,
            inflight_bytes_max: 8 << 20,
            message_bytes_max: 1 << 20,
            uncommitted_entries_max: 65_536,
            uncommitted_bytes_max: 64 << 20,
            unapplied_entries_max: 262_144,
            batch_bytes_max: 8 << 20,
            entry_bytes_max: 4 << 20,
            reads_max: 65_536,
            read_rounds_max: 4,
            apply_window_entries: 16_384,
            apply_window_bytes: 32 << 20,
            cache_kept_bytes: 1 << 20,
            cache_bytes_max: 32 << 20,
            compaction_margin_entries: 5_000,
            compaction_lag_entries_max: 100_000,
            priority: 0,
            quiesce: false,
            lease_drift_ppm: None,
            promote_within_entries: None,
        }
    }
}

/// The reason why [`Settings`] cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A limit is zero, which would block all work.
    #[error("{0} must not be zero")]
    Zero(&'static str),
    /// The election timeout is shorter than five heartbeat intervals, so a single lost message
    /// could cost a leader its leadership.
    #[error(
        "election timeout of {election_ms} ms is less than five heartbeats of {heartbeat_ms} ms"
    )]
    ElectionTooShort {
        /// The election timeout.
        election_ms: u128,
        /// The heartbeat interval.
        heartbeat_ms: u128,
    },
    /// The election timeout is so long that deadlines could overflow.
    #[error("election timeout of {election_ms} ms is more than an hour")]
    ElectionTooLong {
        /// The election timeout.
        election_ms: u128,
    },
    /// The stated clock drift is above ten percent.
    #[error("lease_drift_ppm of {0} is more than 100000")]
    DriftTooLarge(u32),
    /// `message_bytes_max` is above its maximum of 1 GiB.
    #[error("message_bytes_max of {0} is more than 1 GiB")]
    MessageTooLarge(usize),
    /// Two limits contradict each other.
    #[error("{smaller} must not be larger than {larger}")]
    Order {
        /// The setting whose value is too large. It must not exceed the value of the setting
        /// `larger`.
        smaller: &'static str,
        /// The setting whose value is the upper limit for `smaller`.
        larger: &'static str,
    },
}

impl Settings {
    /// The time of a leader's next periodic heartbeat. With [`quiesce`](Self::quiesce), the host
    /// has many groups. Their heartbeats are then due together, and share one write to each peer.
    #[must_use]
    pub fn next_beat(&self, now: crate::Time) -> crate::Time {
        let interval = self.timing.heartbeat;
        if self.quiesce { now.next_multiple(interval) } else { now.after(interval) }
    }

    /// Checks every limit.
    ///
    /// # Errors
    /// The first invalid setting. The error contains its name.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        for (name, value) in [
            ("inflight_messages_max", count(self.inflight_messages_max)),
            ("inflight_bytes_max", count(self.inflight_bytes_max)),
            ("message_bytes_max", count(self.message_bytes_max)),
            ("uncommitted_entries_max", self.uncommitted_entries_max),
            ("uncommitted_bytes_max", count(self.uncommitted_bytes_max)),
            ("unapplied_entries_max", self.unapplied_entries_max),
            ("batch_bytes_max", count(self.batch_bytes_max)),
            ("entry_bytes_max", count(self.entry_bytes_max)),
            ("reads_max", count(self.reads_max)),
            ("read_rounds_max", count(self.read_rounds_max)),
            ("apply_window_entries", self.apply_window_entries),
            ("apply_window_bytes", count(self.apply_window_bytes)),
            ("cache_bytes_max", count(self.cache_bytes_max)),
        ] {
            if value == 0 {
                return Err(SettingsError::Zero(name));
            }
        }
        let Timing { heartbeat, election } = self.timing;
        if heartbeat.is_zero() {
            return Err(SettingsError::Zero("timing.heartbeat"));
        }
        let (election_ms, heartbeat_ms) = (election.as_millis(), heartbeat.as_millis());
        if election.as_nanos() < heartbeat.as_nanos().saturating_mul(5) {
            return Err(SettingsError::ElectionTooShort { election_ms, heartbeat_ms });
        }
        if election.as_secs() > 3_600 {
            return Err(SettingsError::ElectionTooLong { election_ms });
        }
        if let Some(drift) = self.lease_drift_ppm.filter(|drift| *drift > 100_000) {
            return Err(SettingsError::DriftTooLarge(drift));
        }
        if self.message_bytes_max > 1 << 30 {
            return Err(SettingsError::MessageTooLarge(self.message_bytes_max));
        }
        for (smaller, low, larger, high) in [
            (
                "cache_kept_bytes",
                count(self.cache_kept_bytes),
                "cache_bytes_max",
                count(self.cache_bytes_max),
            ),
            (
                "compaction_margin_entries",
                self.compaction_margin_entries,
                "compaction_lag_entries_max",
                self.compaction_lag_entries_max,
            ),
            (
                "apply_window_entries",
                self.apply_window_entries,
                "unapplied_entries_max",
                self.unapplied_entries_max,
            ),
        ] {
            if low > high {
                return Err(SettingsError::Order { smaller, larger });
            }
        }
        Ok(())
    }

    /// Duration of a leader's lease, measured by the leader's clock. `None` if leases are disabled.
    #[must_use]
    pub fn lease_span(&self) -> Option<Duration> {
        self.lease_drift_ppm.map(|drift_ppm| self.timing.lease_span(drift_ppm))
    }

    /// The duration of a follower's promise to elect no other leader. The leader's lease relies on
    /// this promise. The duration equals the leader's own election timeout. Zero if leases are
    /// disabled.
    #[must_use]
    pub fn lease_promise(&self) -> Duration {
        self.lease_drift_ppm.map_or(Duration::ZERO, |_| self.timing.election)
    }

    /// The lowest slot that the log must keep after a durable checkpoint at the slot `checkpoint`.
    /// At least `compaction_margin_entries` entries below the checkpoint stay in the log. If live
    /// followers still need more entries, up to `compaction_lag_entries_max` entries stay. `needed`
    /// has one slot for each live follower: the lowest slot that this follower can still request.
    #[must_use]
    pub fn log_start(&self, checkpoint: Slot, needed: impl Iterator<Item = Slot>) -> Slot {
        let behind = |entries| Slot(checkpoint.0.saturating_sub(entries) + 1);
        needed
            .fold(behind(self.compaction_margin_entries), Slot::min)
            .max(behind(self.compaction_lag_entries_max))
    }

    /// Whether a core should drop the entries up to the slot `last` from memory. The answer depends
    /// on `cached_bytes`, the size of all entries in memory:
    ///
    /// - Above `cache_kept_bytes`, the core drops the entries up to the slot `unneeded`, which is
    ///   the last slot that the core no longer needs.
    /// - Above `cache_bytes_max`, the core drops all entries up to the slot `safe`, which is the
    ///   last committed and durable slot. If the core needs one of them later, it reads the entry
    ///   back from the log.
    #[must_use]
    pub fn releases(&self, cached_bytes: usize, last: Slot, unneeded: Slot, safe: Slot) -> bool {
        (cached_bytes > self.cache_kept_bytes && last <= unneeded)
            || (cached_bytes > self.cache_bytes_max && last <= safe)
    }

    /// Checks the sizes of a batch's payloads.
    ///
    /// # Errors
    /// [`StepError::TooLarge`], with the size of the first payload that is too large.
    pub fn check_sizes(&self, batch: &[Proposal]) -> Result<(), StepError> {
        let size_bytes_max = self.entry_bytes_max;
        match batch
            .iter()
            .map(|proposal| proposal.payload.len())
            .find(|size| *size > size_bytes_max)
        {
            Some(size_bytes) => Err(StepError::TooLarge { size_bytes, size_bytes_max }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_shorter_than_the_promise_by_the_drift_of_both_clocks() {
        let span = |drift| Settings { lease_drift_ppm: drift, ..Settings::default() }.lease_span();
        assert_eq!((span(None), span(Some(0))), (None, Some(Duration::from_secs(1))));
        assert_eq!(span(Some(100_000)), Some(Duration::from_nanos(818_181_818)));
        let config = Settings { lease_drift_ppm: Some(100_001), ..Settings::default() };
        assert_eq!(config.validate(), Err(SettingsError::DriftTooLarge(100_001)));
    }

    #[test]
    fn the_log_keeps_a_margin_and_what_live_followers_lack() {
        let settings = Settings {
            compaction_margin_entries: 10,
            compaction_lag_entries_max: 50,
            ..Settings::default()
        };
        let start =
            |needed: &[u64]| settings.log_start(Slot(100), needed.iter().map(|slot| Slot(*slot))).0;
        assert_eq!([start(&[]), start(&[95]), start(&[95, 70]), start(&[3])], [91, 91, 70, 51]);
        assert_eq!(settings.log_start(Slot(5), std::iter::empty()), Slot(1));
    }

    #[cfg(feature = "serde")]
    #[test]
    fn serde_gives_missing_settings_their_defaults_and_refuses_unknown_ones() {
        let text = r#"{"priority": 3, "timing": {"election": {"secs": 2, "nanos": 0}}}"#;
        let timing = Timing { election: Duration::from_secs(2), ..Timing::default() };
        let expected = Settings { priority: 3, timing, ..Settings::default() };
        assert_eq!(serde_json::from_str::<Settings>(text).unwrap(), expected);
        let whole = serde_json::to_string(&expected).unwrap();
        assert_eq!(serde_json::from_str::<Settings>(&whole).unwrap(), expected);
        assert!(serde_json::from_str::<Settings>(r#"{"priorty": 3}"#).is_err());
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Settings::default().validate(), Ok(()));
    }

    #[test]
    fn an_election_timeout_under_five_heartbeats_is_refused() {
        let timing =
            Timing { heartbeat: Duration::from_millis(100), election: Duration::from_millis(499) };
        let error = Settings { timing, ..Settings::default() }.validate().unwrap_err();
        assert_eq!(
            error.to_string(),
            "election timeout of 499 ms is less than five heartbeats of 100 ms"
        );
    }

    #[test]
    fn a_bound_of_zero_is_refused_by_name() {
        let error = Settings { reads_max: 0, ..Settings::default() }.validate().unwrap_err();
        assert_eq!(error, SettingsError::Zero("reads_max"));
    }

    #[test]
    fn bounds_that_contradict_each_other_are_refused() {
        let error =
            Settings { cache_kept_bytes: 64 << 20, ..Settings::default() }.validate().unwrap_err();
        assert_eq!(error.to_string(), "cache_kept_bytes must not be larger than cache_bytes_max");
    }
}
