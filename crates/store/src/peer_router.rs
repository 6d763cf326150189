//! Passes each request from another member to the part of the node that has a route for it.
//! [`Members`] answers all other requests.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, OnceLock, Weak},
};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use conclave_fair::Budget;
use conclave_membership::{
    Members,
    calls::{self, Call},
    features::Features,
};
use conclave_platform::task::spawn;
use conclave_replica::{Answerer, Responder};
use parking_lot::RwLock;
use tokio::runtime::Handle;

use crate::{
    hash_check::{self, HashChecker},
    lease::{self, Leases},
    shared_tokens::SharedTokens,
    storage::DATA,
};

/// Handles a request, or returns the responder if the request is for another route.
type Route = Box<dyn Fn(&Bytes, Responder) -> Option<Responder> + Send + Sync>;

/// Passes each request to the part that answers it. The references to these parts are weak to avoid
/// a cycle: the shell owns this value, and the parts own handles of the shell.
pub struct PeerRouter {
    runtime: Handle,
    routes: RwLock<Vec<Route>>,
    /// Empty until the group of the store `default` has started. No request arrives before that.
    members: OnceLock<Weak<Members>>,
    /// The leases of each store that this node serves.
    leases: Arc<RwLock<HashMap<GroupId, Weak<Leases>>>>,
    tokens: Arc<SharedTokens>,
}

impl fmt::Debug for PeerRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerRouter").finish_non_exhaustive()
    }
}

impl PeerRouter {
    /// Creates a router without routes. Its tasks run in the current tokio runtime.
    pub fn new(tokens: Arc<SharedTokens>) -> Self {
        let (routes, members, leases) = Default::default();
        Self { runtime: Handle::current(), routes, members, leases, tokens }
    }

    /// Lets `part` answer the requests of one kind. The transport waits for `answer`, so `answer`
    /// must spawn a task for slow work.
    pub fn route<P: Send + Sync + 'static, C: Call + 'static>(
        &self,
        part: &Arc<P>,
        answer: fn(Arc<P>, C, Responder),
    ) {
        self.route_if(part, |_| true, answer);
    }

    /// Like [`route`](Self::route), but only for requests that meet a condition.
    fn route_if<P: Send + Sync + 'static, C: Call + 'static>(
        &self,
        part: &Arc<P>,
        condition: fn(&C) -> bool,
        answer: fn(Arc<P>, C, Responder),
    ) {
        let part = Arc::downgrade(part);
        self.routes.write().push(Box::new(move |bytes, respond| {
            let Some(request) = calls::decode(bytes).filter(condition) else {
                return Some(respond);
            };
            answer(part.upgrade()?, request, respond);
            None
        }));
    }

    /// Begins to answer requests about members, features, leases, tokens, and the checksums of the
    /// store `default`. These routes come before all later ones.
    pub fn set_parts(
        &self,
        members: &Arc<Members>,
        features: &Arc<Features>,
        hash_checker: &Arc<HashChecker>,
    ) {
        self.route(&self.leases, |all, request: lease::PeerRequest, respond| {
            let group = if request.group == 0 { DATA } else { GroupId(request.group) };
            // A node that does not serve the store sends no answer. The other member asks again.
            if let Some(leases) = all.read().get(&group).and_then(Weak::upgrade) {
                spawn(leases.answer(request, respond));
            }
        });
        self.route(&self.tokens, |tokens, request, respond| {
            calls::reply(respond, &tokens.answer(request));
        });
        self.route(features, |features, request, respond| {
            spawn(features.answer(request, respond));
        });
        let is_of_default = |request: &hash_check::PeerRequest| request.group().is_none();
        self.route_if(hash_checker, is_of_default, |checker, request, respond| {
            spawn(async move { checker.answer(request, respond) });
        });
        // `set` cannot fail, because this function is called only once.
        let _ = self.members.set(Arc::downgrade(members));
    }

    /// Begins to answer requests about the leases of this store. Also forgets the stores that this
    /// node no longer serves.
    pub(crate) fn add_leases(&self, group: GroupId, leases: &Arc<Leases>) {
        let mut all = self.leases.write();
        if all.len() == all.capacity() {
            all.retain(|_, leases| leases.strong_count() > 0);
        }
        all.insert(group, Arc::downgrade(leases));
    }

    /// Returns the task that keeps the leases of all added stores alive while their owners return
    /// after the node's start.
    pub fn wait_for_lease_owners(&self, budget: Budget) -> impl Future<Output = ()> + use<> {
        let all = Arc::clone(&self.leases);
        lease::wait_for_owners(budget, move || {
            all.read().values().filter_map(Weak::upgrade).collect()
        })
    }
}

impl Answerer for PeerRouter {
    fn answer(&self, from: NodeId, request: Bytes, respond: Responder) {
        let _runtime = self.runtime.enter();
        let routes = self.routes.read();
        if let Some(respond) = routes.iter().try_fold(respond, |to, route| route(&request, to))
            && let Some(members) = self.members.get().and_then(Weak::upgrade)
        {
            spawn(members.answer(from, request, respond));
        }
    }
}
