//! The client: a handle to a cluster, with methods that read and write keys.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::{CompactionRequest, ResponseHeader, kv_client::KvClient};
use tonic::{Request, Response, Status, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    call::{Repeat, Shared},
    config::Config,
    consistency::{Consistency, Reads},
    error::{ConfigError, Error},
    kv::{
        Delete, Deleted, Found, Get, KeyValue, Put, Revision, Written, deleted, found, revision_of,
        written,
    },
    login::User,
    tls::Tls,
    txn::{Txn, TxnAnswer},
};

/// A handle to a cluster. A clone is another handle to the same connections.
///
/// The client sends a request to one endpoint. If that endpoint does not answer, the client tries
/// other endpoints until the request's timeout.
///
/// A modifying request with an unknown outcome is safe to repeat only if the servers detect
/// duplicates. Conclave detects duplicates by the request id in the metadata, so the client repeats
/// the request. With other servers, such a request ends with [`Error::OutcomeUnknown`].
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use conclave_client::Client;
///
/// let client = Client::connect(["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"])?;
/// client.put("greeting", "hello").await?;
/// let greeting = client.get("greeting").await?;
/// assert_eq!(greeting.map(|kv| kv.value), Some("hello".into()));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) timeout: Duration,
    pub(crate) reads: Reads,
}

impl Client {
    /// A client for these endpoints, which must belong to one cluster. Connections open on demand.
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The first problem with the endpoints.
    pub fn connect<I: IntoIterator<Item: Into<String>>>(endpoints: I) -> Result<Self, ConfigError> {
        Self::new(Config::of(endpoints))
    }

    /// A client with this configuration. Must be called within a tokio runtime.
    ///
    /// `https://` endpoints need the feature `tls`. For such endpoints, the client trusts the
    /// certificate authorities of the operating system, and presents no certificate of its own.
    ///
    /// # Errors
    /// The first problem with the configuration.
    pub fn new(config: Config) -> Result<Self, ConfigError> {
        Self::over(config, &Tls::default())
    }

    /// A client with this configuration, and with these certificates for `https://` endpoints. Must
    /// be called within a tokio runtime.
    ///
    /// # Errors
    /// The first problem with the configuration or a certificate.
    #[cfg(feature = "tls")]
    pub fn secured(config: Config, tls: &Tls) -> Result<Self, ConfigError> {
        Self::over(config, tls)
    }

    fn over(config: Config, tls: &Tls) -> Result<Self, ConfigError> {
        let timeout = config.request_timeout;
        Ok(Self { shared: Shared::new(config, tls)?, timeout, reads: Reads::default() })
    }

    /// Sends a request to all endpoints at the same time. The client then uses the endpoint that
    /// answers first.
    ///
    /// Without this call, a client begins with a random endpoint. That endpoint may accept
    /// connections but never answer. The first request then takes longer. If this request is not
    /// safe to repeat, it fails.
    pub async fn find_endpoint(&self) {
        self.shared.find_endpoint(self.timeout.min(self.config().attempt_timeout)).await;
    }

    /// Returns a new handle with this timeout. The timeout limits each request, including all its
    /// attempts. The new handle uses the connections of this handle.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a new handle that reads with this consistency. The default is
    /// [`Consistency::Linearizable`]. The new handle uses the connections of this handle.
    ///
    /// The consistency applies to reads and to transactions that only read. Locks, elections and
    /// software transactions always read linearizably.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use conclave_client::Consistency;
    ///
    /// # async fn example(client: conclave_client::Client) -> Result<(), conclave_client::Error> {
    /// let dashboard = client.with_consistency(Consistency::Bounded(Duration::from_secs(5)));
    /// let visitors = dashboard.get("visitors").await?; // at most 5 s old
    /// # drop(visitors);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_consistency(&self, level: Consistency) -> Self {
        Self { reads: self.reads.at(level), ..self.clone() }
    }

    /// Returns a new handle with session consistency. Its reads see at least:
    ///
    /// - Everything that `self` has written or read until now.
    /// - Everything that the new handle writes or reads.
    ///
    /// Any member can answer these reads, so they are usually as fast as stale reads.
    ///
    /// Another program can continue the session. Send the result of [`seen`](Self::seen) to that
    /// program. The program then creates its handle with this revision in [`Consistency::Session`].
    ///
    /// ```no_run
    /// # async fn example(client: conclave_client::Client) -> Result<(), conclave_client::Error> {
    /// let session = client.session();
    /// session.put("basket", "apples").await?;
    /// assert!(session.get("basket").await?.is_some()); // any member can answer
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn session(&self) -> Self {
        self.with_consistency(Consistency::Session(self.seen()))
    }

    /// The newest revision that this handle or its clones have seen in an answer. 0 before the
    /// first answer.
    #[must_use]
    pub fn seen(&self) -> Revision {
        self.reads.seen()
    }

    /// Returns a new handle that sends its requests as this user. It uses the connections of this
    /// handle.
    ///
    /// The client authenticates before the first request, and again when the servers no longer
    /// accept its token. If authentication is off, the client sends no token. A wrong name or
    /// password ends each request with
    /// [`EtcdError::AuthFailed`](conclave_api::errors::EtcdError::AuthFailed).
    #[must_use]
    pub fn as_user(&self, name: impl Into<String>, password: impl Into<String>) -> Self {
        let user = User { name: name.into(), password: password.into() };
        Self { shared: self.shared.of_user(user), ..self.clone() }
    }

    /// Returns a new handle with the store, the user and the current token of `other`. It uses the
    /// connections of this handle, and logs in only if `other` has no token or a server refuses it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_login_of(&self, other: &Self) -> Self {
        let shared = self.shared.with_login(other.shared.login.duplicate());
        Self { shared, timeout: self.timeout, reads: self.reads.elsewhere() }
    }

    /// Returns a new handle that sends all its requests to this store of the cluster. The new
    /// handle uses the connections of this handle. Each store has its own keys, revisions, leases
    /// and users. If a handle names no store, the host name of the endpoint can select one. If
    /// neither selects a store, the servers use the store `default`.
    ///
    /// If the store `name` does not exist, each request ends with [`Error::Answered`] and the code
    /// `NotFound`. Servers without stores, such as etcd, ignore the name and use their single key
    /// space.
    ///
    /// ```no_run
    /// # async fn example(client: conclave_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let tenant = client.in_store("tenant-7")?;
    /// tenant.put("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ConfigError::Store`] if the name is not valid for a store.
    pub fn in_store(&self, name: &str) -> Result<Self, ConfigError> {
        let store = AsciiMetadataValue::try_from(name).ok().filter(|_| !name.is_empty());
        let store = store.ok_or_else(|| ConfigError::Store(name.to_owned()))?;
        let (shared, reads) = (self.shared.in_store(store), self.reads.elsewhere());
        Ok(Self { shared, timeout: self.timeout, reads })
    }

    /// The name of the store that this handle uses.
    pub(crate) fn store_name(&self) -> &str {
        self.shared.login.store().unwrap_or("default")
    }

    /// Whether both handles belong to the same client, and use the same store as the same user.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.shared.is_related(&other.shared) && self.shared.login.is_like(&other.shared.login)
    }

    /// The configuration with which the client was created.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Reads a key. The result includes all writes that were acknowledged before this call, unless
    /// the handle has a weaker [consistency](Self::with_consistency).
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        Ok(self.read(Get::new(key.into())).await?.kvs.into_iter().next())
    }

    /// Reads one key or several keys, with the options of [`Get`].
    ///
    /// # Errors
    /// See [`Error`]; [`EtcdError::Compacted`](conclave_api::errors::EtcdError::Compacted) if the
    /// requested revision is compacted.
    pub async fn read(&self, get: Get) -> Result<Found, Error> {
        let request = get.into_request();
        let call =
            |way, request| async move { self.kv(way).range(self.reads.mark_read(request)).await };
        let mut answer = self.shared.unary(self.timeout, Repeat::Read, &request, call).await?;
        let revision = self.revision_of(answer.header.take())?;
        Ok(found(answer, revision))
    }

    /// Puts a value under a key. Returns the revision of this write.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Revision, Error> {
        Ok(self.write(Put::new(key, value)).await?.revision)
    }

    /// Writes a key, with the options of [`Put`].
    ///
    /// # Errors
    /// See [`Error`]; [`EtcdError::LeaseNotFound`](conclave_api::errors::EtcdError::LeaseNotFound)
    /// if the requested lease does not exist.
    pub async fn write(&self, put: Put) -> Result<Written, Error> {
        let request = put.into_request();
        let call = |way, request| async move { self.kv(way).put(request).await };
        let mut answer = self.shared.unary(self.timeout, Repeat::Named, &request, call).await?;
        let revision = self.revision_of(answer.header.take())?;
        Ok(written(answer, revision))
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        Ok(self.remove(Delete::new(key.into())).await?.count > 0)
    }

    /// Deletes one key or several keys, with the options of [`Delete`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn remove(&self, delete: Delete) -> Result<Deleted, Error> {
        let request = delete.into_request();
        let call = |way, request| async move { self.kv(way).delete_range(request).await };
        let mut answer = self.shared.unary(self.timeout, Repeat::Named, &request, call).await?;
        let revision = self.revision_of(answer.header.take())?;
        Ok(deleted(answer, revision))
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// See [`Error`]. If the conditions do not hold, the result is a normal answer, not an error.
    pub async fn txn(&self, txn: Txn) -> Result<TxnAnswer, Error> {
        let repeat = if txn.is_read_only() { Repeat::Read } else { Repeat::Named };
        self.txn_as(repeat, txn).await
    }

    /// Runs a transaction. `repeat` states whether the client can repeat the transaction.
    pub(crate) async fn txn_as(&self, repeat: Repeat, txn: Txn) -> Result<TxnAnswer, Error> {
        let request = txn.into_request();
        // If the transaction writes, the server ignores the consistency level.
        let call = |way, request| async move { self.kv(way).txn(self.reads.mark(request)).await };
        let mut answer = self.shared.unary(self.timeout, repeat, &request, call).await?;
        let revision = self.revision_of(answer.header.take())?;
        TxnAnswer::new(answer.succeeded, answer.responses, revision)
    }

    /// Returns the revision in `header`, and records it as seen. Later session reads of this handle
    /// see at least this revision.
    pub(crate) fn revision_of(&self, header: Option<ResponseHeader>) -> Result<Revision, Error> {
        let revision = revision_of(header)?;
        self.reads.note(revision);
        Ok(revision)
    }

    /// Deletes the history before a revision. From then on, the servers refuse reads and watches of
    /// that history.
    ///
    /// # Errors
    /// See [`Error`]; [`EtcdError::Compacted`](conclave_api::errors::EtcdError::Compacted) if this
    /// history is already deleted.
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let request = CompactionRequest { revision: revision.0, physical: false };
        let call = |way, request| async move { self.kv(way).compact(request).await };
        self.shared.unary(self.timeout, Repeat::Named, &request, call).await.map(drop)
    }

    /// Sends a read request to a service for which this crate has no method, such as `Cluster` or
    /// `Maintenance`. `call` gets a connection and the request, and sends the request. The client
    /// repeats `call` until an endpoint answers.
    ///
    /// If the answer is a stream, the timeout limits only the time until the stream begins.
    ///
    /// ```no_run
    /// # async fn example(client: conclave_client::Client) -> Result<(), conclave_client::Error> {
    /// use conclave_api::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
    ///
    /// let list = client.ask(MemberListRequest::default(), |channel, request| async move {
    ///     ClusterClient::new(channel).member_list(request).await
    /// });
    /// println!("{} members", list.await?.members.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn ask<Q, A, F>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.shared.unary(self.timeout, Repeat::Read, &request, call).await
    }

    /// Sends a modifying request to a service for which this crate has no method, such as
    /// `Cluster`. Works like [`ask`](Self::ask), but never repeats a request that a server may have
    /// applied.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn ask_once<Q, A, F>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.shared.once(self.timeout, &request, call).await
    }

    pub(crate) fn kv(&self, way: Channel) -> KvClient<Channel> {
        KvClient::new(way).max_decoding_message_size(self.shared.config.answer_bytes_max)
    }
}
