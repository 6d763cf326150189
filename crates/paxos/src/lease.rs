//! Reads under a lease. Such reads need no message, but they can be stale if the clocks drift more
//! than the limit that the operator has configured. [`Lease`](conclave_consensus::parts::Lease)
//! explains the promises, the clocks and the rules.
//!
//! A *lease promise* is a follower's promise to elect no other leader for some time. In Paxos, the
//! follower keeps this promise by refusing the ballots of other candidates. Paxos adds these rules:
//!
//! 1. A leader can ask another replica, the *target*, to take over the leadership. The leader gives
//!    up its lease, and the target names the leader's ballot in its `Prepare`. So replicas can
//!    promise the target's ballot without a wait. But a replica may have promised a later ballot,
//!    whose leader may hold a lease. Such a replica treats the target like any other candidate.
//! 2. A replica can accept entries from a new leader even if its own lease promise to the old
//!    leader still holds. This is safe, because the old lease has ended: the election needed some
//!    of the replicas that granted the lease, and they waited until their promises ended.
//! 3. A lease ends with its configuration. The last entry of a configuration is its *stop*. The
//!    leader gives up its leadership when it learns that the stop is chosen. While the lease holds,
//!    the leader is always the first to learn this. Another replica could learn it earlier only by
//!    winning an election, and an election waits for the lease promises to end.

use std::time::Duration;

use crate::core::{Paxos, Role};

impl Paxos {
    /// Makes a lease promise to the leader: for the duration `asked`, this replica promises no
    /// ballot to other replicas. The answer to the leader waits until the promise is durable.
    pub(crate) fn promise_to_lease(&mut self, asked: Duration) {
        let longer = asked > self.meta.lease;
        // The durable record stores the duration of the promise. Store a shorter duration only
        // after the earlier, longer promise has ended.
        if longer || (asked < self.meta.lease && self.now >= self.promised_until) {
            self.meta.lease = asked;
            self.write_meta();
        }
        if asked >= self.meta.lease {
            self.promised_until = self.promised_until.max(self.now.after(asked));
        }
    }

    /// Whether this leader's lease holds. While it holds, no other replica can be elected.
    pub(crate) fn holds_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_serving()
            && leader.holds_lease(self.id, self.now, self.members.current(), &self.settings)
    }
}
