//! Decides what a node must do so that it has the replicas that the catalog lists.
//!
//! A node can crash, lose its disk, or have an outdated catalog. The following rules protect the
//! data of the stores in all these cases:
//!
//! 1. A replica may start only in the data directory that the store's entry lists. So a node that
//!    has lost its disk cannot start the store from scratch a second time.
//! 2. A replica is destroyed only after its group has removed it
//!    ([`ReportMembers`](Command::ReportMembers)). Until then, the group could still need the
//!    replica's data.
//! 3. A destroyed replica leaves a mark in the node's log, called a *trace*. The trace stops a node
//!    with an outdated catalog from starting the replica again. The node keeps the trace while its
//!    *durable* catalog (the last checkpoint) lists the replica.
//! 4. A node can destroy a replica and then restart with an older catalog, which does not show yet
//!    that the replica is destroyed. So the node keeps all traces until its first read barrier on
//!    the catalog has completed.
//! 5. A store's entry never lists two replicas in one data directory. Before the directory gets a
//!    new replica, the node must destroy the earlier one
//!    ([`ReportDestroyed`](Command::ReportDestroyed)). So the node always knows which replica a log
//!    belongs to.
//!
//! # How to drive the steward
//!
//! - When the node starts, call [`Steward::next`] for each group in the catalog or in the log.
//!   Later, call it for each [changed](crate::CatalogObserver) group.
//! - Carry out the returned action and call `next` again, until it returns `None`.
//! - For each group that this node leads, also call [`next_step`] whenever the store's entry, the
//!   membership or the followers' progress changes.

mod lead;
mod members;

use std::sync::Arc;

use conclave_consensus::{GroupId, mutant};

pub use lead::{Step, must_change, next_step};
pub use members::member_step;

use crate::{Command, Listing, Place, Replica, Stage, Store};

/// The state of a group's replica on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Here {
    /// The node's log contains nothing about the group.
    Nothing,
    /// The replica has a log, but has not started in this process.
    Stopped,
    /// A replica that has started in this process. The replica may have ended since then.
    Started,
    /// A [destroyed](conclave_storage::is_destroyed) log.
    Destroyed,
}

/// The next action of a node for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the replica with an empty log and the [first
    /// membership](crate::Store::first_membership).
    Found {
        /// The store's entry.
        store: Arc<Store>,
        /// The replica.
        replica: Replica,
    },
    /// Start the replica with an empty log and an empty membership. The group's leader will add the
    /// replica.
    Join {
        /// The store's entry.
        store: Arc<Store>,
        /// The replica.
        replica: Replica,
    },
    /// Start the replica with its existing log.
    Reopen {
        /// The store's entry.
        store: Arc<Store>,
        /// The replica.
        replica: Replica,
    },
    /// Destroy the replica in three steps:
    ///
    /// 1. Stop the replica if it is running.
    /// 2. Mark the replica as destroyed in the node's log, even if the replica has never started.
    ///    This mark, the *trace*, stops the replica from starting again.
    /// 3. Delete the replica's state.
    Destroy(GroupId),
    /// Remove the *trace* from the node's log. The trace marks the replica as destroyed.
    Forget(GroupId),
    /// Propose this command to the catalog.
    Report(Command),
}

/// Decides what one node must do.
#[derive(Clone, Debug)]
pub struct Steward {
    place: Place,
    is_confirmed: bool,
}

impl Steward {
    /// Creates a node's steward. `place` identifies the node and its data directory. Call this at
    /// each start of the node.
    #[must_use]
    pub fn new(place: Place) -> Self {
        Self { place, is_confirmed: false }
    }

    /// Records that this node's catalog is up to date. After each start of the node, call this when
    /// the first read barrier on the catalog has completed.
    pub fn confirm(&mut self) {
        self.is_confirmed = true;
    }

    /// The next action for a group. `listing` is the catalog's [answer](crate::Reader::listing) for
    /// the group.
    #[must_use]
    pub fn next(&self, group: GroupId, listing: &Listing, here: Here) -> Option<Action> {
        let (store, is_durable) = match listing {
            Listing::Unknown => return None,
            Listing::Purged { is_durable } => {
                return match here {
                    Here::Nothing => None,
                    Here::Stopped | Here::Started => Some(Action::Destroy(group)),
                    Here::Destroyed => self.forget(group, *is_durable),
                };
            }
            Listing::Store { store, is_durable } => (store, *is_durable),
        };
        let listed = match store.replica_at(self.place) {
            Some((replica, Stage::Leaving)) if mutant!(DestroyedBeforeRemoved) => {
                Some((replica, Stage::Removed))
            }
            listed => listed,
        };
        match (listed, here) {
            (Some((replica, Stage::Removed)), Here::Destroyed) => {
                let (group, replica) = (group.0, replica.id);
                Some(Action::Report(Command::ReportDestroyed { group, replica }))
            }
            // Destroy the replica even if it has never started here. `Destroy` leaves a mark (the
            // *trace*) that prevents a later start.
            (Some((_, Stage::Removed)), _) => Some(Action::Destroy(group)),
            // An earlier replica was destroyed here and left a mark (its *trace*). Remove the trace
            // as soon as the durable catalog no longer lists that replica.
            (_, Here::Destroyed) => self.forget(group, is_durable),
            // The import of the snapshot creates the log and the state of the first replica, and
            // starts it. After a crash, they can be incomplete.
            (Some((replica, _)), _)
                if store.awaits_snapshot && store.first_replicas().contains(&replica) =>
            {
                None
            }
            (Some((replica, stage)), Here::Nothing) => {
                let store = Arc::clone(store);
                if store.first_replicas().contains(&replica) {
                    Some(Action::Found { store, replica })
                } else if stage == Stage::Wanted {
                    Some(Action::Join { store, replica })
                } else {
                    None
                }
            }
            (Some((replica, _)), Here::Stopped) => {
                Some(Action::Reopen { store: Arc::clone(store), replica })
            }
            // If the node has a log of this group but the catalog lists no replica on this node,
            // the catalog is outdated. Wait for a newer catalog.
            (Some(_), Here::Started) | (None, _) => None,
        }
    }

    fn forget(&self, group: GroupId, is_durable: bool) -> Option<Action> {
        let is_confirmed = self.is_confirmed || mutant!(TraceForgottenUnconfirmed);
        let is_durable = is_durable || mutant!(TraceForgottenEarly);
        (is_confirmed && is_durable).then_some(Action::Forget(group))
    }
}
