//! The *lessor* finds expired leases for the leader. It has no clock: the caller passes in the
//! time. The lessor does not end the expired leases: the [`Keeper`](crate::Keeper) proposes the
//! commands that end them.
//!
//! An expired lease ends when a command of the leader is applied
//! ([`command::expire_leases`](crate::command::expire_leases)). Only the leader has the deadlines,
//! and it keeps them only in memory. So a renewal needs no log entry.
//!
//! # Vocabulary
//!
//! A lease is *due* when its deadline has passed. A lease is *expiring* after the leader has
//! proposed to end it. The *checkpoint* of a lease is its remaining time, as last recorded in the
//! log.
//!
//! # Invariants
//!
//! 1. A lease never ends early. Under one leader, a lease lasts at least its *full time* (the
//!    granted time to live) after the last answered renewal. Under a new leader, each lease starts
//!    with the remaining time from the lease's checkpoint. A lease without a checkpoint starts with
//!    its full time. In both cases, the leader adds the `extension` of [`new`](Lessor::new). This
//!    extra time is needed because the new leader does not know the last renewals that the previous
//!    leader answered.
//! 2. An expiring lease is not renewed. A client that wants to renew the lease waits until the
//!    lease has ended, or until the proposal to end it has certainly failed.
//! 3. The checkpoint of a lease can be shorter than the full time. Such a lease is renewed only
//!    after a command has reset the checkpoint. Without this rule, the next leader would still
//!    start with the shorter time in the old checkpoint, although the client has renewed the lease.
//! 4. Deadlines are entries of an ordered set, so no operation scans all leases.
//!
//! # How to drive the lessor
//!
//! A leader creates a lessor for its ballot after it has begun to serve and has applied all
//! proposals of earlier leaders. From then on, no decision of an earlier leader is pending. Drop
//! the lessor when the ballot ends. Report each grant or end of a lease as soon as this replica has
//! applied it ([`changed`](Lessor::changed)). Confirm leadership before you answer a renewal, and
//! before you propose to end a lease. For a renewal, start the confirmation after the request has
//! arrived, and read the clock after the confirmation. To end a lease, start the confirmation after
//! the deadline has passed.
//!
//! ```text
//!            grant                  deadline              expiring()             Ended
//! (nothing) ──────► held ─────────────────────► due ───────────────► expiring ─────────► (nothing)
//!                    ▲        renew()            │                       │
//!                    └───────────────────────────┘◄──────────────────────┘ not_expired(), unless in doubt
//! ```
//! The leader proposes two kinds of commands: one kind records checkpoints, and the other kind ends
//! leases. Propose only one command at a time, of either kind, and only in the lessor's ballot.
//! This keeps the commands in the log in the order in which they were proposed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use conclave_consensus::{Time, mutant};

use crate::leases::{Granted, LeaseChange, LeaseInfo};

/// Interval at which the leader records the remaining time of a lease in the log. The leader does
/// this only for leases whose time to live is longer than this interval.
pub const CHECKPOINT_EVERY: Duration = Duration::from_secs(5 * 60);

/// The answer to a renewal request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full time again.
    Renewed {
        /// The full time in seconds.
        ttl_seconds: i64,
    },
    /// The lease does not exist.
    Unknown,
    /// The lease cannot be renewed now, so retry in a moment. There are two possible reasons:
    ///
    /// - The leader has proposed to end the lease.
    /// - The log records a shorter remaining time for the lease. A command must first reset this
    ///   recorded time to the full time.
    Later,
}

#[derive(Debug)]
struct Held {
    granted: Granted,
    ttl_seconds: i64,
    deadline: Time,
    /// The time of the lease's entry in [`Lessor::deadlines`]. Usually this is the lease's
    /// deadline. After the leader has proposed to end the lease, it is the time at which the leader
    /// retries the proposal.
    at: Time,
    expiring: bool,
    /// Whether this leader has taken the lease over, and no client has renewed it since.
    awaits_owner: bool,
    /// Whether the leader has proposed to end the lease, and does not know the outcome.
    in_doubt: bool,
    /// Whether the log may record a remaining time that is shorter than the lease's full time.
    checkpointed: bool,
    /// The time at which the leader next records the lease's remaining time in the log. The lease
    /// has an entry with this time in [`Lessor::checkpoints`].
    checkpoint_at: Option<Time>,
}

/// Keeps the deadlines of all leases while one member leads.
#[derive(Debug)]
pub struct Lessor {
    leases: BTreeMap<i64, Held>,
    deadlines: BTreeSet<(Time, i64)>,
    checkpoints: BTreeSet<(Time, i64)>,
    /// Leases for which a renewal is waiting. The renewal waits until a command has reset the
    /// recorded remaining time to the full time.
    wanted: BTreeSet<i64>,
    checkpoint_every: Duration,
    /// The time at which this leader took the leases over.
    began: Time,
    /// See [`Keeper::last_late_return`](crate::Keeper::last_late_return).
    pub(crate) last_late_return: Option<Time>,
}

impl Default for Lessor {
    /// Creates a lessor for a store without leases.
    fn default() -> Self {
        Self::new(Time(0), Duration::ZERO, &[])
    }
}

impl Lessor {
    /// Creates a lessor for a new leader, which takes over all leases. Each lease gets `extension`
    /// as extra time, because only the previous leader knew about the last renewals. `extension`
    /// must be at least an election timeout.
    #[must_use]
    pub fn new(now: Time, extension: Duration, leases: &[LeaseInfo]) -> Self {
        Self::checkpointing_every(CHECKPOINT_EVERY, now, extension, leases)
    }

    /// Like [`new`](Self::new), but also sets how often the leader records a lease's remaining time
    /// in the log.
    #[must_use]
    pub fn checkpointing_every(
        checkpoint_every: Duration,
        now: Time,
        extension: Duration,
        leases: &[LeaseInfo],
    ) -> Self {
        let (deadlines, checkpoints, wanted) = Default::default();
        let mut lessor = Self {
            leases: BTreeMap::new(),
            deadlines,
            checkpoints,
            wanted,
            checkpoint_every,
            began: now,
            last_late_return: None,
        };
        for lease in leases {
            let left = if lease.remaining_seconds > 0 {
                lease.remaining_seconds
            } else {
                lease.ttl_seconds
            };
            let left = if mutant!(LeaseShortened) { 0 } else { left };
            let left = if mutant!(LeaseProlonged) { 2 * left } else { left };
            lessor.insert(now, *lease, now.after(seconds(left)).after(extension));
        }
        lessor.leases.values_mut().for_each(|held| held.awaits_owner = true);
        lessor
    }

    fn insert(&mut self, now: Time, lease: LeaseInfo, deadline: Time) {
        let LeaseInfo { granted, ttl_seconds, remaining_seconds } = lease;
        let is_long = seconds(ttl_seconds) > self.checkpoint_every;
        let held = Held {
            granted,
            ttl_seconds,
            deadline,
            at: deadline,
            expiring: false,
            awaits_owner: false,
            in_doubt: false,
            checkpointed: remaining_seconds > 0,
            checkpoint_at: is_long.then(|| now.after(self.checkpoint_every)),
        };
        self.deadlines.insert((held.at, granted.id));
        self.checkpoints.extend(held.checkpoint_at.map(|at| (at, granted.id)));
        self.leases.insert(granted.id, held);
    }

    /// Call this function when this replica has applied the grant or the end of a lease. A second
    /// call with the same change has no effect.
    pub fn changed(&mut self, now: Time, change: &LeaseChange) {
        match change {
            LeaseChange::Granted(lease) => {
                match self.leases.get(&lease.granted.id).map(|held| held.granted) {
                    Some(known) if known.slot >= lease.granted.slot => return,
                    Some(known) => self.remove(known.id),
                    None => {}
                }
                self.insert(now, *lease, now.after(seconds(lease.ttl_seconds)));
            }
            LeaseChange::Ended(granted) => {
                if self.leases.get(&granted.id).is_some_and(|held| held.granted == *granted) {
                    self.remove(granted.id);
                }
            }
        }
    }

    fn remove(&mut self, id: i64) {
        if let Some(held) = self.leases.remove(&id) {
            self.deadlines.remove(&(held.at, id));
            if let Some(at) = held.checkpoint_at {
                self.checkpoints.remove(&(at, id));
            }
            self.wanted.remove(&id);
        }
    }

    /// Gives a lease its full time again. The result is an answer for the client only if the caller
    /// has confirmed leadership after the request arrived, and has then read `now` from the clock.
    pub fn renew(&mut self, now: Time, id: i64) -> Renewal {
        let Some(held) = self.leases.get_mut(&id) else { return Renewal::Unknown };
        if held.expiring {
            return Renewal::Later;
        }
        if held.checkpointed {
            self.wanted.insert(id);
            return Renewal::Later;
        }
        if std::mem::take(&mut held.awaits_owner)
            && now.since(self.began) > seconds(held.ttl_seconds) / 2
        {
            self.last_late_return = Some(now);
        }
        self.deadlines.remove(&(held.at, id));
        held.deadline = held.deadline.max(now.after(seconds(held.ttl_seconds)));
        held.at = held.deadline;
        self.deadlines.insert((held.at, id));
        if let Some(at) = held.checkpoint_at {
            self.checkpoints.remove(&(at, id));
            let at = now.after(self.checkpoint_every);
            held.checkpoint_at = Some(at);
            self.checkpoints.insert((at, id));
        }
        Renewal::Renewed { ttl_seconds: held.ttl_seconds }
    }

    /// The remaining time of a lease in whole seconds; 0 if its deadline has passed.
    #[must_use]
    pub fn left_seconds(&self, now: Time, id: i64) -> Option<i64> {
        let held = self.leases.get(&id)?;
        let left = i64::try_from(held.deadline.since(now).as_secs()).unwrap_or(i64::MAX);
        Some(left.min(held.ttl_seconds))
    }

    /// The next time at which the leader must act: a lease expires, or its remaining time must be
    /// recorded in the log.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        if !self.wanted.is_empty() {
            return Some(Time(0));
        }
        [self.deadlines.first(), self.checkpoints.first()]
            .into_iter()
            .flatten()
            .map(|(at, _)| *at)
            .min()
    }

    /// Returns at most `leases_max` leases that the leader must end now. The most overdue lease
    /// comes first.
    #[must_use]
    pub fn due(&self, now: Time, leases_max: usize) -> Vec<Granted> {
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now).take(leases_max);
        due.filter_map(|(_, id)| self.leases.get(id)).map(|held| held.granted).collect()
    }

    /// Moves the deadlines of those `due` leases that await their owners to `until`. Returns the
    /// other leases.
    pub(crate) fn wait_for_owners(&mut self, due: Vec<Granted>, until: Time) -> Vec<Granted> {
        let (waiting, others): (Vec<_>, _) = due.into_iter().partition(|lease| {
            self.leases.get(&lease.id).is_some_and(|held| held.awaits_owner && !held.expiring)
        });
        self.put_off(&waiting, |held| {
            held.deadline = until;
            until
        });
        others
    }

    /// Call this function before you propose to end these leases. From now on, these leases are not
    /// renewed. The parameter `again` is the time for a retry: if a lease still exists at that
    /// time, [`due`](Self::due) returns it once more.
    pub fn expiring(&mut self, leases: &[Granted], again: Time) {
        self.put_off(leases, |held| {
            held.expiring = true;
            again
        });
    }

    /// Call this function if the last proposal to end these leases can never be chosen. Clients can
    /// then renew the leases again, except the leases that an earlier proposal may still end.
    pub fn not_expired(&mut self, leases: &[Granted]) {
        self.put_off(leases, |held| {
            held.expiring = held.in_doubt;
            if held.in_doubt { held.at } else { held.deadline }
        });
    }

    /// Call this function if the outcome of the last proposal to end these leases is unknown.
    pub fn in_doubt(&mut self, leases: &[Granted]) {
        self.put_off(leases, |held| {
            held.in_doubt = true;
            held.at
        });
    }

    fn put_off(&mut self, leases: &[Granted], until: impl Fn(&mut Held) -> Time) {
        for granted in leases {
            if let Some(held) =
                self.leases.get_mut(&granted.id).filter(|held| held.granted == *granted)
            {
                self.deadlines.remove(&(held.at, granted.id));
                held.at = until(held);
                self.deadlines.insert((held.at, granted.id));
            }
        }
    }

    /// Returns at most `leases_max` leases whose remaining time must be recorded in the log. Each
    /// lease comes with this time in seconds; 0 means the full time. Leases with a waiting renewal
    /// come first.
    pub fn checkpoints_due(&mut self, now: Time, leases_max: usize) -> Vec<(Granted, i64)> {
        let mut told = Vec::new();
        while told.len() < leases_max
            && let Some(id) = self.wanted.pop_first()
        {
            told.extend(self.leases.get(&id).map(|held| (held.granted, 0)));
        }
        while told.len() < leases_max
            && let Some(id) = pop_due(&mut self.checkpoints, now)
        {
            let Some(held) = self.leases.get_mut(&id) else { continue };
            let at = now.after(self.checkpoint_every);
            held.checkpoint_at = Some(at);
            self.checkpoints.insert((at, id));
            // Round up. If the log contained less than the remaining time, the next leader could
            // end the lease too early.
            let left = i64::try_from(held.deadline.since(now).as_secs())
                .unwrap_or(i64::MAX)
                .saturating_add(1);
            if left < held.ttl_seconds && !held.expiring {
                held.checkpointed = true;
                told.push((held.granted, left));
            }
        }
        told
    }

    /// Call this function after this replica has applied the command that records `told`. `told` is
    /// the latest result of [`checkpoints_due`](Self::checkpoints_due).
    pub fn checkpointed(&mut self, told: &[(Granted, i64)]) {
        for (granted, remaining_seconds) in told {
            if let Some(held) =
                self.leases.get_mut(&granted.id).filter(|held| held.granted == *granted)
            {
                held.checkpointed = *remaining_seconds > 0;
            }
        }
    }

    /// The number of leases.
    #[must_use]
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there are no leases.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.max(0).unsigned_abs())
}

/// Removes the first entry if its time is not after `now`.
fn pop_due(times: &mut BTreeSet<(Time, i64)>, now: Time) -> Option<i64> {
    if times.first().is_some_and(|(at, _)| *at <= now) {
        times.pop_first().map(|(_, id)| id)
    } else {
        None
    }
}
