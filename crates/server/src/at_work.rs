//! Remembers which clients are at work on this member, for the check of changes of stores.
//!
//! A client is *at work* in a store if it has an open call there, such as a watch, or if its
//! connection is open and has made a call in the last minutes. Only calls for keys, watches, leases
//! and locks count.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_backend::BoxFuture;
use conclave_catalog::safety::Clients;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_kv::auth::{Access, ROOT};
use conclave_services::ClientsOfMembers;
use conclave_services::methods::{Method, Need};
use http::header::HeaderName;
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::connection::NO_STORE;
use super::entrance::{AS_ADMINISTRATOR, uses_data};
use super::identity::Identity;
use super::member_calls;
use super::store_access::StoreAccess;
use super::stores::{OtherStores, STORE, authority};
use super::transactions::TransactionRouter;

/// The path of the call with which a member asks another for its clients at work.
pub(super) const ASK: &str = "/conclave.members.Stores/AtWork";
/// The metadata of a client that only looks at a store, such as the console or a follower.
const VISITOR: HeaderName = HeaderName::from_static("conclave-visitor");
/// The caller of this method does not stand in the way of its own change.
const CHECK: &str = "/conclave.v1.Tenants/Check";

/// A connection is at work for this time after its last call.
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// A member that needs longer for its answer counts as silent.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The longest name in DNS. A longer host cannot choose a store.
const HOST_BYTES_MAX: usize = 253;

/// The ways in which one connection uses stores.
#[derive(Debug, Default)]
pub(super) struct Uses {
    /// By the store that pays for the calls, and by whether their metadata names it. So a client
    /// cannot make more entries than twice the number of the stores that admit it.
    all: Mutex<BTreeMap<(u64, bool), Arc<Use>>>,
    is_caller: Arc<AtomicBool>,
}

/// One way in which a connection uses a store. Each open call has a reference to this value.
#[derive(Debug)]
pub(super) struct Use {
    clients: Clients,
    is_of_caller: Arc<AtomicBool>,
    /// The time of the last call, and its user if the call was for `default`.
    last: Mutex<(Instant, Credentials)>,
}

impl Use {
    /// Records that a call has ended.
    pub(super) fn end_call(&self) {
        self.last.lock().0 = Instant::now();
    }
}

/// The uses of all connections of this member.
pub(super) type AllUses = Mutex<Vec<Weak<Use>>>;

#[derive(Clone, PartialEq, prost::Message)]
struct Report {
    #[prost(message, repeated, tag = "1")]
    clients: Vec<Clients>,
}

impl OtherStores {
    /// Records the call of a client. `payer` is the store that pays for it.
    pub(super) fn record_call<B>(
        &self,
        access: &StoreAccess,
        method: &Method,
        request: &HttpRequest<B>,
        payer: Option<u64>,
    ) -> Option<Arc<Use>> {
        if !uses_data(method) {
            if method.path == CHECK {
                access.uses.is_caller.store(true, Relaxed);
            }
            return None;
        }
        // The parts of a transaction across stores name their own stores.
        if method.need == Need::Parts || is_visit(request) {
            return None;
        }
        let named = request.headers().get(STORE).map(|name| name.to_str().unwrap_or_default());
        let host = || authority(request).map(|found| self.foreign_host(found.host()));
        let used = self.record(access, payer, named, host)?;
        if payer == Some(DEFAULT.0) {
            used.last.lock().1 = Credentials::read(request.headers(), request.extensions());
        }
        Some(used)
    }

    /// Records a part of a transaction across stores.
    pub(super) fn record_part(&self, access: &StoreAccess, store: &str) {
        if let Some(used) = self.record(access, self.id_by_name(store), Some(store), || None) {
            used.end_call();
        }
    }

    fn id_by_name(&self, store: &str) -> Option<u64> {
        if store == DEFAULT_NAME { Some(DEFAULT.0) } else { self.stores.id(store) }
    }

    fn record(
        &self,
        access: &StoreAccess,
        payer: Option<u64>,
        named: Option<&str>,
        host: impl FnOnce() -> Option<String>,
    ) -> Option<Arc<Use>> {
        let key = (payer.unwrap_or(NO_STORE), named.is_some());
        let mut own = access.uses.all.lock();
        if let Some(known) = own.get(&key) {
            return Some(Arc::clone(known));
        }
        // The named store is missing, or refuses the client.
        if named.is_some_and(|name| payer.is_none() || self.id_by_name(name) != payer) {
            return None;
        }
        let mut clients = Clients {
            chain: access.chain.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
            named: named.unwrap_or_default().to_owned(),
            host: host().filter(|host| host.len() <= HOST_BYTES_MAX).unwrap_or_default(),
            ..Clients::default()
        };
        match &access.identity {
            Identity::Authority(key) => clients.authority = Bytes::copy_from_slice(key),
            Identity::Names(names) => {
                // The common name is the last one.
                clients.has_root_certificate = names.last().is_some_and(|name| name == ROOT);
                clients.names.clone_from(names);
            }
        }
        let is_of_caller = Arc::clone(&access.uses.is_caller);
        let last = Mutex::new((Instant::now(), Credentials::Anonymous));
        let new = Arc::new(Use { clients, is_of_caller, last });
        own.insert(key, Arc::clone(&new));
        let mut all = self.uses.lock();
        if all.len() == all.capacity() {
            all.retain(|used| used.strong_count() > 0);
            let living = all.len();
            all.reserve(living);
        }
        all.push(Arc::downgrade(&new));
        Some(new)
    }

    fn clients_at_work(&self) -> Vec<Clients> {
        let all = Vec::from_iter(self.uses.lock().iter().filter_map(Weak::upgrade));
        let mut counts = BTreeMap::<Clients, u32>::new();
        for used in all {
            let (last_call, credentials) = used.last.lock().clone();
            // The connection and this loop have one reference each.
            let has_open_call = Arc::strong_count(&used) > 2;
            let is_at_work = has_open_call || last_call.elapsed() < PAUSE_MAX;
            if is_at_work && !used.is_of_caller.load(Relaxed) {
                let is_root_in_default = self.is_root(&credentials);
                let clients = Clients { is_root_in_default, ..used.clients.clone() };
                *counts.entry(clients).or_default() += 1;
            }
        }
        let counted = |(clients, connections)| Clients { connections, ..clients };
        counts.into_iter().map(counted).collect()
    }

    fn is_root(&self, credentials: &Credentials) -> bool {
        let users = self.default.backend.reader();
        if !users.requires_authentication() {
            return credentials.is_certificate_of_root();
        }
        let caller = self.default.auth.caller(credentials);
        caller.is_ok_and(|caller| users.authorize(caller.as_ref(), Access::Root).is_ok())
    }
}

/// Whether a call says that it is not the work of a tenant. A tenant that says so only gives up its
/// own protection.
pub(super) fn is_visit<B>(request: &HttpRequest<B>) -> bool {
    request.headers().contains_key(AS_ADMINISTRATOR) || request.headers().contains_key(VISITOR)
}

impl ClientsOfMembers for TransactionRouter {
    fn at_work(&self, member: u64) -> BoxFuture<'_, Result<Vec<Clients>, Status>> {
        Box::pin(async move {
            let all = self.stores()?;
            if member == all.default.backend.identity().member_id {
                return Ok(all.clients_at_work());
            }
            let asked = member_calls::call(&all, member, ASK, Request::new(()));
            let report: Report =
                timeout(WAIT_MAX, asked).await.map_err(|_| EtcdError::Timeout)??;
            Ok(report.clients)
        })
    }
}

/// Answers the call [`ASK`] of another member.
pub(super) async fn answer(
    all: Arc<OtherStores>,
    request: HttpRequest<Incoming>,
) -> HttpResponse<Body> {
    let report =
        |_: Request<()>| ready(Ok(Response::new(Report { clients: all.clients_at_work() })));
    member_calls::answer(request, 0, report).await
}
