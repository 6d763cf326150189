//! Reads under a lease (thesis, section 6.4.1). Such reads need no message. But they are correct
//! only if the drift of every clock stays within the limit that the operator has configured.
//! [`Lease`](conclave_consensus::parts::Lease) explains the promises, the clocks and the rules. In
//! Raft, a replica keeps its lease promise by refusing to vote for other candidates.

use std::time::Duration;

use crate::core::{Raft, Role};

impl Raft {
    /// How long this replica refuses to vote after a message from a leader. This is the maximum of
    /// two durations: the replica's own election timeout and its lease promise.
    pub(crate) fn vote_refusal_time(&self) -> Duration {
        self.settings.timing.election.max(self.meta.promise)
    }

    /// Promises the leader that this replica will not vote for another replica. The promise lasts
    /// for the duration `asked`. The answer to the leader waits until the promise is durable.
    pub(crate) fn promise(&mut self, asked: Duration) {
        let longer = asked > self.meta.promise;
        // The durable record stores how long this replica promises not to vote. Store a shorter
        // duration only after the earlier, longer promise has ended.
        if longer || (asked < self.meta.promise && self.now >= self.promised_until) {
            self.meta.promise = asked;
            self.outbox.write_meta(self.meta.encode());
        }
        if asked >= self.meta.promise {
            self.promised_until = self.now.after(asked);
        }
    }

    /// Whether this leader holds a valid lease. While the lease is valid, no other replica can be
    /// elected.
    pub(crate) fn holds_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_serving()
            && leader.holds_lease(self.id, self.now, self.members.current(), &self.settings)
    }
}
