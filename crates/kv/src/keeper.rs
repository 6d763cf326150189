//! Tells a leader, step by step, what it must do for leases. The [`Keeper`] decides when leadership
//! must be confirmed and what must be proposed.
//!
//! The [`Lessor`] knows when leases expire. To end an expired lease, the leader needs two more
//! steps. First, a quorum must confirm that there is no other leader. Then a command that ends the
//! lease must be chosen and applied. Meanwhile, the leader can pause, lose an election or get no
//! answer. The keeper decides what to do in each of these cases. The caller of the keeper only
//! carries out these decisions, which are called *duties*.
//!
//! # How to drive the keeper
//!
//! Create a keeper when a member starts to serve as leader, and drop it when the leader's ballot
//! ends. [`next`](Keeper::next) returns the next duty. Report the outcome of the duty, then call
//! `next` again. Also report each grant or end of a lease as soon as this replica has applied it.
//! When a renewal arrives, call [`renewal_arrived`](Keeper::renewal_arrived). To answer it, use the
//! [`Lessor`] that [`answering`](Keeper::answering) returns.
//!
//! ```text
//! Confirm ──► TakeOver ──► Rest … Propose(checkpoint) … Confirm ──► Propose(end) … Rest
//! ```
//!
//! # Invariants
//!
//! 1. The keeper proposes nothing and answers no renewal until two conditions are met: a read
//!    barrier that started in this ballot is confirmed, and all log entries before the barrier are
//!    applied. After that, no proposal of an earlier leader is pending.
//! 2. Before the keeper proposes to end a lease, a read barrier must be confirmed. This barrier
//!    must have started after the lease's deadline.
//! 3. Only one command that ends leases is pending at a time, and it covers a limited number of
//!    leases, keys and bytes. So the log has room for other commands even if many leases expire at
//!    the same time.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::Time;

use crate::{
    command::{self, Revision},
    leases::{Granted, LeaseChange},
    lessor::Lessor,
    reader::Reader,
};

/// Maximum number of expired leases that one command ends.
const EXPIRED_LEASES_MAX: usize = 128;
/// Maximum number of keys deleted by one command that ends expired leases. If a single lease has
/// more keys, the command still deletes all of them.
const EXPIRED_KEYS_MAX: usize = 256;
/// Maximum total length, in bytes, of the keys deleted by one command that ends expired leases. If
/// a single lease exceeds this limit, the command still deletes all its keys.
const EXPIRED_BYTES_MAX: usize = 64 << 10;
/// Factor for the pause after a command has ended leases:
/// `pause = REST * (duration of the read barrier + duration of the command)`. A busy cluster
/// answers slowly, so it gets longer pauses.
const REST: u32 = 2;
/// Maximum pause after a command that ended leases.
const REST_MAX: Duration = Duration::from_millis(500);
/// Maximum number of leases in one command that records their remaining time.
const CHECKPOINTED_MAX: usize = 1_000;
/// Pause after a read barrier or a proposal has failed.
const PAUSE: Duration = Duration::from_millis(50);

/// The next action for the caller of [`Keeper::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Wait until a lease changes, a client requests a renewal, or the given time is reached.
    /// `None` means no time limit.
    Rest(Option<Time>),
    /// Start a read barrier now. Report the result to [`Keeper::confirmed`]. The result is true if
    /// the barrier was confirmed and this member still leads in the keeper's ballot.
    Confirm,
    /// Create a lessor with [`Lessor::new`] from all current leases, and pass it to
    /// [`Keeper::take_over`].
    TakeOver,
    /// Propose this command, but only in the keeper's ballot. Report the outcome to
    /// [`Keeper::proposed`].
    Propose(Bytes),
}

/// The outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// The command was applied.
    Applied,
    /// The command was not chosen and never will be.
    Dropped,
    /// It is unknown whether the command was or will be chosen.
    Unknown,
}

#[derive(Debug)]
enum Doing {
    Nothing,
    /// The keeper waits for a read barrier that started at this time.
    Confirming(Time),
    /// The read barrier that started at this time is confirmed.
    Confirmed(Time),
    TakingOver,
    Checkpointing(Vec<(Granted, i64)>),
    /// The leader has proposed the command that ends these leases. The second field is the start
    /// time of the read barrier that preceded the proposal.
    Ending(Vec<Granted>, Time),
}

/// Decides what the leader must do for the leases. Each new leader creates its own keeper.
#[derive(Debug)]
pub struct Keeper {
    election_timeout: Duration,
    /// Maximum time to wait for the outcome of a proposal. After that, the outcome is treated as
    /// unknown.
    patience: Duration,
    /// The lessor, which knows the deadlines. `None` until this leader has taken over the leases.
    lessor: Option<Lessor>,
    /// Lease changes that were applied during [`Duty::TakeOver`]. As soon as the new lessor exists,
    /// the keeper passes these changes to it.
    untold: Vec<LeaseChange>,
    doing: Doing,
    /// Leases that the last applied command tried to end. They may still exist, because the store
    /// skips a lease while a transaction uses it.
    ended: Vec<Granted>,
    /// End of the pause after a failure or after a command that ended expired leases.
    rests_until: Time,
    /// See [`Keeper::wait_for_owners`].
    waits_until: Time,
}

impl Keeper {
    /// Creates a keeper for a leader that starts to serve. `patience` is the maximum time to wait
    /// for the outcome of a proposal. After this time, the outcome is treated as unknown.
    #[must_use]
    pub fn new(election_timeout: Duration, patience: Duration) -> Self {
        Self {
            election_timeout,
            patience,
            lessor: None,
            untold: Vec::new(),
            doing: Doing::Nothing,
            ended: Vec::new(),
            rests_until: Time(0),
            waits_until: Time(0),
        }
    }

    /// The next duty.
    pub fn next(&mut self, now: Time, reader: &Reader) -> Duty {
        let confirmed = match std::mem::replace(&mut self.doing, Doing::Nothing) {
            Doing::Confirmed(began) => Some(began),
            _ => None,
        };
        if now < self.rests_until {
            return Duty::Rest(Some(self.rests_until));
        }
        // The leases of a store that follows end only at its source.
        if reader.is_following() {
            return Duty::Rest(Some(now.after(REST_MAX)));
        }
        let Some(lessor) = &mut self.lessor else {
            let (doing, duty) = match confirmed {
                Some(_) => (Doing::TakingOver, Duty::TakeOver),
                None => (Doing::Confirming(now), Duty::Confirm),
            };
            self.doing = doing;
            return duty;
        };
        if !self.ended.is_empty() {
            let exists =
                |lease: &Granted| reader.lease(lease.id).is_some_and(|info| info.granted == *lease);
            let skipped: Vec<Granted> = self.ended.drain(..).filter(exists).collect();
            lessor.not_expired(&skipped);
        }
        if let Some(began) = confirmed {
            // Clients may have renewed some leases while the leader waited for the barrier. So look
            // for expired leases again.
            let mut due = lessor.due(began, EXPIRED_LEASES_MAX);
            if now < self.waits_until {
                due = lessor.wait_for_owners(due, self.waits_until);
            }
            due.truncate(reader.leases_within(&due, EXPIRED_KEYS_MAX, EXPIRED_BYTES_MAX));
            if !due.is_empty() {
                lessor.expiring(&due, now.after(2 * self.patience));
                let command = command::expire_leases(Revision::Next, &due);
                self.doing = Doing::Ending(due, began);
                return Duty::Propose(command);
            }
        }
        let told = lessor.checkpoints_due(now, CHECKPOINTED_MAX);
        if !told.is_empty() {
            let command = command::checkpoint_leases(&told);
            self.doing = Doing::Checkpointing(told);
            return Duty::Propose(command);
        }
        if lessor.due(now, 1).is_empty() {
            return Duty::Rest(lessor.next_deadline());
        }
        self.doing = Doing::Confirming(now);
        Duty::Confirm
    }

    /// Until this time, the keeper ends no lease that it has taken over and that no client has
    /// renewed since. All other leases end as usual.
    pub fn wait_for_owners(&mut self, until: Time) {
        self.waits_until = until;
    }

    /// The last time at which a lease got its first renewal more than half of its time to live
    /// after this leader took it over. Clients usually renew after a third of that time.
    #[must_use]
    pub fn last_late_return(&self) -> Option<Time> {
        self.lessor.as_ref()?.last_late_return
    }

    /// Call this function after [`Duty::Confirm`]. `confirmed` tells whether leadership was
    /// confirmed.
    pub fn confirmed(&mut self, now: Time, confirmed: bool) {
        let Doing::Confirming(began) = self.doing else { return };
        if confirmed {
            self.doing = Doing::Confirmed(began);
        } else {
            self.rests_until = now.after(PAUSE);
        }
    }

    /// Receives the new lessor that [`Duty::TakeOver`] requested.
    pub fn take_over(&mut self, now: Time, mut lessor: Lessor) {
        self.untold.drain(..).for_each(|change| lessor.changed(now, &change));
        self.lessor = Some(lessor);
    }

    /// Call this function after [`Duty::Propose`], with the outcome of the proposal.
    pub fn proposed(&mut self, now: Time, outcome: Proposed) {
        let doing = std::mem::replace(&mut self.doing, Doing::Nothing);
        if outcome != Proposed::Applied {
            self.rests_until = now.after(PAUSE);
        }
        let Some(lessor) = &mut self.lessor else { return };
        match (doing, outcome) {
            (Doing::Checkpointing(told), Proposed::Applied) => lessor.checkpointed(&told),
            (Doing::Ending(due, began), Proposed::Applied) => {
                self.ended = due;
                self.rests_until = now.after((now.since(began) * REST).min(REST_MAX));
            }
            (Doing::Ending(due, _), Proposed::Dropped) => lessor.not_expired(&due),
            (Doing::Ending(due, _), Proposed::Unknown) => lessor.in_doubt(&due),
            _ => {}
        }
    }

    /// Call this function after this replica has applied commands that grant or end leases. Returns
    /// true if the next deadline is now earlier than before.
    pub fn changed(&mut self, now: Time, changes: &[LeaseChange]) -> bool {
        let Some(lessor) = &mut self.lessor else {
            if matches!(self.doing, Doing::TakingOver) {
                self.untold.extend_from_slice(changes);
            }
            return false;
        };
        let before = lessor.next_deadline();
        changes.iter().for_each(|change| lessor.changed(now, change));
        lessor.next_deadline().is_some_and(|at| before.is_none_or(|before| at < before))
    }

    /// Moves the deadline of a lease before leadership is confirmed. On a busy leader, the
    /// confirmation can take so long that the lease would end although its owner has asked in time.
    ///
    /// This call promises nothing to the client. Only [`answering`](Self::answering) gives an
    /// answer.
    pub fn renewal_arrived(&mut self, now: Time, id: i64) {
        if let Some(lessor) = &mut self.lessor {
            lessor.renew(now, id);
        }
    }

    /// Returns the `Lessor`, so that the caller can renew a lease for a client. `asked` is the time
    /// at which the client's request arrived. The caller must have confirmed leadership after
    /// `asked`.
    ///
    /// Returns `None` in two cases:
    ///
    /// - This leader has not taken over the leases yet.
    /// - More than an election timeout has passed since `asked`. A new leader may exist by now. It
    ///   would not know of the renewal, so it could end the lease too early.
    pub fn answering(&mut self, asked: Time, now: Time) -> Option<&mut Lessor> {
        let is_late = now.since(asked) > self.election_timeout;
        self.lessor.as_mut().filter(|_| !is_late)
    }
}
