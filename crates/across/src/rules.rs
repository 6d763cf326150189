//! The rules for transactions across stores. This module uses neither a clock nor the network.

use std::{hash::Hash, time::Duration};

use conclave_commit::twopc::Patience;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

/// Maximum number of stores in a transaction.
pub const PARTS_MAX: usize = 32;

/// Age at which an unfinished commit is overdue. The anchor's leader then sends the outcome to the
/// other stores. Usually these stores ask for the outcome much earlier. So they release their locks
/// before the commit is overdue.
pub(crate) const COMMIT_OVERDUE: Duration = Duration::from_secs(5);

/// Timeouts for the recovery after a member is lost. They determine how soon the stores release
/// the locks of the affected transactions. They are derived from the election
/// timeout, because the operator has already adapted that timeout to the slowest member and
/// network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Pause before the node looks again for unfinished transactions.
    pub(crate) pause: Duration,
    /// Age at which a prepared transaction is overdue. The store's leader then checks whether the
    /// coordinator is lost.
    pub(crate) part_overdue: Duration,
    /// Age at which a follower takes the same steps as the leader. A leader that has restarted can
    /// be far behind its followers, because it must first replay its log. Such a leader does not
    /// see the part yet. A leader that is up to date usually acts first.
    pub(crate) follower_overdue: Duration,
    /// A member that does not answer a question within this time counts as lost.
    pub(crate) answer_max: Duration,
    /// Maximum time to wait for one member's answer to a step of a transaction. After this time,
    /// the step goes to the next member, because the leader of the store may have changed.
    pub(crate) step_max: Duration,
    /// Maximum time for a coordinator to deliver an outcome that it has already decided. This
    /// period is long enough for an election. It starts when the part is prepared. After this
    /// period, the store's leader asks the anchor for the outcome.
    ///
    /// The leader does not ask earlier, because the client gets the store's response only if the
    /// coordinator delivers the outcome. A follower always leaves the delivery to the coordinator.
    pub(crate) delivery_max: Duration,
}

impl Pace {
    pub(crate) fn of(election_timeout: Duration) -> Self {
        Self {
            pause: election_timeout / 4,
            part_overdue: election_timeout / 2,
            follower_overdue: election_timeout * 3 / 2,
            answer_max: election_timeout / 2,
            step_max: 2 * election_timeout,
            delivery_max: 4 * election_timeout,
        }
    }
}

/// Maximum number of attempts that a transaction makes without waiting for locks. Such an attempt
/// fails if another transaction holds a lock. Later attempts wait for their locks.
const PROMPT_ATTEMPTS: u32 = 3;

/// Returns the anchor, which is the store that decides the outcome. To prevent deadlocks, all
/// transactions wait for locks in the order of the store ids. The anchor must be the last store in
/// this order. So the anchor is the store with the highest id.
pub(crate) fn anchor_of(stores: impl IntoIterator<Item = u64>) -> Option<u64> {
    stores.into_iter().max()
}

/// Whether an attempt waits for locks. `attempt` counts from 0.
///
/// - The first `PROMPT_ATTEMPTS` attempts fail if another transaction holds a lock.
/// - Later attempts ask one store after the other, and wait in the queue for each lock. This is
///   slower, but the attempt eventually gets its locks.
pub(crate) fn patience(attempt: u32) -> Patience {
    if attempt < PROMPT_ATTEMPTS { Patience::None } else { Patience::InTurn }
}

/// Whether to retry a transaction that was refused because the user's permissions changed. The
/// retry identifies the user again.
pub(crate) fn identifies_again(attempt: u32) -> bool {
    attempt < PROMPT_ATTEMPTS
}

/// The pause before the next attempt of a transaction.
pub(crate) fn pause(attempt: u32) -> Duration {
    Duration::from_millis(1 << attempt.min(5))
}

/// Stores the time at which this node first saw each unfinished piece of work.
#[derive(Debug)]
pub(crate) struct Ages<K>(FxHashMap<K, Instant>);

impl<K> Default for Ages<K> {
    fn default() -> Self {
        Self(FxHashMap::default())
    }
}

impl<K: Eq + Hash> Ages<K> {
    /// Replaces the tracked items with `work`. The age of a new item is counted from `now`. Known
    /// items keep their age. Items that are not in `work` are removed.
    pub(crate) fn update(&mut self, work: impl IntoIterator<Item = K>, now: Instant) {
        let mut known = std::mem::take(&mut self.0);
        let since = |work: K| {
            let since = known.remove(&work).unwrap_or(now);
            (work, since)
        };
        self.0 = work.into_iter().map(since).collect();
    }

    /// Resets the age of each item in `work` to 0.
    pub(crate) fn renew(&mut self, work: &[K], now: Instant) {
        for work in work {
            if let Some(since) = self.0.get_mut(work) {
                *since = now;
            }
        }
    }

    /// Returns the age of a piece of work, or zero if the work is unknown.
    pub(crate) fn of(&self, work: &K, now: Instant) -> Duration {
        self.0.get(work).map_or(Duration::ZERO, |since| now.duration_since(*since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_attempts_do_not_wait_and_all_others_wait_in_turn() {
        let waits: Vec<bool> = (0..5).map(|at| patience(at) == Patience::InTurn).collect();
        assert_eq!(waits, [false, false, false, true, true]);
    }

    #[test]
    fn work_that_ends_and_begins_again_is_new() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut ages = Ages::default();
        ages.update(["a", "b"], at(0));
        ages.update(["a"], at(1));
        ages.update(["a", "b"], at(2));
        let seen = |ages: &Ages<_>| ["a", "b", "c"].map(|work| ages.of(&work, at(3)).as_secs());
        assert_eq!(seen(&ages), [3, 1, 0]);
        ages.renew(&["a", "c"], at(3));
        assert_eq!(seen(&ages), [0, 1, 0]);
    }
}
