//! Does this node's work as the leader of stores. The node changes the membership of each group
//! until the membership matches the catalog. The node also seals deleted stores, so that they
//! refuse requests.
//!
//! Each step depends only on the current state of the group and of the catalog. So a new leader can
//! complete a change that an earlier leader began.

use std::time::Duration;

use conclave_catalog::{State, Step, Store, must_change, next_step};
use conclave_consensus::ChangeError;
use conclave_kv::stores::Seal;
use conclave_membership::group::Group;
use conclave_replica::ReconfigureError;
use tokio::time::{sleep, timeout};

use super::{NodeStores, PAUSE, leaving, replicas::HostedReplica, sealing};

/// Maximum time for each step of [`lead`](NodeStores::lead). An unfinished step continues in the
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

impl NodeStores {
    /// Whether this node leads the store and has work to do for it. This check is cheap.
    pub(super) fn has_duty(&self, hosted: &HostedReplica) -> bool {
        let group = &hosted.group;
        if !group.role().serving {
            return false;
        }
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.store(group.id()));
        entry.is_some_and(|store| {
            needed_seal(&store, group.reader.seal()).is_some()
                || must_change(&store, &group.membership.borrow())
        })
    }

    /// Does a part of the work for a store that this node leads. The caller repeats the call as
    /// long as there is [work to do](Self::has_duty).
    pub(super) async fn lead(&self, hosted: &HostedReplica) {
        let group = &hosted.group;
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.store(group.id()));
        let Some(store) = entry else { return };
        if let Some(seal) = needed_seal(&store, group.reader.seal())
            && let Err(error) = sealing::write(group, seal).await
        {
            tracing::debug!(store = store.name, %error, "the seal is unchanged");
        }
        let must_change = must_change(&store, &group.membership.borrow());
        if must_change && self.knows_replicas(group) {
            let _ =
                timeout(STEP_MAX + leaving::WAIT_MAX, self.change_membership(&store, hosted)).await;
        }
    }

    /// Whether the leader knows which of the group's replicas are responding. See
    /// [`Group::knows_replicas`].
    pub(super) fn knows_replicas<R>(&self, group: &Group<R>) -> bool {
        group.knows_replicas(self.node.config.election_timeout)
    }

    /// Changes the membership step by step, until it matches the catalog, or until the next step
    /// must wait for another replica.
    async fn change_membership(&self, store: &Store, hosted: &HostedReplica) {
        let (group, mut has_changed) = (&hosted.group, false);
        let mut announced = Vec::new();
        loop {
            // Find out whether a change can begin now. To do so, request an empty change, which the
            // engine always refuses. The error is `Nothing` only if this node leads the group and
            // no other change is in progress.
            let settled = Err(ReconfigureError::Change(ChangeError::Nothing));
            if group.reconfigure(&[]).await != settled {
                if !has_changed || !group.role().serving {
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
                    let leaving = leaving::nodes(&status, &changes);
                    if leaving != announced {
                        self.announce_removal(group.id(), &leaving).await;
                        announced = leaving;
                        // Decide again, because replicas may have failed during the wait.
                        continue;
                    }
                    group.reconfigure(&changes).await
                }
                Some(Step::Report(command)) => {
                    if let Err(error) = self.change(command).await {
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
