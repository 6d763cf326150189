//! Connects clients to the stores of a trial, with certificates, host names and passwords.

use std::{error::Error, iter::successors, sync::Arc, time::Duration};

use anyhow::Result;
use conclave_api::{
    codec::ExactCodec,
    errors::EtcdError,
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use conclave_client::plain_channel;
use conclave_platform::net::TcpStream;
use conclave_tls::{Client as Dialer, ClientStream};
use hyper_util::rt::TokioIo;
use tonic::{
    Code, ConnectError, Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use crate::secured::Certificates;

/// The store that every cluster has.
pub const DEFAULT: &str = "default";
/// The named store of a trial.
pub const STORE: &str = "tenant";
/// The domain of the stores' host names.
pub const DOMAIN: &str = "stores.localhost";
/// The administrator of each store, and the name of this user's certificate.
pub const ROOT: &str = "root";
/// A user of each store who can read and write all keys, and the name of this user's certificate.
pub const USER: &str = "app";
/// The password of all users.
pub const PASSWORD: &str = "secret";
/// A certificate without a common name. A client with this certificate must log in.
pub const NAMELESS: &str = "nameless";
/// The certificate of the nodes.
pub const SERVER: &str = "server";

pub(crate) const LOOPBACK: &str = "127.0.0.1";
/// After this error, etcd's client for Go repeats even a write or a login.
const NO_CONNECTION: &str = "there is no connection available";
/// The pause of etcd's client for Go before it repeats a request.
pub const RETRY_PAUSE: Duration = Duration::from_millis(25);

pub(crate) async fn dial(
    dialer: &Dialer,
    host: &str,
    port: u16,
) -> Result<ClientStream<TcpStream>> {
    let stream = TcpStream::connect(format!("{LOOPBACK}:{port}")).await?;
    stream.set_nodelay(true)?;
    Ok(dialer.connect(stream, host).await?)
}

/// One store at one node. A client chooses a named store by its host name, as etcd's clients do.
#[derive(Clone, Debug)]
pub struct Target {
    /// The client port of the node.
    pub port: u16,
    /// The name of the store.
    pub store: String,
    /// `None` if the cluster has no TLS and no users.
    pub certificates: Option<Certificates>,
}

impl Target {
    /// Connects as [`ROOT`]. `limit` is the maximum duration of each request.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn channel(&self, limit: Duration) -> Result<Channel> {
        let mark =
            self.certificates.as_ref().map(|all| all.path(&format!("{}.adopted", self.store)));
        let has_own = mark.is_some_and(|mark| mark.exists());
        self.channel_with(if has_own { &self.store } else { ROOT }, limit)
    }

    /// Connects with this certificate. The connection opens at the first request, and reconnects
    /// automatically.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn channel_with(&self, certificate: &str, limit: Duration) -> Result<Channel> {
        let Self { port, ref store, .. } = *self;
        let host = if store == DEFAULT { LOOPBACK.to_owned() } else { format!("{store}.{DOMAIN}") };
        let endpoint = Endpoint::from_shared(format!("http://{LOOPBACK}:{port}"))?;
        let endpoint = endpoint.connect_timeout(limit).timeout(limit);
        let Some(certificates) = &self.certificates else {
            return Ok(plain_channel(endpoint.origin(format!("http://{host}:{port}").parse()?)));
        };
        let endpoint = endpoint.origin(format!("https://{host}:{port}").parse()?);
        let dialer = Arc::new(certificates.dialer(certificate, &["h2"])?);
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
            let (dialer, host) = (Arc::clone(&dialer), host.clone());
            async move { dial(&dialer, &host, port).await.map(TokioIo::new) }
        })))
    }
}

/// The token of [`USER`] in one store. At first, there is no token.
#[derive(Clone, Debug, Default)]
pub struct Login(Option<AsciiMetadataValue>);

impl Login {
    /// Logs in, with the retries of etcd's client for Go. The caller limits the time.
    ///
    /// # Errors
    /// Returns the error of the node or the network.
    pub async fn at(channel: &Channel) -> Result<Self, Status> {
        loop {
            let request = AuthenticateRequest { name: USER.into(), password: PASSWORD.into() };
            match AuthClient::new(channel.clone()).authenticate(Self::default().sign(request)).await
            {
                Ok(answer) => return Ok(Self(answer.into_inner().token.parse().ok())),
                Err(status) if is_repeated(&status) => {}
                Err(status) => return Err(status),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Adds the token to a request, and the metadata that marks etcd's client for Go.
    pub fn sign<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let version = AsciiMetadataValue::from_static("3.7");
        request.metadata_mut().insert("client-api-version", version);
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Whether etcd's client for Go logs in after this error, and then repeats even a write.
#[must_use]
pub fn asks_for_login(status: &Status) -> bool {
    use EtcdError::{AuthOldRevision, InvalidAuthToken, UserEmpty};
    let error = EtcdError::from_text(status.message());
    matches!(error, Some(UserEmpty | InvalidAuthToken | AuthOldRevision))
}

/// Whether the server has sent this error. Other errors come from the connection.
#[must_use]
pub fn is_answer(status: &Status) -> bool {
    status.source().is_none()
}

/// Whether etcd's client for Go repeats any request after this error.
#[must_use]
pub fn is_repeated(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == NO_CONNECTION
}

/// Whether a call has found no open connection, or has crossed the GOAWAY of a stopping server.
#[must_use]
pub fn is_unsent(status: &Status) -> bool {
    successors(status.source(), |cause| (*cause).source()).any(|cause| {
        cause.is::<ConnectError>()
            || cause.downcast_ref().is_some_and(hyper::Error::is_canceled)
            // A member refuses the authority of a store until it has read its catalog.
            || cause.to_string().ends_with("UnknownCA")
            || cause.downcast_ref().is_some_and(h2::Error::is_go_away)
    })
}

/// Whether the node serves the connection. etcd's client for Go sends no request before that.
pub async fn is_connected(channel: &Channel) -> bool {
    // A node refuses an unknown method at once, even while it starts.
    let (mut client, path) = (Grpc::new(channel.clone()), PathAndQuery::from_static("/trial/Ping"));
    if client.ready().await.is_err() {
        return false;
    }
    let answer = client.unary::<(), (), _>(Request::new(()), path, ExactCodec::default()).await;
    answer.err().is_none_or(|status| is_answer(&status))
}
