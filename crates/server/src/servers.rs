//! The gRPC servers of one store.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use conclave_api::conclave::v1::archive_server::ArchiveServer;
use conclave_api::conclave::v1::console_server::ConsoleServer;
use conclave_api::conclave::v1::following_server::FollowingServer;
use conclave_api::conclave::v1::nodes_server::NodesServer;
use conclave_api::conclave::v1::room_server::RoomServer;
use conclave_api::conclave::v1::stores_server::StoresServer;
use conclave_api::conclave::v1::tenants_server::TenantsServer;
use conclave_api::conclave::v1::transactions_server::TransactionsServer;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::auth_server::AuthServer;
use conclave_api::etcdserverpb::cluster_server::ClusterServer;
use conclave_api::etcdserverpb::kv_server::KvServer;
use conclave_api::etcdserverpb::lease_server::LeaseServer;
use conclave_api::etcdserverpb::maintenance_server::MaintenanceServer;
use conclave_api::grpc::health::v1::health_server::HealthServer;
use conclave_api::v3electionpb::election_server::ElectionServer;
use conclave_api::v3lockpb::lock_server::LockServer;
use conclave_config::Config;
use conclave_console::{Console, ConsoleService};
use conclave_runtime::body_limits::{CallMemory, LimitedBody, PREFIX_BYTES};
use conclave_services::{
    AuthService, ClusterService, ElectionService, FollowingService, HealthService, KvService,
    LeaseService, LockService, MaintenanceService, NodesService, ServiceContext, StoresService,
    TransactionsService, WatchService,
    methods::{METHODS, Server},
};
use http::Request;
use http_body_util::Full;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::arrival::Arrival;
use super::call::Requests;
use super::decision::{Sender, Step};
use super::entrance::boxed;
use super::leaderless::{self, LeaderMonitor, ResponseFuture};
use super::messages::read_message;
use super::stores::refused;

/// The body of a gRPC request. The body comes from a client or from the JSON gateway. Both kinds of
/// bodies have the same type, so that the compiler generates each server only once.
pub(super) enum CallBody {
    Client(Incoming),
    Gateway(Body),
    LimitedClient(LimitedBody<Incoming>, Option<Box<Requests>>),
    LimitedGateway(LimitedBody<Body>, Option<Box<Requests>>),
}

impl CallBody {
    /// Counts the body in the memory of its call. Without `stream`, the body is one message.
    pub(super) fn limited(self, stream: Option<Box<Requests>>, memory: &CallMemory) -> Self {
        let single = stream.is_none();
        match self {
            Self::Client(body) => {
                Self::LimitedClient(LimitedBody::new(body, single).counted_in(memory), stream)
            }
            Self::Gateway(body) => {
                Self::LimitedGateway(LimitedBody::new(body, single).counted_in(memory), stream)
            }
            limited => limited,
        }
    }
}

impl hyper::body::Body for CallBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let count = |polled: Poll<Option<Result<Frame<Bytes>, Self::Error>>>,
                     stream: &mut Option<Box<Requests>>| {
            if let (Poll::Ready(Some(Ok(frame))), Some(stream)) = (&polled, stream) {
                stream.count(frame);
            }
            polled
        };
        match self.get_mut() {
            Self::Client(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::LimitedClient(body, stream) => count(Pin::new(body).poll_frame(cx), stream),
            Self::LimitedGateway(body, stream) => count(Pin::new(body).poll_frame(cx), stream),
            Self::Gateway(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Client(body) => body.is_end_stream(),
            Self::LimitedClient(body, _) => body.is_end_stream(),
            Self::LimitedGateway(body, _) => body.is_end_stream(),
            Self::Gateway(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Client(body) => body.size_hint(),
            Self::LimitedClient(body, _) => body.size_hint(),
            Self::LimitedGateway(body, _) => body.size_hint(),
            Self::Gateway(body) => body.size_hint(),
        }
    }
}

/// The servers that belong to the node. All stores share them.
#[derive(Clone)]
pub(super) struct NodeServers {
    pub(super) health: HealthServer<HealthService>,
    pub(super) stores: StoresServer<StoresService>,
    pub(super) tenants: TenantsServer<StoresService>,
    pub(super) archive: ArchiveServer<StoresService>,
    pub(super) nodes: NodesServer<NodesService>,
    pub(super) room: RoomServer<NodesService>,
    pub(super) transactions: TransactionsServer<TransactionsService>,
    pub(super) console: Arc<Console>,
    pub(super) all_stores: Arc<dyn conclave_backend::Stores>,
}

/// The servers of one store.
pub(super) struct Servers {
    pub(super) context: Arc<ServiceContext>,
    node: NodeServers,
    kv: KvServer<KvService>,
    cluster: ClusterServer<ClusterService>,
    maintenance: MaintenanceServer<MaintenanceService>,
    lease: LeaseServer<LeaseService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    watch: WatchService,
    auth: AuthServer<AuthService>,
    console: ConsoleServer<ConsoleService>,
    leaderless: Arc<LeaderMonitor>,
    message_bytes_max: usize,
}

impl Servers {
    pub(super) fn new(config: &Config, context: Arc<ServiceContext>, node: NodeServers) -> Self {
        // gRPC refuses messages above this limit with its own error. The limit is higher than the
        // configured maximum request size. So a request that is only a little too large reaches the
        // service, and gets etcd's error.
        let message_bytes_max = config.message_bytes_max();
        let cluster = ClusterService::new(config, context.clone(), Arc::clone(&node.all_stores));
        let console = ConsoleService::new(context.clone(), Arc::clone(&node.console));
        Self {
            console: ConsoleServer::new(console),
            node,
            kv: KvServer::new(KvService(context.clone()))
                .max_decoding_message_size(message_bytes_max),
            cluster: ClusterServer::new(cluster),
            maintenance: MaintenanceServer::new(MaintenanceService(context.clone())),
            lease: LeaseServer::new(LeaseService(context.clone())),
            lock: LockServer::new(LockService(context.clone()))
                .max_decoding_message_size(message_bytes_max),
            election: ElectionServer::new(ElectionService(context.clone()))
                .max_decoding_message_size(message_bytes_max),
            watch: WatchService::new(context.clone(), message_bytes_max),
            auth: AuthServer::new(AuthService(context.clone())),
            leaderless: LeaderMonitor::new(context.backend.clone(), config.election_timeout),
            message_bytes_max,
            context,
        }
    }

    /// Answers a call. `method` is the method's index in [`METHODS`]. `undecided` is the sender of
    /// a call that may still have to wait until the replica is ready.
    pub(super) fn answer(
        self: &Arc<Self>,
        method: usize,
        request: Request<CallBody>,
        undecided: Option<Sender>,
    ) -> ResponseFuture {
        let is_early = |sender: &Sender| {
            self.arrival(method, &request).step(*sender, Duration::ZERO) != Step::Serve
        };
        let Some(sender) = undecided.filter(is_early) else {
            return self.answer_now(method, request);
        };
        let servers = Arc::clone(self);
        boxed(async move {
            servers.arrival(method, &request).wait(sender).await?;
            let Ok(answer) = servers.answer_now(method, request).await;
            Ok(answer)
        })
    }

    fn arrival<'a>(&'a self, method: usize, request: &'a Request<CallBody>) -> Arrival<'a> {
        Arrival { context: &self.context, method: &METHODS[method], headers: request.headers() }
    }

    /// Reads a transaction before tonic decodes it, because its operations decide where it runs.
    fn answer_txn(
        &self,
        mut server: impl Service<Request<CallBody>, Future = ResponseFuture> + Send + 'static,
        request: Request<CallBody>,
    ) -> ResponseFuture {
        let (context, bytes_max) = (Arc::clone(&self.context), self.message_bytes_max);
        boxed(async move {
            let (mut head, body) = request.into_parts();
            let (message, payer) = (read_message(body, bytes_max).await?, head.extensions.remove());
            let body = CallBody::Gateway(Body::new(Full::new(message.clone())));
            let call = server.call(Request::from_parts(head, body));
            let Ok(answer) = context
                .run_txn(message.get(PREFIX_BYTES..).unwrap_or_default(), payer, call)
                .await?;
            Ok(answer)
        })
    }

    fn answer_now(&self, method: usize, request: Request<CallBody>) -> ResponseFuture {
        let requires_leader = leaderless::requires_leader(request.headers());
        let admission = self.context.admission(METHODS[method].need, &request);
        let is_txn = || METHODS[method].path.ends_with("/Txn");
        // These clones are cheap, because a server contains only an `Arc` and a few settings.
        let future: ResponseFuture = match METHODS[method].server {
            Server::Kv if is_txn() => self.answer_txn(self.kv.clone(), request),
            Server::Kv => self.kv.clone().call(request),
            Server::Cluster => self.cluster.clone().call(request),
            Server::Maintenance if METHODS[method].path.starts_with("/conclave.v1.Following/") => {
                FollowingServer::new(FollowingService(self.context.clone())).call(request)
            }
            Server::Maintenance => self.maintenance.clone().call(request),
            Server::Lease => self.lease.clone().call(request),
            Server::Lock => self.lock.clone().call(request),
            Server::Election => self.election.clone().call(request),
            // The health service does not check for a leader itself. The other services do.
            Server::Health if requires_leader && self.context.backend.is_leaderless() => {
                refused(EtcdError::NoLeader.into())
            }
            Server::Health => self.node.health.clone().call(request),
            Server::Watch => self.watch.call(request),
            Server::Auth => self.auth.clone().call(request),
            Server::Stores if METHODS[method].path.starts_with("/conclave.v1.Tenants/") => {
                self.node.tenants.clone().call(request)
            }
            Server::Stores if METHODS[method].path.starts_with("/conclave.v1.Archive/") => {
                self.node.archive.clone().call(request)
            }
            Server::Stores => self.node.stores.clone().call(request),
            Server::Nodes if METHODS[method].path.starts_with("/conclave.v1.Room/") => {
                self.node.room.clone().call(request)
            }
            Server::Nodes => self.node.nodes.clone().call(request),
            Server::Transactions if is_txn() => {
                self.answer_txn(self.node.transactions.clone(), request)
            }
            Server::Transactions => self.node.transactions.clone().call(request),
            Server::Console => self.console.clone().call(request),
            Server::Unimplemented => refused(unserved(METHODS[method].path)),
        };
        // Wait for the `admission` check before `future` is polled. The call starts only with the
        // first poll, so a refused call never starts.
        let future: ResponseFuture = match admission {
            Some(admission) => Box::pin(async move {
                match admission.await {
                    Ok(()) => future.await,
                    Err(status) => Ok(status.into_http()),
                }
            }),
            None => future,
        };
        // A list needs a leader only at its start. A replica that has left knows no leader.
        if requires_leader && METHODS[method].is_stream() && !METHODS[method].is_list() {
            self.leaderless.supervise(future)
        } else {
            future
        }
    }
}

/// The error for an etcd method that a Conclave node does not support yet.
fn unserved(path: &str) -> Status {
    let what = path.trim_start_matches('/').replace('/', ".");
    Status::unimplemented(format!("{what} is known to etcd but not served by conclave yet"))
}
