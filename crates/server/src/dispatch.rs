//! Routes each request to the generated server of its gRPC service. The request's path names the
//! service.

mod answer;

use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use conclave_api::conclave::v1::archive_server::ArchiveServer;
use conclave_api::conclave::v1::nodes_server::NodesServer;
use conclave_api::conclave::v1::room_server::RoomServer;
use conclave_api::conclave::v1::stores_server::StoresServer;
use conclave_api::conclave::v1::tenants_server::TenantsServer;
use conclave_api::conclave::v1::transactions_server::TransactionsServer;
use conclave_api::grpc::health::v1::health_server::HealthServer;
use conclave_auth::Secured;
use conclave_backend::{ServedStore, Stores};
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_config::Config;
use conclave_console::{Console, page};
use conclave_datadir::snapshot_file::Protection;
use conclave_fair::Memory;
use conclave_gateway::Gateway;
use conclave_load::Connected;
use conclave_platform::task::spawn;
use conclave_runtime::body_limits::CallMemory;
use conclave_services::{
    Continued, HealthService, NodesService, ServiceContext, StoresService, TransactionsService,
    methods::{self, Calls, Demand, METHODS, Need, Server},
};
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, Version};
use hyper::body::Incoming;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use self::answer::Answer;
use super::access::{self, Access};
use super::at_work;
use super::audit::{Audit, Audited};
use super::call::{Call, Records};
use super::clients::Client;
use super::clients::tenants::{self, Tenants};
use super::connection::NO_STORE;
use super::console;
use super::decision::Sender;
use super::endpoints::{Endpoints, Shown};
use super::forwarding;
use super::handshake::Presented;
use super::identity::Identity;
use super::resuming;
use super::retries;
use super::servers::{CallBody, NodeServers, Servers};
use super::slow::SlowCalls;
use super::store_access::StoreAccess;
use super::store_authorities::StoreAuthorities;
use super::stores::{self, NamedByHost, OtherStores};
use super::transactions::{self, TransactionRouter};
use super::{Offer, vital};

/// The check of a file of stores has all its changes in one request.
const CHANGES_BYTES_MAX: usize = conclave_config::yaml::FILE_BYTES_MAX as usize;

/// Answers requests. Clones are cheap, because they share all servers.
#[derive(Clone)]
pub(super) struct Dispatch {
    shared: Arc<Shared>,
    offer: Offer,
    /// The connection on which the requests arrive. `None` before there is a connection, and for
    /// calls that another member forwards.
    client: Option<Arc<Client>>,
    /// The client's address. Unix sockets have none.
    from: Option<SocketAddr>,
    /// Details of the TLS session. `None` if the connection uses plain text.
    secured: Option<Secured>,
    /// The connection as the console shows it. `None` if the console is turned off.
    connected: Option<Arc<Connected>>,
    /// `None` for forwarded calls. The member that has the connection logs their refusals.
    audited: Option<Arc<Audited>>,
    /// Whether the requests come from another member, which forwards them.
    from_member: bool,
}

struct Shared {
    /// The servers of the store `default`.
    default: Arc<Servers>,
    others: Arc<OtherStores>,
    transactions: Arc<TransactionsService>,
    records: Arc<Records>,
    endpoints: Endpoints,
    access: Access,
    audit: Arc<Audit>,
    /// The JSON gateway. `None` if it is turned off.
    gateway: Option<Gateway>,
    /// Reports the health of stores, even if the console is turned off.
    console: Arc<Console>,
    message_bytes_max: usize,
}

impl fmt::Debug for Dispatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatch").field("offer", &self.offer).finish_non_exhaustive()
    }
}

impl Dispatch {
    pub(super) fn certificates(&self) -> &conclave_console::Certificates {
        &self.shared.console.certificates
    }

    pub(super) fn new(
        config: &Config,
        backend: Arc<dyn ServedStore>,
        stores: Arc<dyn Stores>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let context = Arc::new(ServiceContext::new(config, backend, stopping.clone()));
        context.describe_snapshots_with(&stores);
        let calls = Arc::new(Calls::default());
        let router = Arc::new(TransactionRouter::new(&stores));
        let administration = StoresService::new(
            config,
            context.clone(),
            Arc::clone(&stores),
            Arc::clone(&router) as _,
        );
        let transactions = TransactionsService::new(
            config,
            context.clone(),
            Arc::clone(&stores),
            Arc::clone(&router),
        );
        let transactions = Arc::new(transactions);
        spawn(vital(
            &context.backend,
            "transactions",
            Arc::clone(&transactions).recover(stopping.clone()),
        ));
        let console = {
            let (stores, transactions) = (Arc::clone(&stores), Arc::clone(&transactions));
            Console::new(config, context.clone(), stores, transactions, Arc::clone(&router) as _)
        };
        spawn(vital(&context.backend, "console", Arc::clone(&console).measure(stopping.clone())));
        let administration = Arc::new(administration);
        let nodes = Arc::new(NodesService::new(context.clone(), Arc::clone(&stores)));
        let node = NodeServers {
            health: HealthServer::new(HealthService::new(stopping.clone())),
            stores: StoresServer::from_arc(Arc::clone(&administration)),
            archive: ArchiveServer::from_arc(Arc::clone(&administration)),
            tenants: TenantsServer::from_arc(administration)
                .max_decoding_message_size(CHANGES_BYTES_MAX),
            nodes: NodesServer::from_arc(Arc::clone(&nodes)),
            room: RoomServer::from_arc(nodes),
            transactions: TransactionsServer::from_arc(Arc::clone(&transactions))
                .max_decoding_message_size(config.message_bytes_max()),
            console: console.clone(),
            all_stores: Arc::clone(&stores),
        };
        let endpoints = Endpoints::new(
            context.clone(),
            Arc::clone(&stores),
            calls.clone(),
            Arc::clone(&transactions),
        );
        let default = Arc::new(Servers::new(config, context, node.clone()));
        let others = OtherStores::new(stores, config, Arc::clone(&default), node, stopping);
        router.set_stores(&others);
        let restored = Protection::pending(&config.data_dir).unwrap_or_default();
        others.authorities.refuse_restored(restored.revoked_keys());
        let endpoints = endpoints.with_fleet(Arc::clone(&console), Arc::clone(&others));
        let shared = Shared {
            audit: Audit::new(default.context.clone()),
            default,
            others,
            transactions,
            endpoints,
            access: Access::new(config),
            gateway: config.enable_grpc_gateway.then(|| Gateway::new(config)),
            records: Arc::new(Records {
                calls,
                slow: SlowCalls::new(config.warning_unary_request_duration),
                load: config.console.then(|| Arc::clone(&console.load)),
            }),
            console,
            message_bytes_max: config.message_bytes_max(),
        };
        Self {
            shared: Arc::new(shared),
            offer: Offer::Everything,
            client: None,
            from: None,
            secured: None,
            connected: None,
            audited: None,
            from_member: false,
        }
    }

    pub(super) fn serving(&self) -> Arc<ServiceContext> {
        self.shared.default.context.clone()
    }

    /// Restricts this dispatcher to the kinds of requests that its listener serves (`offer`).
    pub(super) fn with_offer(self, offer: Offer) -> Self {
        Self { offer, ..self }
    }

    /// A copy of this value for the requests of one connection.
    pub(super) fn of(self, client: Arc<Client>) -> Self {
        Self { client: Some(client), ..self }
    }

    /// A copy of this dispatcher for a connection from the address `from`. `secured` is set if the
    /// connection uses TLS.
    pub(super) fn opened(self, from: Option<SocketAddr>, secured: Option<Secured>) -> Self {
        let connected = self.shared.records.load.clone().map(|load| Connected::new(from, load));
        // If the certificate belongs to a store, the connection counts there even without calls.
        if let Some(own) = self.store_of(&Request::new(())).filter(|id| *id != DEFAULT.0) {
            self.seat(Some(own));
        }
        let audited = self.client.as_deref().and_then(Client::access).map(|access| {
            let (audit, identity) = (Arc::clone(&self.shared.audit), access.identity.clone());
            let _in_use = match identity {
                Identity::Authority(key) => Some(self.shared.console.begin_use(key)),
                Identity::Names(_) => None,
            };
            Arc::new(Audited { audit, from, identity, _in_use })
        });
        Self { from, secured, connected, audited, ..self }
    }

    pub(super) fn audit(&self) -> &Audit {
        &self.shared.audit
    }

    pub(super) fn tenants(&self) -> &Arc<Tenants> {
        &self.shared.others.tenants
    }

    /// The id of the store that pays for a request.
    pub(super) fn store_of<B>(&self, request: &Request<B>) -> Option<u64> {
        self.shared.others.id_of(request, self.client.as_deref())
    }

    fn seat(&self, store: Option<u64>) {
        if let Some(client) = self.client.as_ref().filter(|_| self.offer != Offer::Metrics) {
            self.tenants().seat(store, client);
        }
    }

    /// Returns which stores a client can use.
    pub(super) fn access_of(&self, presented: Presented) -> StoreAccess {
        self.shared.others.access_of(presented)
    }

    pub(super) fn authorities(&self) -> &Arc<StoreAuthorities> {
        &self.shared.others.authorities
    }

    /// A copy of this dispatcher for the calls that another member forwards.
    pub(super) fn of_member(self) -> Self {
        Self { offer: Offer::Grpc, from_member: true, ..self }
    }

    /// Drops the transactions across stores that this member coordinates, and records the floors.
    /// Call this after the last answer.
    pub(super) fn close(&self) {
        self.shared.transactions.stop();
        self.shared.others.close_floors();
    }

    /// Attaches the client's certificate name to the request.
    fn add_identity(&self, request: &mut Request<Incoming>) {
        let secured = if self.from_member {
            resuming::read(request);
            forwarding::take_certificate(request.headers_mut())
        } else {
            self.secured.clone()
        };
        if let Some(secured) = secured {
            request.extensions_mut().insert(secured);
        }
    }

    fn check_default(&self) -> Result<(), Status> {
        stores::check_access(self.client.as_deref(), DEFAULT_NAME)
    }

    /// Answers a call. `by_host` is the store that the request chooses by its host name.
    fn grpc(
        &self,
        request: Request<CallBody>,
        payer: Option<u64>,
        by_host: Option<NamedByHost>,
    ) -> Answer {
        let Shared { default, others, records, message_bytes_max, .. } = &*self.shared;
        let Some(method) = methods::find(request.uri().path()) else {
            return Answer::ready(unknown(request.uri().path()));
        };
        let called = &METHODS[method];
        let account = self.tenants().enter(payer, Some(called), self.client.as_deref());
        let mut call =
            Call::start(method, records.clone(), self.from, account.as_ref().ok().cloned());
        if let Some(access) = self.client.as_deref().and_then(Client::access) {
            call.used = others.record_call(access, called, &request, payer);
        }
        let stream = call.count_requests();
        let of = Some((call, *message_bytes_max));
        let (memory, kind) =
            match account.and_then(|it| tenants::admit(&it, called, request.headers())) {
                Ok(admitted) => admitted,
                Err(status) => return Answer { of, ..Answer::ready(status) },
            };
        let mut request = request.map(|body| body.limited(stream, &memory));
        self.mark(method, payer, &mut request);
        // The servers of `default` answer these calls, but the client's own store pays.
        if called.need == Need::Parts {
            request.extensions_mut().insert(memory.account().clone());
        }
        if self.from_member && called.demand == Demand::Turn {
            request.extensions_mut().insert(Continued);
        }
        // The log of changes names the client.
        if matches!(METHODS[method].need, Need::Admin | Need::Root) {
            if let Some(access) = self.client.as_deref().and_then(Client::access) {
                request.extensions_mut().insert(access.own_names());
            }
            if let Some(address) = self.from {
                request.extensions_mut().insert(address);
            }
        }
        let attempt = self.audited.as_ref().map(|client| client.attempt(called, &request, payer));
        let future = others.enter(default, method, request, by_host, self.client.as_ref());
        Answer { future, of, admitted: Some((memory, kind)), go_method: None, attempt }
    }

    /// Attaches data for the console to a request. Watch, lease, lock and election calls get the
    /// client's connection. Other calls can get a `Sample`, for the load statistics. Only the
    /// replica that serves a call records it, so a forwarded call is sampled again there.
    fn mark(&self, method: usize, store: Option<u64>, request: &mut Request<CallBody>) {
        let Some(load) = &self.shared.records.load else { return };
        if matches!(
            METHODS[method].server,
            Server::Watch | Server::Lease | Server::Lock | Server::Election
        ) {
            if let Some(connected) = &self.connected {
                request.extensions_mut().insert(Arc::clone(connected));
            }
        } else if METHODS[method].kind().is_some()
            && let Some(sample) = load.sample(store.unwrap_or_default(), self.from)
        {
            request.extensions_mut().insert(sample);
        }
    }

    fn http(&self, request: Request<Incoming>) -> Answer {
        let dispatch = self.clone();
        // This code counts only HTTP/1.1 requests. The module `streams` counts the HTTP/2 requests.
        let client = self.client.as_ref().filter(|_| request.version() != Version::HTTP_2);
        let in_progress = client.map(Client::request);
        let future = async move {
            let answer = dispatch.answer_http(request).await;
            let Some(in_progress) = in_progress else { return Ok(answer) };
            Ok(answer.map(|body| Body::new(in_progress.wrap_body(body))))
        };
        Answer::other(future)
    }

    async fn answer_http(&self, request: Request<Incoming>) -> Response<Body> {
        let Shared { others, endpoints, access, gateway, records, .. } = &*self.shared;
        // The console needs the JSON gateway, because its web page sends requests through it.
        let has_console = gateway.is_some() && records.load.is_some();
        if self.offer == Offer::Metrics
            && !(has_console && page::is_served_with_metrics(request.uri().path()))
        {
            let shown = self.check_default().map_or(Shown::AllButMetrics, |()| Shown::Metrics);
            return endpoints.answer(request.method(), request.uri(), shown).await;
        }
        let is_call = gateway.is_some() && conclave_gateway::serves(request.uri().path());
        if !is_call {
            // A store's connections must not take the seats of operators and health checks.
            self.seat(self.client.as_deref().map(Client::store).filter(|id| *id != NO_STORE));
        }
        let known =
            if is_call && let Some(needed) = others.must_wait(&request, self.client.as_deref()) {
                others.await_catalog(needed, Sender::Other).await
            } else {
                Ok(())
            };
        let by_host = others.named_by_host(&request);
        // Refuse unknown host names, to prevent DNS rebinding. In this attack, a foreign website
        // makes its host name resolve to this node, and then sends requests from a user's browser.
        // Two cases need no check:
        //
        // - With TLS, the browser refuses a name that is not in the certificate.
        // - The host name of a store cannot belong to a foreign website.
        if self.secured.is_none()
            && by_host.is_none()
            && let Some(refusal) = access.refuse(&request)
        {
            return refusal;
        }
        if has_console && page::serves(request.uri().path()) {
            return page::answer(request.map(Body::new)).await;
        }
        if is_call && let Some(refusal) = access.refuse_foreign_page(&request) {
            return refusal;
        }
        let origin = access.origin(request.headers());
        let mut answer = match gateway {
            _ if request.method() == Method::OPTIONS => Response::default(),
            Some(gateway) if is_call => {
                let (payer, bytes) =
                    (self.store_of(&request), tenants::head_bytes(request.headers()));
                let method =
                    conclave_gateway::method_at(request.uri().path()).and_then(methods::find);
                let client = self.client.as_deref();
                let account = self.tenants().enter(payer, method.map(|it| &METHODS[it]), client);
                let memory = account.and_then(|it| CallMemory::admit(&it, Memory::Requests, bytes));
                let authority = stores::authority(&request);
                let call = |mut call: Request<Body>| match known.clone() {
                    Ok(()) => {
                        if let Some(authority) = authority.clone() {
                            call.extensions_mut().insert(authority);
                        }
                        self.grpc(call.map(CallBody::Gateway), payer, by_host.clone())
                    }
                    Err(status) => Answer::ready(status),
                };
                gateway.answer(request, memory, call).await
            }
            _ => {
                // The metrics reveal the names of all stores.
                let client = self.client.as_deref().and_then(Client::access);
                let shown = match self.check_default() {
                    Ok(()) if client.is_some_and(StoreAccess::has_certificate) => Shown::All,
                    Ok(()) => Shown::Anonymous,
                    Err(_) => Shown::AllButMetrics,
                };
                endpoints.answer(request.method(), request.uri(), shown).await
            }
        };
        access::allow_origin(&mut answer, origin);
        answer
    }
}

/// Returns the error for an unknown path. Go's gRPC server returns the same error.
fn unknown(path: &str) -> Status {
    let Some((service, method)) = path.trim_start_matches('/').rsplit_once('/') else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    let known = METHODS.iter().any(|known| known.path[1..].starts_with(&format!("{service}/")));
    Status::unimplemented(if known {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    })
}

impl hyper::service::Service<Request<Incoming>> for Dispatch {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn call(&self, request: Request<Incoming>) -> Answer {
        let is_go_client = !self.from_member && retries::is_go_client(request.headers());
        let go_method = is_go_client.then(|| methods::find(request.uri().path())).flatten();
        Answer { go_method, ..self.answer(request) }
    }
}

impl Dispatch {
    fn answer(&self, mut request: Request<Incoming>) -> Answer {
        let is_grpc = request.version() == Version::HTTP_2
            && request
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if self.from_member && transactions::is_of_members(request.uri().path()) {
            self.add_identity(&mut request);
            let Shared { others, transactions, .. } = &*self.shared;
            let (others, transactions) = (Arc::clone(others), Arc::clone(transactions));
            return Answer::other(async move {
                Ok(transactions::answer(others, transactions, request).await)
            });
        }
        if self.from_member && request.uri().path() == resuming::LOGIN {
            let others = Arc::clone(&self.shared.others);
            return Answer::other(async move { Ok(others.answer_login(request).await) });
        }
        if self.from_member && request.uri().path() == at_work::ASK {
            let others = Arc::clone(&self.shared.others);
            return Answer::other(async move { Ok(at_work::answer(others, request).await) });
        }
        if self.from_member && console::is_peer_request(request.uri().path()) {
            let console = Arc::clone(&self.shared.console);
            return Answer::other(async move { Ok(console::answer(console, request).await) });
        }
        match (is_grpc, self.offer) {
            (true, Offer::Everything | Offer::Grpc)
                if let Some(needed) =
                    self.shared.others.must_wait(&request, self.client.as_deref()) =>
            {
                let dispatch = self.clone();
                let method = methods::find(request.uri().path()).map(|it| &METHODS[it]);
                let sender = match self.from_member {
                    true => Sender::Member,
                    false => Sender::of(method, request.headers()),
                };
                Answer::other(async move {
                    match dispatch.shared.others.await_catalog(needed, sender).await {
                        Ok(()) => dispatch.answer(request).await,
                        Err(status) => Ok(status.into_http()),
                    }
                })
            }
            (true, Offer::Everything | Offer::Grpc) => {
                // The client certificate identifies the user only in gRPC requests. Other HTTP
                // requests can come from a proxy that uses one certificate for many users.
                self.add_identity(&mut request);
                let by_host = self.shared.others.named_by_host(&request);
                let payer = self.store_of(&request);
                self.grpc(request.map(CallBody::Client), payer, by_host)
            }
            (true, Offer::Http | Offer::Metrics) => {
                Answer::ready(Status::unimplemented("this address serves HTTP only"))
            }
            (false, Offer::Grpc) => Answer::other(std::future::ready(Ok(Endpoints::grpc_only()))),
            (false, _) => self.http(request),
        }
    }
}
