//! Settings of a transaction manager.

use std::time::Duration;

use bytes::Bytes;
use conclave_twopc::CoordinatorConfig;

/// Settings of a [`TransactionManager`](crate::TransactionManager).
///
/// After a coordinator dies, its transactions stay prepared in a database for at most
/// [`in_doubt_after`](Self::in_doubt_after) + [`recover_every`](Self::recover_every) + the time of
/// four requests. This bound holds only under two conditions:
///
/// - The database is registered with a running manager.
/// - The database and the decision log answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The manager's name in the decision log. Give each manager a unique name, and keep the name
    /// across restarts.
    ///
    /// A starting manager replaces any earlier manager with the same name. The log refuses further
    /// decisions of the earlier manager, and aborts that manager's undecided transactions. If the
    /// earlier manager is still running, it continues under a new name.
    pub owner: Bytes,
    /// Limits and retry times of the coordinator.
    pub coordinator: CoordinatorConfig,
    /// Maximum time of a call to a participant or to the log. After this time, the manager drops
    /// the call and repeats it. Default 10 s.
    ///
    /// If the log has its own part in a transaction, a call to the log can wait for locks. Choose a
    /// timeout that is longer than such a wait usually takes.
    pub call_timeout: Duration,
    /// Maximum time that a new transaction waits for the manager to get an *epoch*. An epoch is the
    /// manager's permission to record decisions in the log. Default 5 s.
    pub epoch_timeout: Duration,
    /// If a transaction stays prepared at a participant for this long, the manager asks the log for
    /// the transaction's outcome. If the transaction is still undecided, the log then aborts it. So
    /// choose a longer time than your transactions usually take. Default 2 s.
    pub in_doubt_after: Duration,
    /// Interval at which the manager asks participants for transactions *in doubt*, which are
    /// prepared but have no outcome yet. At the same interval, the manager asks the log for commits
    /// of dead coordinators. Default 1 s.
    pub recover_every: Duration,
    /// Whether the manager runs recovery. Recovery looks for transactions that are in doubt, and
    /// for commits of dead coordinators. Default `true`.
    ///
    /// With `false`, an idle manager does no work, and a registered participant costs only a little
    /// memory. This suits a process with many managers and participants. But the process must then
    /// do the recovery itself:
    ///
    /// - If a participant stays prepared for a long time, ask the log for the outcome
    ///   ([`DecisionLog::resolve`](conclave_twopc::DecisionLog::resolve)) and pass the outcome to
    ///   the participant.
    /// - If a commit stays in the log for a long time, deliver it to its participants.
    pub recovers: bool,
}

impl Options {
    /// The default settings for a manager with this name.
    pub fn of(owner: impl Into<Bytes>) -> Self {
        Self {
            owner: owner.into(),
            coordinator: CoordinatorConfig::default(),
            call_timeout: Duration::from_secs(10),
            epoch_timeout: Duration::from_secs(5),
            in_doubt_after: Duration::from_secs(2),
            recover_every: Duration::from_secs(1),
            recovers: true,
        }
    }
}
