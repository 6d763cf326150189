//! Asks a member what a gRPC call cannot show.

use std::time::Duration;

use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_tls::{
    Certificate, Client, ClientSettings, ClientStream, Failure, KeyPair, Protocol, Trust,
};
use futures::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::{Connection, REQUEST_TIMEOUT};

/// A member that stays silent for this time after the handshake has accepted the certificate.
const REFUSAL_LIMIT: Duration = Duration::from_secs(1);

fn presented(stream: &ClientStream<TcpStream>) -> Option<Certificate> {
    Certificate::parse(stream.get_ref().1.peer_certificates()?.first()?).ok()
}

impl Connection {
    /// `None` without TLS, without a certificate, and if the member does not answer.
    async fn open(&self, url: &str) -> Option<ClientStream<TcpStream>> {
        crate::progress::expect_answers(self);
        let address = url.strip_prefix("https://")?.trim_end_matches('/');
        let (certificate, key) = self.tls.certificate.clone()?;
        let trust = Trust { authorities: self.tls.authorities.clone(), ..Trust::default() };
        let settings = ClientSettings {
            key_pair: Some(KeyPair::Files { certificate, key }),
            servers: (!self.tls.accepts_any_server).then_some(trust),
            server_name: None,
            protocol: Protocol::default(),
        };
        let url = Url::parse(url).ok()?;
        let stream = TcpStream::connect(address.to_owned()).await.ok()?;
        Client::new(settings, &[]).ok()?.connect(stream, url.host()).await.ok()
    }

    /// The certificate that the server at this URL presents, whoever has signed it.
    pub async fn certificate_at(url: &str) -> Option<Certificate> {
        let ask = async {
            let url = Url::parse(url).ok()?;
            let settings = ClientSettings {
                key_pair: None,
                servers: None,
                server_name: None,
                protocol: Protocol::default(),
            };
            let stream = TcpStream::connect(url.authority()).await.ok()?;
            let stream = Client::new(settings, &[]).ok()?.connect(stream, url.host()).await.ok()?;
            presented(&stream)
        };
        timeout(REQUEST_TIMEOUT, ask).await.ok()?
    }

    /// The certificate of the server at this URL, if it is trusted.
    pub async fn trusted_certificate_at(&self, url: &str) -> Option<Certificate> {
        presented(&timeout(REQUEST_TIMEOUT, self.open(url)).await.ok()??)
    }

    /// The user of the requests, if the cluster requires one.
    pub fn user_name(&self) -> Option<String> {
        match &self.user {
            Some((name, _)) => Some(name.clone()),
            None => Certificate::read(&self.tls.certificate.as_ref()?.0).ok()?.common_name(),
        }
    }

    /// Whether a server with a trusted certificate answers at this URL.
    pub async fn answers(&self, url: &str) -> bool {
        timeout(REQUEST_TIMEOUT, self.open(url)).await.is_ok_and(|stream| stream.is_some())
    }

    /// Whether the member at this URL passes `/readyz`.
    pub async fn is_ready(&self, url: &str) -> bool {
        let ask = async {
            let mut stream = self.open(url).await?;
            stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await.ok()?;
            stream.flush().await.ok()?;
            let mut start = [0; "HTTP/1.0 200".len()];
            stream.read_exact(&mut start).await.ok()?;
            Some(start.ends_with(b" 200"))
        };
        timeout(REQUEST_TIMEOUT, ask).await == Ok(Some(true))
    }

    /// Says why a member refuses the certificate, if one does.
    ///
    /// With TLS 1.3, the refusal arrives after the client has ended its handshake. A gRPC client
    /// writes meanwhile, and sees only a broken pipe. This function writes nothing.
    pub async fn refusal(&self) -> Option<String> {
        let (file, _) = self.tls.certificate.as_ref()?;
        let ask = async |url: &str| {
            let failure = Failure::from(self.open(url).await?.read_u8().await.err()?);
            (!failure.is_gone()).then(|| {
                format!(
                    "{url} refuses the certificate {file:?} ({failure}): it is revoked, has \
                     expired, or belongs to another cluster; get new credentials"
                )
            })
        };
        let answers = join_all(self.endpoints.iter().map(|url| timeout(REFUSAL_LIMIT, ask(url))));
        answers.await.into_iter().find_map(|answer| answer.ok().flatten())
    }
}
