//! Two kinds of clients that hide fewer errors than `conclave-client`.
//!
//! - etcd's *Go client* sends its calls to all endpoints in turn. It repeats a write only if the
//!   write has reached no server, and opens its streams again.
//! - A *plain client* has one endpoint, and never repeats a call or opens a stream again.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use anyhow::Result;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        self as pb, auth_client::AuthClient, kv_client::KvClient,
        maintenance_client::MaintenanceClient,
    },
};
use conclave_tests::access::{
    DEFAULT, Login, PASSWORD, RETRY_PAUSE, Target, is_answer, is_repeated, is_unsent,
};
use tokio::time::sleep;
use tonic::{Code, Request, Response, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::whole::cluster::Cluster;

/// The only key that this client uses.
pub(crate) const KEY: &str = "go";
const ATTEMPTS_MAX: usize = 100;
const CALL_MAX: Duration = Duration::from_secs(30);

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
    pub(crate) is_plain: bool,
    pub(crate) token: Option<AsciiMetadataValue>,
    certificate: String,
    endpoints: Vec<(Target, Channel)>,
    turn: AtomicUsize,
}

impl Clone for GoClient {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            is_plain: self.is_plain,
            token: self.token.clone(),
            certificate: self.certificate.clone(),
            endpoints: self.endpoints.clone(),
            turn: AtomicUsize::new(0),
        }
    }
}

/// Whether the Go client repeats a read, or opens a stream again, after this error.
pub(crate) fn is_temporary(status: &Status) -> bool {
    !is_answer(status)
        || status.code() == Code::Unavailable && status.message() != EtcdError::NoLeader.text()
}

impl GoClient {
    pub(crate) fn new(cluster: &Cluster, store: &str, certificate: &str) -> Result<Self> {
        let endpoints = cluster.ports.iter().map(|ports| {
            let certificates = Some(cluster.certificates.clone());
            let target = Target { port: ports.client, store: DEFAULT.to_owned(), certificates };
            let channel = target.channel_with(certificate, CALL_MAX)?;
            Ok((target, channel))
        });
        Ok(Self {
            store: store.to_owned(),
            is_plain: false,
            token: None,
            certificate: certificate.to_owned(),
            endpoints: endpoints.collect::<Result<_>>()?,
            turn: AtomicUsize::new(0),
        })
    }

    pub(crate) fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    /// A client that knows only one of the endpoints.
    pub(crate) fn only_at(&self, node: usize) -> Self {
        Self { endpoints: vec![self.endpoints[node].clone()], ..self.clone() }
    }

    /// A plain client of one of the endpoints, with a connection of its own.
    pub(crate) fn plain_at(&self, node: usize) -> Self {
        let target = self.endpoints[node].0.clone();
        let channel = target.channel_with(&self.certificate, CALL_MAX).expect("a certificate");
        Self { is_plain: true, endpoints: vec![(target, channel)], ..self.clone() }
    }

    /// The endpoint whose turn it is.
    pub(crate) fn channel(&self) -> Channel {
        self.endpoints[self.turn.fetch_add(1, Relaxed) % self.endpoints.len()].1.clone()
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request =
            if self.is_plain { Request::new(message) } else { Login::default().sign(message) };
        request.metadata_mut().insert("conclave-store", self.store.parse().expect("a valid name"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Uses a token from now on, and no longer the certificate.
    pub(crate) async fn log_in(&mut self, user: &str) -> Result<()> {
        let login = pb::AuthenticateRequest { name: user.into(), password: PASSWORD.into() };
        let send = async |to| AuthClient::new(to).authenticate(self.request(login.clone())).await;
        self.token = Some(self.call(send).await?.token.parse()?);
        Ok(())
    }

    /// Makes a call with the retries of a write.
    pub(crate) async fn call<T>(
        &self,
        send: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        for _ in 1..ATTEMPTS_MAX {
            match send(self.channel()).await {
                Err(status) if !self.is_plain && (is_repeated(&status) || is_unsent(&status)) => {
                    sleep(RETRY_PAUSE).await
                }
                answer => return answer.map(Response::into_inner),
            }
        }
        send(self.channel()).await.map(Response::into_inner)
    }

    /// The index of the endpoint that leads `default`.
    pub(crate) async fn leader(&self) -> Result<usize> {
        for (node, (_, channel)) in self.endpoints.iter().enumerate() {
            let request = self.request(pb::StatusRequest {});
            let status =
                MaintenanceClient::new(channel.clone()).status(request).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(node);
            }
        }
        anyhow::bail!("check service: no member leads")
    }

    /// Writes a value that no other write has. Returns the revision of the write.
    pub(crate) async fn put(&self) -> Result<i64, Status> {
        static WRITES: AtomicUsize = AtomicUsize::new(0);
        let value = WRITES.fetch_add(1, Relaxed).to_string();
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
