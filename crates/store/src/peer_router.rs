//! Passes each request from another member to the part of the node that answers it:
//!
//! - [`Leases`]: requests about leases.
//! - [`Features`]: requests about the use of newer features.
//! - [`HashChecker`]: requests for checksums of the data.
//! - [`StoreRequestHandler`]: requests about the stores of this node, for example the request to seal a
//!   deleted store.
//! - [`SharedTokens`]: requests for the tokens of users.
//! - [`Members`]: all other requests.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, OnceLock, Weak},
};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use conclave_membership::{
    Members,
    features::{self, Features},
};
use conclave_replica::{Answerer, Responder};
use parking_lot::RwLock;
use prost::Message as _;
use tokio::runtime::Handle;

use crate::{
    hash_check::{self, HashChecker},
    lease::{Envelope, Leases},
    shared_tokens::SharedTokens,
    storage::DATA,
};

/// Answers requests that concern the stores of this node.
pub trait StoreRequestHandler: fmt::Debug + Send + Sync {
    /// Starts a task on `runtime` that answers the request. If the request does not concern the
    /// stores, returns the responder instead.
    fn answer_request(
        self: Arc<Self>,
        peer_request: &Bytes,
        respond: Responder,
        runtime: &Handle,
    ) -> Option<Responder>;

    /// Starts a task on `runtime` that answers the request. A store's leader sends such requests
    /// while it compares the store's replicas.
    fn answer_hash_check(
        self: Arc<Self>,
        peer_request: hash_check::PeerRequest,
        respond: Responder,
        runtime: &Handle,
    );
}

/// Passes each request to the part that answers it. The references to these parts are weak to avoid
/// a cycle: the shell owns this value, and the parts own handles of the shell.
#[derive(Debug)]
pub struct PeerRouter {
    /// Runs the tasks that prepare the answers, so that the transport does not wait for them.
    runtime: Handle,
    /// The parts of the node that answer all requests except those about stores and leases. Empty
    /// until the group of the store `default` has started. No request arrives before that.
    parts: OnceLock<Parts>,
    /// The stores of this node. Empty until they have started.
    stores: OnceLock<Weak<dyn StoreRequestHandler>>,
    /// The leases of each store that this node serves.
    leases: RwLock<HashMap<GroupId, Weak<Leases>>>,
    tokens: Arc<SharedTokens>,
}

type Parts = (Weak<Members>, Weak<Features>, Weak<HashChecker>);

impl PeerRouter {
    /// Creates a value that does not know the parts of the node yet. The caller sets them later.
    /// Call this function in a tokio runtime. The tasks that prepare the answers run in this
    /// runtime.
    pub fn new(tokens: Arc<SharedTokens>) -> Self {
        Self {
            runtime: Handle::current(),
            parts: OnceLock::new(),
            stores: OnceLock::new(),
            leases: RwLock::default(),
            tokens,
        }
    }

    /// Begins to answer requests about the stores of this node.
    pub fn set_stores(&self, stores: Weak<dyn StoreRequestHandler>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.stores.set(stores);
    }

    /// Begins to answer requests about members, features and checksums.
    pub fn set_parts(
        &self,
        members: &Arc<Members>,
        features: &Arc<Features>,
        hash_checker: &Arc<HashChecker>,
    ) {
        let members = Arc::downgrade(members);
        // `set` cannot fail, because this function is called only once.
        let _ = self.parts.set((members, Arc::downgrade(features), Arc::downgrade(hash_checker)));
    }

    /// Begins to answer requests about the leases of this store. Also forgets the stores that this
    /// node no longer serves.
    pub fn add_leases(&self, group: GroupId, leases: &Arc<Leases>) {
        let mut all = self.leases.write();
        if all.len() == all.capacity() {
            all.retain(|_, leases| leases.strong_count() > 0);
        }
        all.insert(group, Arc::downgrade(leases));
    }

    fn leases(&self, group: u64) -> Option<Arc<Leases>> {
        // Older versions know only the store `default`, and name no group.
        let group = if group == 0 { DATA } else { GroupId(group) };
        self.leases.read().get(&group)?.upgrade()
    }
}

impl Answerer for PeerRouter {
    fn answer(&self, from: NodeId, peer_request: Bytes, respond: Responder) {
        let Some((members, features, hash_checker)) = self.parts.get() else { return };
        if let Some(peer_request) = features::PeerRequest::find(&peer_request) {
            if let Some(features) = features.upgrade() {
                drop(self.runtime.spawn(features.answer(peer_request, respond)));
            }
            return;
        }
        if let Some(peer_request) = hash_check::PeerRequest::find(&peer_request) {
            if peer_request.group().is_some() {
                if let Some(stores) = self.stores.get().and_then(Weak::upgrade) {
                    stores.answer_hash_check(peer_request, respond, &self.runtime);
                }
            } else if let Some(hash_checker) = hash_checker.upgrade() {
                let answer = async move { hash_checker.answer(peer_request, respond) };
                drop(self.runtime.spawn(answer));
            }
            return;
        }
        if let Some(answer) = self.tokens.answer(&peer_request) {
            return respond.send(answer);
        }
        let stores = self.stores.get().and_then(Weak::upgrade);
        let respond = match stores {
            Some(stores) => match stores.answer_request(&peer_request, respond, &self.runtime) {
                Some(respond) => respond,
                None => return,
            },
            None => respond,
        };
        match Envelope::decode(peer_request.clone()).ok().and_then(|envelope| envelope.lease) {
            // If this node does not serve the store, it sends no answer, and the other member asks
            // again.
            Some(lease) => {
                if let Some(leases) = self.leases(lease.group) {
                    drop(self.runtime.spawn(leases.answer(lease, respond)));
                }
            }
            None => {
                if let Some(members) = members.upgrade() {
                    drop(self.runtime.spawn(members.answer(from, peer_request, respond)));
                }
            }
        }
    }
}
