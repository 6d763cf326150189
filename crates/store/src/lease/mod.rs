//! Manages the leases of clients on a running node. The leader decides when a lease expires, and
//! the other members forward keep-alives to the leader.
//!
//! # Roles
//! Every member applies the commands that grant and end leases. Only the leader tracks the
//! deadlines, in a [`Keeper`]. The keeper tells the leader which work is due. A keeper exists for
//! one period of leadership. The *ballot* is the number that identifies this period.
//!
//! # Invariants
//! 1. A quorum must confirm the leader's ballot before the leader answers a renewal or declares a
//!    lease expired. The leader waits for a read barrier, and then checks that its ballot has not
//!    changed. The barrier must begin after the renewal arrived, or after the deadline passed.
//!    Most renewals need only its confirmation, and not its entries: see `answers`.
//! 2. The leader proposes commands that end a lease or record its remaining time. In this module, a
//!    *checkpoint* is the recorded remaining time of a lease. The leader proposes these commands
//!    one at a time, and only in the confirmed ballot.
//! 3. If many leases expire at the same time, the leader ends them in batches. A batch has a
//!    limited number of leases, keys and bytes, and only one batch is in progress at a time. So
//!    other commands still get their share of the log.
//! 4. A renewal normally writes nothing to the log. The exception is a lease with a checkpoint: the
//!    leader must first clear the checkpoint with a command.

mod answers;
mod keeper;
mod renewals;
mod restart_grace;
mod wire;

use std::{fmt, sync::Arc, time::Duration};

use conclave_consensus::{Ballot, NodeId};
use conclave_kv::{Keeper, LeaseChange, LeaseObserver};
use conclave_replica::{Responder, boot_time};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    task::JoinHandle,
    time::timeout,
};

pub(crate) use self::{restart_grace::wait_for_owners, wire::PeerRequest};
use conclave_config::Config;
use conclave_membership::{calls, group::Group};
use conclave_metrics::{Counter, LeaseMetrics, TtlHistogram};

use self::{renewals::PendingRenewal, wire::LeaseAnswer};

/// Maximum number of leases in one request to the leader.
const QUESTION_LEASES_MAX: usize = 1_024;
/// Maximum number of renewals in this member's queue for the leader. If the queue is full, further
/// renewals wait. They are not refused, because a client stops renewing its lease after a refusal.
const RENEWALS_MAX: usize = 16_384;

/// Manages the leases of one store on this member.
pub struct Leases {
    member: NodeId,
    /// The election timeout. A new leader extends every lease by this duration.
    election_timeout: Duration,
    request_timeout: Duration,
    group: Group,
    deadlines: Arc<Deadlines>,
    renewals: mpsc::Sender<PendingRenewal>,
}

/// The deadlines of a store's leases, and the counters for metrics. The deadlines exist only while
/// this member leads. The store reports every change of its leases to this type, which implements
/// [`LeaseObserver`].
#[derive(Default)]
pub(crate) struct Deadlines {
    leadership: Mutex<Option<Leadership>>,
    /// Wakes the keeper's task if new work is due before its sleep ends.
    wake_up: Notify,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    granted: Counter,
    ended: Counter,
    renewed: Counter,
    ttl: TtlHistogram,
}

/// A ballot in which this member leads, and the [`Keeper`] that tracks the deadlines during this
/// ballot.
struct Leadership {
    ballot: Ballot,
    keeper: Keeper,
}

impl fmt::Debug for Deadlines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deadlines").field("counts", &self.counts).finish_non_exhaustive()
    }
}

impl Leases {
    /// Starts the lease tasks of a running group. From then on, this member answers renewals. If it
    /// is not the leader, it asks the leader. The tasks run until they are aborted.
    pub(crate) fn begin(
        config: &Config,
        member: NodeId,
        group: Group,
        deadlines: Arc<Deadlines>,
    ) -> (Arc<Self>, [JoinHandle<()>; 2]) {
        let (renewals, pending) = mpsc::channel(RENEWALS_MAX);
        let leases = Arc::new(Self {
            member,
            election_timeout: config.election_timeout,
            request_timeout: config.request_timeout(),
            group,
            deadlines,
            renewals,
        });
        let tasks = [
            leases.group.handle.spawn_vital("leases", Arc::clone(&leases).track_deadlines()),
            leases
                .group
                .handle
                .spawn_vital("renewals", Arc::clone(&leases).serve_renewals(pending)),
        ];
        (leases, tasks)
    }

    pub(crate) fn metrics(&self) -> LeaseMetrics {
        LeaseMetrics {
            granted: self.deadlines.counts.granted.value(),
            ended: self.deadlines.counts.ended.value(),
            renewed: self.deadlines.counts.renewed.value(),
            ttl: self.deadlines.counts.ttl.snapshot(),
        }
    }

    pub(crate) async fn answer(self: Arc<Self>, peer_request: PeerRequest, respond: Responder) {
        if peer_request.renew.len() + peer_request.left.len() > QUESTION_LEASES_MAX {
            return calls::reply(respond, &LeaseAnswer::default());
        }
        calls::reply(respond, &self.answer_as_leader(&peer_request).await);
    }

    /// Waits for a read barrier, and returns whether it succeeded. Success means:
    ///
    /// - A quorum has confirmed a leader since this call began. The leader can be another member:
    ///   see [`leads_in`](Self::leads_in).
    /// - This member has applied everything that the leader had committed.
    async fn confirm(&self) -> bool {
        matches!(timeout(self.request_timeout, self.group.read_barrier()).await, Ok(Ok(())))
    }

    /// Whether this member believes that it leads in `ballot`. If the result is true both before
    /// and after a read barrier, the barrier has confirmed this ballot.
    fn leads_in(&self, ballot: Ballot) -> bool {
        let role = self.group.role();
        role.serving && role.ballot == ballot
    }
}

impl LeaseObserver for Deadlines {
    fn leases_changed(&self, changes: &[LeaseChange]) {
        for change in changes {
            match change {
                LeaseChange::Granted(lease) => {
                    self.counts.granted.increment();
                    self.counts.ttl.observe(lease.ttl_seconds.unsigned_abs());
                }
                LeaseChange::Ended(_) => self.counts.ended.increment(),
            }
        }
        let mut leadership = self.leadership.lock();
        if leadership
            .as_mut()
            .is_some_and(|leadership| leadership.keeper.changed(boot_time(), changes))
        {
            self.wake_up.notify_one();
        }
    }
}
