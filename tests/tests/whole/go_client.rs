//! A client with the rules of etcd's Go client. It sends its calls to all endpoints in turn, and
//! repeats a write only if it has reached no server. `conclave-client` would hide more errors.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::Result;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient},
};
use conclave_tests::access::{
    DEFAULT, Login, RETRY_PAUSE, Target, is_answer, is_repeated, is_unsent,
};
use tokio::time::sleep;
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::cluster::{Cluster, SECOND};

/// The only key that this client uses.
pub(crate) const KEY: &str = "go";
const ATTEMPTS_MAX: usize = 100;

/// A way to learn the revision of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Serializable,
    Status,
    /// A value of the metadata `conclave-consistency`.
    Level(&'static str),
}

pub(crate) const STALE: Read = Read::Level("stale");

pub(crate) struct GoClient {
    pub(crate) store: String,
    channels: Vec<Channel>,
    turn: AtomicUsize,
}

/// Whether the Go client repeats a read, or opens a stream again, after this error.
pub(crate) fn is_temporary(status: &Status) -> bool {
    !is_answer(status)
        || status.code() == Code::Unavailable && status.message() != EtcdError::NoLeader.text()
}

impl GoClient {
    pub(crate) fn new(cluster: &Cluster, store: &str, certificate: &str) -> Result<Self> {
        let channels = cluster.ports.iter().map(|ports| {
            let certificates = Some(cluster.certificates.clone());
            let target = Target { port: ports.client, store: DEFAULT.to_owned(), certificates };
            target.channel_with(certificate, 30 * SECOND)
        });
        let channels = channels.collect::<Result<_>>()?;
        Ok(Self { store: store.to_owned(), channels, turn: AtomicUsize::new(0) })
    }

    pub(crate) fn endpoints(&self) -> usize {
        self.channels.len()
    }

    /// A client that knows only one of the endpoints.
    pub(crate) fn only_at(&self, node: usize) -> Self {
        let channels = vec![self.channels[node].clone()];
        Self { store: self.store.clone(), channels, turn: AtomicUsize::new(0) }
    }

    /// The endpoint whose turn it is.
    pub(crate) fn channel(&self) -> Channel {
        self.channels[self.turn.fetch_add(1, Relaxed) % self.channels.len()].clone()
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Login::default().sign(message);
        request.metadata_mut().insert("conclave-store", self.store.parse().expect("a valid name"));
        request
    }

    /// Makes a call with the retries of a write.
    pub(crate) async fn call<T>(
        &self,
        send: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        for _ in 1..ATTEMPTS_MAX {
            match send(self.channel()).await {
                Err(status) if is_repeated(&status) || is_unsent(&status) => {
                    sleep(RETRY_PAUSE).await
                }
                answer => return answer.map(Response::into_inner),
            }
        }
        send(self.channel()).await.map(Response::into_inner)
    }

    /// The index of the endpoint that leads `default`.
    pub(crate) async fn leader(&self) -> Result<usize> {
        for (node, channel) in self.channels.iter().enumerate() {
            let request = self.request(pb::StatusRequest {});
            let status =
                MaintenanceClient::new(channel.clone()).status(request).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(node);
            }
        }
        anyhow::bail!("check service: no member leads")
    }

    /// Writes a value that no other write of this client has. Returns the revision of the write.
    pub(crate) async fn put(&self) -> Result<i64, Status> {
        let value = format!("{:?}/{}", testbed::elapsed(), self.turn.load(Relaxed));
        let put = pb::PutRequest { key: KEY.into(), value: value.into(), ..Default::default() };
        let put = || self.request(put.clone());
        let answer = self.call(async |to| KvClient::new(to).put(put()).await).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    /// Returns the revision of a linearizable read.
    pub(crate) async fn get(&self) -> Result<i64, Status> {
        let range = || self.request(pb::RangeRequest { key: KEY.into(), ..Default::default() });
        let answer = self.call(async |to| KvClient::new(to).range(range()).await).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    /// Reads without a retry.
    pub(crate) async fn read_once(&self, read: Read) -> Result<pb::ResponseHeader, Status> {
        let header = if read == Read::Status {
            let request = self.request(pb::StatusRequest {});
            MaintenanceClient::new(self.channel()).status(request).await?.into_inner().header
        } else {
            let range =
                pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
            let mut request = self.request(range);
            if let Read::Level(level) = read {
                request
                    .metadata_mut()
                    .insert("conclave-consistency", level.parse().expect("a valid level"));
            }
            KvClient::new(self.channel()).range(request).await?.into_inner().header
        };
        Ok(header.unwrap_or_default())
    }
}
