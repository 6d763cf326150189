//! A client that repeats no call, so that a test sees every error of the server.

use conclave_api::etcdserverpb::{
    AuthenticateRequest, WatchCreateRequest, WatchRequest, WatchResponse, auth_client::AuthClient,
    kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use conclave_tests::secured::{Way, require_users};
use futures::{StreamExt as _, stream};
use tonic::{Request, Response, Status, Streaming, transport::Channel};

use super::*;

/// Sends calls to one store at one member. Every call requires a leader.
#[derive(Clone)]
pub(super) struct PlainClient {
    pub(super) channel: Channel,
    metadata: Vec<(&'static str, String)>,
}

impl Cluster {
    pub(super) fn plain_client(&self, at: usize, store: &str) -> PlainClient {
        let client = PlainClient { channel: self.channel(at), metadata: Vec::new() };
        client.with("conclave-store", store).with("hasleader", "true")
    }

    /// The index of a member that has no replica of this store.
    pub(super) async fn without_replica(&self, name: &str) -> usize {
        let entry = self
            .stores(0)
            .admin()
            .list()
            .await
            .unwrap()
            .into_iter()
            .find(|store| store.name == name)
            .unwrap();
        (0..self.nodes.len())
            .find(|at| {
                entry.replicas.iter().all(|replica| replica.place() != self.stores(*at).place)
            })
            .unwrap()
    }
}

impl Way for PlainClient {
    async fn send<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> anyhow::Result<A> {
        Ok(call(self.channel.clone(), self.request(request)).await?.into_inner())
    }
}

impl PlainClient {
    pub(super) fn with(mut self, key: &'static str, value: &str) -> Self {
        self.metadata.push((key, value.to_owned()));
        self
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (key, value) in &self.metadata {
            request.metadata_mut().insert(*key, value.parse().unwrap());
        }
        request
    }

    /// Enables users, and returns a token of `root`.
    pub(super) async fn require_users(&self) -> String {
        require_users(self, "root", &[]).await.unwrap();
        self.log_in().await.unwrap()
    }

    pub(super) async fn log_in(&self) -> Result<String, Status> {
        let login = AuthenticateRequest { name: "root".to_owned(), password: "root".to_owned() };
        let mut auth = AuthClient::new(self.channel.clone());
        Ok(auth.authenticate(self.request(login)).await?.into_inner().token)
    }

    /// Returns the revision of the write.
    pub(super) async fn put(&self, key: &'static str) -> Result<i64, Status> {
        let put = self.request(PutRequest { key: key.into(), ..PutRequest::default() });
        let response = KvClient::new(self.channel.clone()).put(put).await?;
        Ok(response.into_inner().header.unwrap().revision)
    }

    /// Returns the stream of a watch, after the server has created the watch.
    pub(super) async fn watch(
        &self,
        key: &'static str,
        start_revision: i64,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let create = WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = self.request(stream::iter([create]).chain(stream::pending()));
        let mut stream = WatchClient::new(self.channel.clone()).watch(requests).await?.into_inner();
        let created = stream.message().await?.unwrap();
        assert!(created.created && !created.canceled, "{created:?}");
        Ok(stream)
    }
}
