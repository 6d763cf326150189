//! Tests which store a certificate reaches, in a cluster with TLS on all ports.

mod administrators;
mod certificates;
mod matrix;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::{self as etcd, watch_request::RequestUnion};
use conclave_backend::StoreChange;
use conclave_platform::net::TcpStream;
use conclave_tests::{
    access::SERVER,
    secured::{Certificates, trusting_dialer},
};
use conclave_tls::{Authority, Made, Subject};
use h2::{RecvStream, client::SendRequest};
use prost::Message;
use testbed::free_port;
use tonic::{Code, Status};

use super::*;

/// After [`Fleet::settle`], this member forwards all calls to named stores.
const FORWARDS: usize = 0;
const SERVES: usize = 1;

const STORE: &str = "conclave-store";
const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

type Metadata<'a> = &'a [(&'a str, &'a str)];

/// Three members. Their first client address has no TLS, and their second one has.
struct Fleet {
    cluster: Cluster,
    authority: Authority,
    peers: Authority,
    files: Certificates,
    peer_files: Certificates,
    /// The number of replicas of new stores.
    replica_count: u32,
}

/// An authority with the name that kubeadm gives to all of them.
fn kubeadm() -> Authority {
    Authority::new("etcd-ca").unwrap()
}

fn issue(authority: &Authority, name: &str) -> Made {
    authority.issue(&Subject::new(name, ["127.0.0.1"])).unwrap()
}

fn key_of(authority: &Authority) -> Bytes {
    conclave_tls::Certificate::parse(&authority.der()).unwrap().key_id().to_vec().into()
}

impl Fleet {
    async fn start() -> Self {
        let [authority, peers] = [kubeadm(), kubeadm()];
        let [files, peer_files] = [&authority, &peers].map(|own| Certificates::of(own).unwrap());
        let cluster = Cluster::start_with(3, |config| {
            config.heartbeat_interval = Duration::from_millis(100);
            config.election_timeout = Duration::from_secs(1);
            files.secure(config);
            config.peer_tls = peer_files.port(SERVER);
            let url = || Url::new("127.0.0.1", free_port());
            config.listen_client_urls = vec![url(), url().secured()];
            config.advertise_client_urls = config.listen_client_urls.clone();
            config.listen_metrics_urls = vec![url().secured()];
        });
        Self { cluster: cluster.await, authority, peers, files, peer_files, replica_count: 3 }
    }

    fn stores(&self) -> &NodeStores {
        self.cluster.stores(SERVES)
    }

    async fn create(&self, name: &str, authorities: &[&Authority]) -> Result<(), Status> {
        self.create_as(&self.connect(SERVES, &self.authority, "root").await, name, authorities)
            .await
    }

    async fn create_as(
        &self,
        caller: &Caller,
        name: &str,
        authorities: &[&Authority],
    ) -> Result<(), Status> {
        let mut request = pb::CreateTenantRequest::default();
        request.store = Some(pb::CreateRequest {
            name: name.to_owned(),
            replica_count: self.replica_count,
            ..Default::default()
        });
        for authority in authorities {
            let mut new = pb::Authority::default();
            new.certificate = authority.der().into();
            request.settings.get_or_insert_default().add_authorities.push(new);
        }
        caller.call("/conclave.v1.Tenants/Create", &[], request).await
    }

    async fn create_listing(&self, name: &str, clients: &[&str]) {
        let mut store = NewStore::default();
        (store.name, store.replica_count) = (name.to_owned(), self.replica_count);
        store.client_names = clients.iter().map(|name| (*name).to_owned()).collect();
        self.stores().admin().create(store).await.unwrap();
    }

    /// Lets a store serve the clients of `home`.
    async fn share(&self, store: &str, home: &str) {
        let mut change = StoreChange::default();
        change.settings.clients_of = Some(home.to_owned());
        self.stores().admin().set(store, change).await.unwrap();
    }

    async fn revoke(&self, store: &str, authority: &Authority) {
        let mut change = StoreChange::default();
        change.settings.revoke_keys = vec![key_of(authority)];
        self.stores().admin().set(store, change).await.unwrap();
    }

    async fn remove(&self, store: &str) {
        let group = self.stores().admin().delete(store).await.unwrap().group;
        self.cluster.purge(SERVES, GroupId(group)).await;
    }

    /// Waits until all members have these stores. Then one member stops serving them.
    async fn settle(&self, stores: &[&str]) {
        for (store, at) in stores.iter().flat_map(|store| (0..3).map(move |at| (store, at))) {
            self.cluster.open(at, store).await;
        }
        self.cluster.stop_serving(FORWARDS);
    }

    async fn connect(&self, at: usize, authority: &Authority, name: &str) -> Caller {
        Caller::of(&self.cluster.configs[at].listen_client_urls[1], issue(authority, name)).await
    }

    /// The stores among `stores` that have a key.
    async fn holders<'a>(&self, key: &str, stores: &[&'a str]) -> Vec<&'a str> {
        let mut holders = Vec::new();
        for store in stores {
            let value = get(&self.cluster.open(SERVES, store).await, key).await;
            holders.extend(value.map(|_| *store));
        }
        holders
    }
}

/// One HTTP/2 connection. Unlike a gRPC channel, it never connects again.
struct Caller {
    sender: Option<SendRequest<Bytes>>,
    host: &'static str,
}

fn lost(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

impl Caller {
    async fn of(url: &Url, made: Made) -> Self {
        let stream = TcpStream::connect(format!("127.0.0.1:{}", url.port())).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let stream =
            trusting_dialer(Some(made)).unwrap().connect(stream, "127.0.0.1").await.unwrap();
        let sender = h2::client::handshake(stream).await.ok().map(|(sender, connection)| {
            tokio::spawn(connection);
            sender
        });
        Self { sender, host: "127.0.0.1" }
    }

    /// Sends a `POST` request, or a `GET` request if the body is empty.
    async fn send(
        &self,
        path: &str,
        metadata: Metadata<'_>,
        body: Vec<u8>,
    ) -> Result<http::Response<RecvStream>, Status> {
        let request = http::Request::builder().uri(format!("https://{}{path}", self.host));
        let request = request.method(if body.is_empty() { "GET" } else { "POST" });
        let request = metadata.iter().fold(request, |to, (key, value)| to.header(*key, *value));
        let sender = self.sender.clone().ok_or_else(|| Status::unavailable("no connection"))?;
        let mut sender = sender.ready().await.map_err(lost)?;
        let (answer, mut out) =
            sender.send_request(request.body(()).unwrap(), false).map_err(lost)?;
        // The server can refuse a call before it has the body.
        let _ = out.send_data(body.into(), true);
        within(path, answer).await.map_err(lost)
    }

    async fn open(
        &self,
        path: &str,
        metadata: Metadata<'_>,
        message: &[u8],
    ) -> Result<RecvStream, Status> {
        let body = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message];
        let metadata = [metadata, &[("content-type", "application/grpc")]].concat();
        let answer = self.send(path, &metadata, body.concat()).await?;
        Status::from_header_map(answer.headers()).map_or_else(|| Ok(answer.into_body()), Err)
    }

    /// Makes a call with a short answer.
    async fn call<A: Message + Default>(
        &self,
        path: &str,
        metadata: Metadata<'_>,
        request: impl Message,
    ) -> Result<A, Status> {
        let mut answer = self.open(path, metadata, &request.encode_to_vec()).await?;
        Ok(A::decode(&next(&mut answer).await.unwrap()[5..]).unwrap())
    }

    async fn put(&self, key: &str, metadata: Metadata<'_>) -> Result<(), Status> {
        self.call(PUT, metadata, PutRequest { key: key.to_owned().into(), ..Default::default() })
            .await
    }

    /// Watches the key `k`.
    async fn watch(&self) -> RecvStream {
        let mut events = self.open(WATCH, &[], &watch_request()).await.unwrap();
        next(&mut events).await.unwrap();
        events
    }

    /// Enables authentication in the caller's store.
    async fn add_root(&self, password: &str) {
        let (root, password) = (|| "root".to_owned(), password.to_owned());
        let add = etcd::AuthUserAddRequest { name: root(), password, ..Default::default() };
        let grant = etcd::AuthUserGrantRoleRequest { user: root(), role: root() };
        self.call::<()>("/etcdserverpb.Auth/UserAdd", &[], add).await.unwrap();
        self.call::<()>("/etcdserverpb.Auth/UserGrantRole", &[], grant).await.unwrap();
        self.call::<()>("/etcdserverpb.Auth/AuthEnable", &[], ()).await.unwrap();
    }
}

/// The next bytes of an answer. `None` if the answer or its connection has ended.
async fn next(answer: &mut RecvStream) -> Option<Bytes> {
    within("the answer continues or ends", answer.data()).await?.ok()
}

fn watch_request() -> Vec<u8> {
    let create = etcd::WatchCreateRequest { key: "k".into(), ..Default::default() };
    etcd::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
}

/// A transaction with one empty part.
fn transaction(store: &str) -> pb::TxnRequest {
    pb::TxnRequest { parts: vec![pb::Part { store: store.to_owned(), ..Default::default() }] }
}

#[track_caller]
fn assert_denied(outcome: Result<(), Status>, text: &str) {
    let status = outcome.unwrap_err();
    assert!(status.code() == Code::PermissionDenied && status.message().contains(text), "{status}");
}
