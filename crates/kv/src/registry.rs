//! Keeps the list of the group's registered nodes, with the URLs at which their peers reach them.
//!
//! The list is not stored as keys: it has no revision and no history. All replicas have the same
//! list, and checkpoints and snapshots contain it. So the replicated state tells a node which peers
//! to contact, even if the node is new or was offline.

use std::{collections::BTreeMap, fmt};

use conclave_api::conclave::kv::v1::{RegisterNode, RegisteredNode};
use conclave_storage::StateError;

use crate::{command::KvError, layout::damaged};

/// Maximum number of nodes that a group registers.
pub const NODES_MAX: usize = 64;
/// Maximum number of peer URLs of a node.
pub const PEER_URLS_MAX: usize = 16;
/// Maximum length of a peer URL, in bytes.
pub const PEER_URL_BYTES_MAX: usize = 1024;

/// Receives a notification when the registered nodes have changed and readers can see the change.
/// The apply thread calls the observer, so the observer must not block. The observer can read the
/// store.
pub trait StoreObserver: Send + Sync + fmt::Debug {
    /// The store calls this method after the registered nodes have changed, through commands or
    /// through a snapshot. This includes commands that are replayed at startup. One call can report
    /// several changes.
    fn nodes_changed(&self);

    /// The store calls this method when its [seal](crate::Reader::is_sealed) or the catalog's
    /// [founders](crate::Reader::catalog_founders) may have changed, through commands or through a
    /// snapshot. The default implementation does nothing.
    fn stores_changed(&self) {}

    /// Reports that a transaction across stores has pending data in this store. Pending data is a
    /// [prepared part](crate::Reader::prepared) or a [commit](crate::Reader::commits). The store
    /// calls this method:
    ///
    /// - when it goes from no pending data to some pending data,
    /// - when it has pending data right after it was opened or has received a snapshot.
    ///
    /// The default implementation does nothing.
    fn transactions_pending(&self) {}
}

#[derive(Debug, Default)]
pub(crate) struct Registry {
    nodes: BTreeMap<u64, RegisteredNode>,
    /// The number of changes since the store was opened.
    pub(crate) version: u64,
}

impl Registry {
    /// Loads the list of nodes from a checkpoint's record.
    pub(crate) fn load(nodes: Vec<RegisteredNode>) -> Result<Self, StateError> {
        if nodes.len() > NODES_MAX || !nodes.is_sorted_by(|a, b| a.id < b.id) {
            return Err(damaged("there are too many registered nodes, or they are out of order"));
        }
        if !nodes.iter().all(|node| are_bounded(&node.peer_urls)) {
            return Err(damaged("a registered node has too many or too long URLs"));
        }
        let nodes = nodes.into_iter().map(|node| (node.id, node)).collect();
        Ok(Self { nodes, version: 0 })
    }

    /// Registers a node or replaces its registration.
    pub(crate) fn register(
        &mut self,
        RegisterNode { id, peer_urls, votes }: RegisterNode,
    ) -> Result<(), KvError> {
        if !are_bounded(&peer_urls) {
            return Err(KvError::NodeTooLarge);
        }
        let node = RegisteredNode { id, peer_urls, votes };
        match self.nodes.get(&id) {
            Some(known) if *known == node => return Ok(()),
            None if self.nodes.len() == NODES_MAX => return Err(KvError::TooManyNodes),
            Some(_) | None => self.nodes.insert(id, node),
        };
        self.version += 1;
        Ok(())
    }

    /// Removes a node if it is registered.
    pub(crate) fn unregister(&mut self, id: u64) {
        if self.nodes.remove(&id).is_some() {
            self.version += 1;
        }
    }

    /// Copies the change counter `version` from `old`, and adds 1 if the two lists of nodes differ.
    /// Call this method when `self` replaces `old`.
    pub(crate) fn succeed(&mut self, old: &Self) {
        self.version = old.version + u64::from(self.nodes != old.nodes);
    }

    /// The nodes, in the order of their ids.
    pub(crate) fn nodes(&self) -> Vec<RegisteredNode> {
        self.nodes.values().cloned().collect()
    }
}

fn are_bounded(peer_urls: &[String]) -> bool {
    peer_urls.len() <= PEER_URLS_MAX && peer_urls.iter().all(|url| url.len() <= PEER_URL_BYTES_MAX)
}
