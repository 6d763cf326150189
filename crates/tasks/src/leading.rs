//! Does this node's work as the leader of stores. The node changes the membership of each group
//! until the membership matches the catalog. The node also seals deleted stores, so that they
//! refuse requests.
//!
//! Each step depends only on the current state of the group and of the catalog. So a new leader can
//! complete a change that an earlier leader began.

use std::time::Duration;

use conclave_catalog::{State, Step, Store, must_change, next_step};
use conclave_consensus::{GroupId, Membership, mutant};
use conclave_kv::{Reader, stores::Seal};
use tokio::time::{sleep, timeout};

use crate::{Node, PAUSE, Replica, leaving, repairing, sealing};

/// Maximum time for each step of [`lead`]. An unfinished step continues in the
/// next call for this store.
const STEP_MAX: Duration = Duration::from_secs(1);

/// Returns the seal that the leader must write so that the store's log matches the catalog. A
/// *seal* is a log entry that marks the store as deleted or as restored. Returns `None` if the log
/// already matches, or has a newer seal.
fn needed_seal(store: &Store, last: Option<Seal>) -> Option<Seal> {
    let deleted = store.state() == State::Deleted;
    let is_sealed = last.is_some_and(|last| last.deleted);
    // If the seal in the log is newer than the store's entry in the catalog, this node's catalog is
    // outdated. So keep the seal.
    let is_newer = last.is_none_or(|last| last.version < store.version);
    (deleted != is_sealed && is_newer).then_some(Seal { version: store.version, deleted })
}

/// Whether the leader of a store has work to do for it. This check is cheap.
#[must_use]
pub fn has_duty(store: &Store, reader: &Reader, membership: &Membership) -> bool {
    needed_seal(store, reader.seal()).is_some() || must_change(store, membership)
}

/// Does a part of the work for a store that this node leads. The caller repeats the call as long as
/// there is [work to do](has_duty).
pub async fn lead(node: &dyn Node, store: &Store) {
    let Some(group) = node.replica(GroupId(store.group)) else { return };
    if let Some(seal) = needed_seal(store, group.reader().seal())
        && let Err(error) = sealing::write(&*group, seal).await
    {
        tracing::debug!(store = store.name, %error, "the seal is unchanged");
    }
    // A new leader does not know yet which replicas answer, so it must not change the membership.
    let membership = group.membership_if_led_for(node.config().election_timeout).await;
    if membership.is_some_and(|membership| must_change(store, &membership)) {
        let _ =
            timeout(STEP_MAX + leaving::WAIT_MAX, change_membership(node, store, &*group)).await;
    }
}

/// Changes the membership step by step, until it matches the catalog, or until the next step
/// must wait for another replica.
async fn change_membership(node: &dyn Node, store: &Store, group: &dyn Replica) {
    let mut has_changed = false;
    let (mut announced, mut checked) = (Vec::new(), Vec::new());
    loop {
        let is_settled = group.is_settled().await || mutant!(StepFromUnsettled);
        if !is_settled {
            if !has_changed || group.membership_if_led_for(Duration::ZERO).await.is_none() {
                return;
            }
            sleep(PAUSE).await;
            continue;
        }
        let Some(status) = group.status().await else { return };
        let outcome = match next_step(store, &status) {
            None => return,
            Some(Step::AddLearner { replica, node }) => group.add_learner(replica, node).await,
            Some(Step::Change(changes)) => {
                // Under Multi-Paxos, the previous step has caused an election. A leaving replica
                // that has not answered since then looks dead, and would get no announcement.
                if group.membership_if_led_for(node.config().election_timeout).await.is_none() {
                    return;
                }
                // A damaged replica can look active. The store must not shrink to such replicas.
                let fewer = repairing::fewer_voters(store, &status.config, &changes);
                if let Some(voters) = fewer.filter(|voters| *voters != checked) {
                    if !repairing::most_are_healthy(node, GroupId(store.group), &voters).await {
                        return;
                    }
                    checked = voters;
                    continue;
                }
                let leaving = leaving::nodes(&status, &changes);
                if leaving != announced {
                    leaving::announce_removal(node, GroupId(store.group), &leaving).await;
                    announced = leaving;
                    // Decide again, because replicas may have failed during the wait.
                    continue;
                }
                group.reconfigure(changes).await
            }
            Some(Step::Report(command)) => {
                if let Err(error) = node.change(command).await {
                    tracing::debug!(store = store.name, %error, "the catalog is unchanged");
                }
                return;
            }
        };
        if let Err(error) = outcome {
            tracing::debug!(store = store.name, %error, "the membership is unchanged");
            return;
        }
        has_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_follows_the_entry_unless_the_catalog_is_old() {
        let entry =
            |state: State, version| Store { state: state.into(), version, ..Store::default() };
        let seal = |version, deleted| Seal { version, deleted };
        let active = entry(State::Active, 7);
        let deleted = entry(State::Deleted, 7);
        assert_eq!(needed_seal(&active, None), None);
        assert_eq!(needed_seal(&deleted, None), Some(seal(7, true)));
        assert_eq!(needed_seal(&deleted, Some(seal(7, true))), None);
        assert_eq!(needed_seal(&active, Some(seal(5, true))), Some(seal(7, false)));
        assert_eq!(needed_seal(&active, Some(seal(9, true))), None);
        assert_eq!(needed_seal(&deleted, Some(seal(9, false))), None);
    }
}
