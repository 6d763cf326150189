//! Finds the store of each gRPC request, and the servers of that store.
//!
//! The first rule that applies selects the store:
//!
//! 1. The metadata `conclave-store` names the store.
//! 2. The host of the request is `NAME.DOMAIN`, where `DOMAIN` is the cluster's DNS domain for
//!    stores.
//! 3. The client's certificate belongs to exactly one store (`entrance`).
//! 4. The request uses the store `default`, unless its host looks like that of a store
//!    (`host_names`).
//!
//! A request that names an unknown store gets an error. It never falls back to `default`.
//!
//! Right after a member starts, its catalog can be outdated. So some requests wait until the
//! catalog is current. A request waits if its host name could select a store, or if the client
//! might not be allowed to use the store.
//!
//! The servers of a store start with the first request for the store (`server_cache`).

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_backend::{ServedStore, Stores};
use conclave_catalog::{DEFAULT, DEFAULT_NAME, Reader, check_name, store_below};
use conclave_config::Config;
use conclave_platform::task::spawn;
use conclave_services::methods::{self, METHODS};
use conclave_services::{ServiceContext, StoreHost};
use http::header::{HOST, HeaderMap, HeaderName};
use http::uri::Authority;
use http::{Request, Response};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use super::at_work::AllUses;
use super::clients::{Client, tenants::Tenants};
use super::decision::{Call, Refusal::NoCatalog, Sender, Step, View, decide};
use super::entrance::uses_data;
use super::floors::{Floors, OWN};
use super::forwarding::Forwarding;
use super::handshake::Presented;
use super::leaderless::ResponseFuture;
use super::repeats::Repeats;
use super::retries::DAMAGED_CATALOG;
use super::server_cache::ServerCache;
use super::servers::{CallBody, NodeServers, Servers};
use super::store_access::StoreAccess;
use super::store_authorities::StoreAuthorities;

/// The metadata that chooses a store.
pub(super) const STORE: HeaderName = HeaderName::from_static("conclave-store");

/// The gRPC path and the JSON gateway's paths for requests that run a transaction across stores.
/// Each part of such a request names its own store.
const TXN_PATHS: [&str; 3] =
    ["/conclave.v1.Transactions/Txn", "/v3/transactions/txn", "/v3beta/transactions/txn"];

/// A request may have to wait until this member knows the DNS domain of the stores. This is the
/// pause between two checks during the wait.
const PAUSE: Duration = Duration::from_millis(10);

/// Maximum number of calls that are forwarded although their store soon runs on this member.
///
/// After a restart of all members, all clients return at once, and no member serves their stores
/// yet. If the members forwarded all these calls, the repeated attempts would delay the start.
const FORWARDED_WHILE_STARTING_MAX: usize = 64;

/// The servers of all stores except `default`.
pub(super) struct OtherStores {
    pub(super) stores: Arc<dyn Stores>,
    pub(super) config: Config,
    /// The state of the store `default`. It includes limits that all stores share, for example the
    /// limit on long reads.
    pub(super) default: Arc<ServiceContext>,
    pub(super) default_servers: Arc<Servers>,
    node: NodeServers,
    pub(super) forwarding: Forwarding,
    pub(super) floors: Floors,
    pub(super) repeats: Repeats,
    /// The permits of [`FORWARDED_WHILE_STARTING_MAX`].
    pub(super) starting: Semaphore,
    pub(super) tenants: Arc<Tenants>,
    pub(super) uses: AllUses,
    /// Whether the node is stopping.
    pub(super) stopping: watch::Receiver<bool>,
    started: ServerCache,
    pub(super) authorities: Arc<StoreAuthorities>,
    /// Held while a call makes the catalog keep tombstones.
    pub(super) amending: Mutex<()>,
}

/// The store that a request chooses with its host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedByHost {
    pub(super) store: String,
    host: String,
}

/// How recent this member's catalog must be for a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needed {
    /// A quorum has confirmed the catalog since the start of this member.
    Current,
    /// Like `Newest` while the cluster has only `default`, and like `Current` afterwards. A plain
    /// cluster with certificates then serves what etcd would serve.
    WithoutStores,
    /// If the member finds no quorum, the catalog that it had before its start is enough.
    Newest,
}

impl OtherStores {
    pub(super) fn new(
        stores: Arc<dyn Stores>,
        config: &Config,
        default_servers: Arc<Servers>,
        node: NodeServers,
        stopping: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let default = Arc::clone(&default_servers.context);
        let (config, started) = (config.clone(), ServerCache::default());
        let forwarding = Forwarding::new(Arc::clone(&stores), &config);
        let (authorities, amending) = (StoreAuthorities::new(&stores), Mutex::default());
        let tenants = Arc::new(Tenants::new(default.budget.clone(), Arc::clone(&stores)));
        Arc::new(Self {
            floors: Floors::open(&config.data_dir),
            repeats: Repeats::default(),
            stores,
            config,
            default,
            default_servers,
            node,
            forwarding,
            starting: Semaphore::new(FORWARDED_WHILE_STARTING_MAX),
            tenants,
            uses: AllUses::default(),
            stopping,
            started,
            authorities,
            amending,
        })
    }

    /// Returns the store that the request chooses with its host name. Returns `None` if the host
    /// name is not a subdomain of the stores' DNS domain.
    pub(super) fn named_by_host<B>(&self, request: &Request<B>) -> Option<NamedByHost> {
        let domain = self.stores.catalog().domain()?;
        let authority = authority(request)?;
        let store = store_below(&domain, authority.host())?.to_ascii_lowercase();
        Some(NamedByHost { host: format!("{store}.{domain}"), store })
    }

    /// Returns which stores a client can use.
    pub(super) fn access_of(&self, presented: Presented) -> StoreAccess {
        StoreAccess::new(Arc::clone(&self.stores), Arc::clone(&self.authorities), presented)
    }

    /// The catalog for which a request must wait. `client` is `None` for calls that another member
    /// forwards.
    pub(super) fn must_wait<B>(
        &self,
        request: &Request<B>,
        client: Option<&Client>,
    ) -> Option<Needed> {
        if self.stores.catalog().knows_domain() {
            return None;
        }
        if self.may_name_store(request) {
            return Some(Needed::Current);
        }
        let (client, path) = (client?, request.uri().path());
        // A health check uses no store.
        if path.starts_with("/grpc.health.") {
            return None;
        }
        // Any store, even `default`, can refuse a client with a certificate. A client without one
        // can be refused by the other stores, if this member checks certificates.
        let has_certificate = client.access().is_some_and(StoreAccess::has_certificate);
        let knows_others = self.config.client_tls.trusted_ca_file.is_some();
        let names_other = request.headers().get(STORE).is_some_and(|store| store != DEFAULT_NAME)
            || self.named_by_host(request).is_some()
            || TXN_PATHS.contains(&path);
        let needed = if knows_others && names_other {
            Needed::Current
        } else if has_certificate {
            Needed::WithoutStores
        } else if methods::find(path).is_none_or(|method| uses_data(&METHODS[method])) {
            // The cluster might have closed `default`.
            Needed::Newest
        } else {
            return None;
        };
        (!self.has_catalog(needed)).then_some(needed)
    }

    fn has_catalog(&self, needed: Needed) -> bool {
        let (catalog, default) = (self.stores.catalog(), &self.default.backend);
        if catalog.knows_domain() {
            return true;
        }
        let has_newest = default.standing().is_alone
            && (!catalog.is_undecided() || default.reader().catalog_founders().is_empty());
        let is_used = |reader: &Reader| reader.keeps_tombstones() || !reader.stores().is_empty();
        match needed {
            Needed::Current => false,
            Needed::WithoutStores => has_newest && !catalog.reader().is_some_and(is_used),
            Needed::Newest => has_newest,
        }
    }

    /// Whether the request's host name might select a store once this member has learnt the DNS
    /// domain of the stores. The member's own addresses never select a store.
    fn may_name_store<B>(&self, request: &Request<B>) -> bool {
        if self.named_by_host(request).is_some() {
            return false;
        }
        let Some(authority) = authority(request) else { return false };
        let host = authority.host();
        let mut own = self.config.advertise_client_urls.iter();
        // Only a host name with a dot can be a subdomain of the stores' DNS domain.
        host.contains('.')
            && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
            && !own.any(|url| url.host().eq_ignore_ascii_case(host))
    }

    /// Waits until this member has the needed catalog.
    pub(super) async fn await_catalog(&self, needed: Needed, sender: Sender) -> Result<(), Status> {
        let began = Instant::now();
        let step = |waited| {
            let view = View::of(None, self.config.request_timeout());
            decide(&Call::of_any_method(sender), &View { awaits: Some(NoCatalog), ..view }, waited)
        };
        while !self.has_catalog(needed) {
            self.refuse_damaged_catalog()?;
            if step(began.elapsed()) != Step::Wait || self.is_stopping() {
                return Err(NoCatalog.into());
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// A repair can take long, so a client should not wait for it.
    pub(super) fn refuse_damaged_catalog(&self) -> Result<(), Status> {
        if self.stores.catalog().is_damaged() {
            Err(Status::unavailable(DAMAGED_CATALOG))
        } else {
            Ok(())
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// The stores that clients currently use on this member.
    pub(super) fn in_use(&self) -> Vec<Arc<ServiceContext>> {
        self.started.all()
    }

    /// The last replica of this member that has served a store, even if it is leaving.
    pub(super) fn last_replica(&self, id: u64) -> Option<Arc<dyn ServedStore>> {
        if id == DEFAULT.0 {
            Some(Arc::clone(&self.default.backend))
        } else {
            self.started.backend(id)
        }
    }

    /// Keeps what a replica has shown, before [`last_replica`](Self::last_replica) forgets it.
    fn raise_floor(&self, backend: &dyn ServedStore) {
        self.floors.of(backend.store_id()).raise(backend.reader().revision(), OWN);
    }

    /// Records the floors for the next start. A server that never forwards a call has none.
    pub(super) fn close_floors(&self) {
        if self.stores.verdicts().is_some() {
            let listed = self.stores.catalog().reader().map(Reader::stores).unwrap_or_default();
            let named = listed.iter().filter_map(|store| self.stores.running(&store.name));
            self.floors.close(named.chain([Arc::clone(&self.default.backend)]));
        }
    }

    /// Returns the servers for this backend. The first call starts them.
    pub(super) fn servers(self: &Arc<Self>, backend: Arc<dyn ServedStore>) -> Arc<Servers> {
        self.started.find_or_start(&backend, || {
            let (end, ended) = watch::channel(false);
            let context = self.default.of_store(&self.config, Arc::clone(&backend), ended);
            let context = Arc::new(context);
            let (all, of) = (Arc::downgrade(self), Arc::downgrade(&context));
            spawn(end_with(all, Arc::clone(&backend), of, end, self.stopping.clone()));
            Servers::new(&self.config, context, self.node.clone())
        })
    }
}

/// Drops the servers of a store when the store or the node stops, and ends their streams. Also
/// drops the servers if they are not used for some time.
async fn end_with(
    all: Weak<OtherStores>,
    backend: Arc<dyn ServedStore>,
    context: Weak<ServiceContext>,
    end: watch::Sender<bool>,
    mut stopping: watch::Receiver<bool>,
) {
    let unused = async {
        while context.strong_count() > 0
            && let Some(interval) = all.upgrade().map(|all| all.config.unload_after)
        {
            sleep(interval).await;
            if let Some(all) = all.upgrade() {
                all.raise_floor(&*backend);
                all.started.remove_unused(&backend);
            }
        }
    };
    tokio::select! {
        () = backend.stopped() => {}
        // An error means that the server for clients (`Server`) was dropped. The streams end in
        // this case too.
        _ = stopping.wait_for(|stopping| *stopping) => {}
        // No call uses the servers any more, so there are no streams to end.
        () = unused => return,
    }
    end.send_replace(true);
    if let Some(all) = all.upgrade() {
        all.raise_floor(&*backend);
        all.started.remove(&backend);
    }
}

/// Checks that a client can use a store. `client` is `None` for calls that another member forwards.
/// The module [`routing`](super::routing) checks those calls.
pub(super) fn check_access(client: Option<&Client>, store: &str) -> Result<(), Status> {
    client.and_then(Client::access).map_or(Ok(()), |access| access.check(store))
}

/// The store that a request chooses. `None` stands for `default`.
///
/// # Errors
/// Fails if the request contains an invalid store name.
pub(super) fn choose(
    request: &mut Request<CallBody>,
    by_host: Option<NamedByHost>,
) -> Result<Option<String>, Status> {
    let by_metadata = by_metadata(request.headers())?;
    // The metadata has priority over the host name. So if the metadata names a different store, do
    // not attach the host name to the request.
    if let Some(NamedByHost { store, host }) = &by_host
        && by_metadata.as_ref().is_none_or(|name| name == store)
    {
        request.extensions_mut().insert(StoreHost(host.as_str().into()));
    }
    let (store, host) = match (by_metadata, by_host) {
        (Some(store), _) => (store, None),
        (None, Some(NamedByHost { store, host })) => (store, Some(host)),
        (None, None) => return Ok(None),
    };
    if store == DEFAULT_NAME {
        return Ok(None);
    }
    match check_name(&store) {
        Ok(()) => Ok(Some(store)),
        Err(error) => Err(Status::invalid_argument(format!(
            "{}: {error}",
            host.as_deref().unwrap_or(STORE.as_str())
        ))),
    }
}

fn by_metadata(headers: &HeaderMap) -> Result<Option<String>, Status> {
    let Some(name) = headers.get(STORE) else { return Ok(None) };
    let refuse = |why| Status::invalid_argument(format!("{STORE}: {why}"));
    if headers.get_all(STORE).iter().count() > 1 {
        return Err(refuse("given more than once"));
    }
    let name = name.to_str().map_err(|_| refuse("the name of a store is not text"))?;
    Ok(Some(name.to_owned()))
}

/// The host and port that the client wants to reach. A call of the gateway has them in its
/// extensions.
pub(super) fn authority<B>(request: &Request<B>) -> Option<Authority> {
    let header = || request.headers().get(HOST)?.to_str().ok()?.parse().ok();
    let known = request.extensions().get::<Authority>().or(request.uri().authority());
    known.cloned().or_else(header)
}

pub(super) fn refused(status: Status) -> ResponseFuture {
    let response: Response<Body> = status.into_http();
    Box::pin(std::future::ready(Ok(response)))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use tonic::body::Body;

    use super::*;

    fn chosen(metadata: &[&[u8]], host: Option<&str>) -> Result<Option<String>, String> {
        let mut request = Request::new(CallBody::Gateway(Body::empty()));
        for name in metadata {
            request.headers_mut().append(STORE, HeaderValue::from_bytes(name).unwrap());
        }
        let by_host = host.map(|store| NamedByHost {
            store: store.to_owned(),
            host: format!("{store}.stores.example"),
        });
        choose(&mut request, by_host).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn metadata_goes_before_the_host() {
        let t1 = || Ok(Some("t1".to_owned()));
        assert_eq!(chosen(&[], None), Ok(None));
        assert_eq!(chosen(&[b"t1"], None), t1());
        assert_eq!(chosen(&[b"t1"], Some("t2")), t1());
        assert_eq!(chosen(&[], Some("t1")), t1());
        assert_eq!(chosen(&[b"default"], Some("t1")), Ok(None));
        assert_eq!(chosen(&[], Some("default")), Ok(None));
    }

    #[test]
    fn a_malformed_name_never_chooses_default() {
        let long = [b'a'; 64];
        let cases: [(&[&[u8]], _, _); 8] = [
            (&[b""], None, "conclave-store: the name of a store must not be empty"),
            (&[b"", b""], None, "conclave-store: given more than once"),
            (&[b"default", b"default"], None, "conclave-store: given more than once"),
            (&[b"t1\xff"], None, "conclave-store: the name of a store is not text"),
            (&[&long], None, "conclave-store: the name of a store has at most 63 characters"),
            (&[b"T1"], None, "conclave-store: the name of a store has only lower-case letters"),
            (&[b" default"], None, "conclave-store: the name of a store has only lower-case"),
            (&[], Some("a.t1"), "a.t1.stores.example: the name of a store has only lower-case"),
        ];
        for (metadata, host, expected) in cases {
            let error = chosen(metadata, host).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
