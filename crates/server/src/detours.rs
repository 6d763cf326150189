//! Leads calls around unfit replicas, and ends the calls that wait at one.
//!
//! A write that a replica has accepted is never ended or sent again, because it may take effect.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_api::etcdserverpb::RangeRequest;
use conclave_backend::ServedStore;
use conclave_backend::fitness::{Grade, Route, Verdicts};
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_runtime::body_limits::PREFIX_BYTES;
use conclave_services::methods::{Method, Server};
use http::HeaderMap;
use prost::Message as _;
use tokio::sync::watch;

use super::early_calls::{CONSISTENCY, Demand};
use super::last_answers::can_go_back;
use super::leaderless::requires_leader;
use super::stores::OtherStores;

/// Whether a method uses the store, and does not ask about a member.
pub(super) fn uses_store(method: &Method) -> bool {
    use Server::{Auth, Election, Kv, Lease, Lock, Watch};
    matches!(method.server, Kv | Watch | Lease | Lock | Election | Auth)
}

/// Whether another replica may serve a call although this member has one.
pub(super) fn can_move(method: &Method, headers: &HeaderMap) -> bool {
    match Demand::of(method, headers) {
        Demand::Service => !method.path.ends_with("/MoveLeader"),
        _ => can_go_back(method, headers),
    }
}

/// Whether a call waits for its turn in a lock or an election.
pub(super) fn awaits_turn(method: &Method) -> bool {
    matches!(method.server, Server::Lock | Server::Election)
        && ["/Lock", "/Campaign"].iter().any(|end| method.path.ends_with(end))
}

/// Whether a call can stay open for any time.
pub(super) fn is_lasting(method: &Method) -> bool {
    awaits_turn(method) || method.is_stream() && uses_store(method) && !method.is_list()
}

pub(super) fn is_range(method: &Method) -> bool {
    method.path == "/etcdserverpb.KV/Range"
}

/// Whether a replica without a quorum treats a call as etcd does, and does not refuse it at once.
/// `message` is the request with its prefix, or empty for a stream of requests.
/// A replica whose engine hangs still names a leader, so it would never answer "no leader".
pub(super) fn stays_without_quorum(
    method: &Method,
    headers: &HeaderMap,
    message: &[u8],
    names_leader: bool,
) -> bool {
    let is_weak = match headers.get(CONSISTENCY) {
        Some(level) => level != "linearizable" && can_go_back(method, headers),
        None => {
            let request = message.get(PREFIX_BYTES..).unwrap_or_default();
            is_range(method) && RangeRequest::decode(request).is_ok_and(|range| range.serializable)
        }
    };
    // No client repeats a list.
    is_weak || requires_leader(headers) && !names_leader || method.is_list() || !uses_store(method)
}

/// The member that has a call now. It is this member, until the call is forwarded.
#[derive(Debug, Default)]
pub(super) struct Holder {
    member: AtomicU64,
    /// Shows each change of the verdicts since the choice of the replica.
    verdicts: Option<watch::Receiver<Verdicts>>,
}

impl Holder {
    pub(super) fn set(&self, member: u64) {
        self.member.store(member, Relaxed);
    }

    fn other_member(&self) -> Option<u64> {
        Some(self.member.load(Relaxed)).filter(|member| *member != 0)
    }
}

impl OtherStores {
    /// Call this before the choice of a replica, so that the call misses no verdict.
    pub(super) fn holder(&self) -> Holder {
        Holder {
            member: AtomicU64::new(0),
            verdicts: self.stores.verdicts().map(watch::Sender::subscribe),
        }
    }

    /// The grade of this member's replica of a store.
    fn own_grade(&self, id: u64) -> Grade {
        self.stores.verdicts().map_or(Grade::Fit, |verdicts| verdicts.borrow().own.of(id))
    }

    /// Whether this member may miss changes of the stores for long, while others get them.
    pub(super) fn is_catalog_stuck(&self) -> bool {
        let of_catalog = || self.stores.verdicts()?.borrow().own.replicas.get(&CATALOG.0).copied();
        of_catalog() >= Some(Grade::Stuck)
    }

    fn other_replicas(&self, store: &str, id: u64) -> Vec<u64> {
        if id != DEFAULT.0 {
            return self.stores.elsewhere(store);
        }
        let backend = &self.default.backend;
        let own = backend.identity().member_id;
        let voters = backend.members().into_iter().filter(|member| !member.is_learner);
        voters.map(|member| member.id).filter(|member| *member != own).collect()
    }

    /// The route of a call to a store of which this member has a replica.
    pub(super) fn route(&self, store: &str, own: &dyn ServedStore) -> Route {
        let id = own.store_id();
        let is_behind = own.standing().is_behind;
        let grade = if is_behind { Grade::Stuck } else { self.own_grade(id) };
        if grade == Grade::Fit || own.is_learner() {
            return Route::Here;
        }
        let others = self.other_replicas(store, id);
        // A replica that is behind after its start refuses calls, so any other one is better.
        if is_behind && id != DEFAULT.0 && !others.is_empty() {
            return self.route_to_any(Some(id), others);
        }
        self.stores
            .verdicts()
            .map_or(Route::Here, |verdicts| verdicts.borrow().route(id, grade, others))
    }

    /// The route of a call that one of `members` must serve.
    pub(super) fn route_to_any(&self, id: Option<u64>, members: Vec<u64>) -> Route {
        match self.stores.verdicts().zip(id) {
            Some((verdicts, id)) => verdicts.borrow().route_to_any(id, members),
            None => Route::Elsewhere(members),
        }
    }

    /// The members that take the parts of transactions while this member's replica is unfit.
    pub(super) fn better_replicas(&self, id: u64) -> Option<Vec<u64>> {
        if self.own_grade(id) < Grade::Slow {
            return None;
        }
        let store = self.stores.replicas()?.name(id)?;
        match self.route(&store, &*self.stores.running(&store)?) {
            Route::Elsewhere(members) => Some(members),
            Route::Here | Route::Nowhere => None,
        }
    }

    pub(super) fn reachable_of(&self, mut members: Vec<u64>) -> Vec<u64> {
        if let Some(verdicts) = self.stores.verdicts() {
            let others = &verdicts.borrow().others;
            members.retain(|member| {
                others.get(member).is_none_or(|grades| grades.node < Grade::CutOff)
            });
        }
        members
    }

    /// Completes when a call should leave its replica. With `stays`, a replica without a leader
    /// keeps the call unless a better one exists.
    pub(super) async fn until_unfit(
        &self,
        store: &str,
        id: u64,
        method: &Method,
        holder: &Holder,
        stays: bool,
    ) {
        let Some(mut verdicts) = holder.verdicts.clone() else { return pending().await };
        // A wait that ends loses its place in the queue.
        let unbearable = if awaits_turn(method) { Grade::Stuck } else { Grade::Slow };
        while verdicts.changed().await.is_ok() {
            let own = self.own_grade(id);
            let grade =
                holder.other_member().map_or(own, |member| verdicts.borrow().of(member, id));
            if grade < unbearable {
                continue;
            }
            let others = self.other_replicas(store, id);
            let route = verdicts.borrow().route(id, grade, others);
            let must_leave = match route {
                Route::Elsewhere(_) => true,
                Route::Nowhere => {
                    // While a replica names a leader, the error "no leader" ends no stream.
                    let names_leader =
                        self.stores.running(store).is_some_and(|own| own.raft().leader.is_some());
                    !stays || names_leader || holder.other_member().is_some()
                }
                Route::Here => own < grade && self.stores.running(store).is_some(),
            };
            if must_leave {
                return;
            }
        }
        pending().await
    }

    /// Like [`until_unfit`](Self::until_unfit), for a stream that outlives its caller.
    pub(super) fn stream_until_unfit(
        self: &Arc<Self>,
        store: &str,
        id: u64,
        method: &'static Method,
        holder: &Arc<Holder>,
        stays: bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let all = Arc::clone(self);
        let store = store.to_owned();
        let holder = Arc::clone(holder);
        async move { all.until_unfit(&store, id, method, &holder, stays).await }
    }
}

#[cfg(test)]
mod tests {
    use conclave_services::methods::METHODS;

    use super::*;

    #[test]
    fn a_stream_that_requires_a_leader_stays_only_to_hear_that_there_is_none() {
        let mut headers = HeaderMap::new();
        headers.insert("hasleader", "true".parse().unwrap());
        for method in METHODS.iter().filter(|method| is_lasting(method)) {
            assert!(stays_without_quorum(method, &headers, &[], false), "{}", method.path);
            assert!(!stays_without_quorum(method, &headers, &[], true), "{}", method.path);
        }
    }
}
