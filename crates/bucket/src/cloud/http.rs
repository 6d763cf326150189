//! Sends the requests of `object_store`. Unlike that library's own client, this one checks
//! certificates as Conclave's other connections do, cleans listings, and can outlast an outage.

use std::{error::Error, time::Duration};

use async_trait::async_trait;
use conclave_platform::Backoff;
use object_store::{
    ClientConfigKey as Key, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use parking_lot::Mutex;
use reqwest::{NoProxy, Proxy};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio::time::{Instant, sleep};

use super::{RETRIES_MAX, listing, reason};
use crate::Patience;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Makes the clients for the bucket, and for the servers that issue credentials.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    /// The certificates that are trusted beside those of the system, in DER form.
    pub(super) trusted: Vec<Vec<u8>>,
    pub(super) patience: Option<Patience>,
}

pub(super) fn is_true(text: &str) -> bool {
    matches!(&*text.trim().to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y")
}

impl Connector {
    fn client(
        &self,
        options: &ClientOptions,
    ) -> Result<reqwest::Client, Box<dyn Error + Send + Sync>> {
        let text = |key| options.get_config_value(&key);
        let is_on = |key| text(key).is_some_and(|text| is_true(&text));
        let agent = concat!("conclave/", env!("CARGO_PKG_VERSION"));
        let mut builder = reqwest::Client::builder()
            .user_agent(text(Key::UserAgent).as_deref().unwrap_or(agent))
            .https_only(!is_on(Key::AllowHttp))
            .http1_only();
        for key in [Key::Timeout, Key::ConnectTimeout, Key::ReadTimeout, Key::PoolIdleTimeout] {
            let Some(text) = text(key) else { continue };
            let time = humantime::parse_duration(&text)
                .map_err(|_| format!("the {} must be a time such as 30s", key.as_ref()))?;
            builder = match key {
                Key::Timeout => builder.timeout(time),
                Key::ConnectTimeout => builder.connect_timeout(time),
                Key::ReadTimeout => builder.read_timeout(time),
                _ => builder.pool_idle_timeout(time),
            };
        }
        if let Some(count) = text(Key::PoolMaxIdlePerHost) {
            builder = builder.pool_max_idle_per_host(count.parse()?);
        }
        let mut trusted = self.trusted.clone();
        if let Some(url) = text(Key::ProxyUrl) {
            let direct = text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(direct));
            let pem = text(Key::ProxyCaCertificate).unwrap_or_default();
            for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                trusted.push(certificate?.to_vec());
            }
        }
        if is_on(Key::AllowInvalidCertificates) {
            return Ok(builder.danger_accept_invalid_certs(true).build()?);
        }
        let tls = conclave_tls::library_config(trusted, !is_on(Key::NoSystemCertificates))?;
        Ok(builder.tls_backend_preconfigured(tls).build()?)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self
            .client(options)
            .map_err(|source| object_store::Error::Generic { store: "HTTP", source })?;
        Ok(HttpClient::new(Service { client, patience: self.patience, server: Mutex::default() }))
    }
}

#[derive(Debug)]
struct Service {
    client: reqwest::Client,
    patience: Option<Patience>,
    server: Mutex<Server>,
}

/// What earlier requests have shown about the server.
#[derive(Debug, Default)]
struct Server {
    /// If the server has never accepted a connection, its address is probably wrong.
    has_answered: bool,
    /// All requests share this time, so that a restore does not wait anew for each store.
    fails_since: Option<Instant>,
    is_reported: bool,
}

impl Service {
    /// Also reads the body, because a connection can break in the middle of it.
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = listing::is_request(request.uri().query().unwrap_or_default());
        let answer = self.client.call(request).await;
        let is_there = |error: &HttpError| {
            matches!(error.kind(), HttpErrorKind::Request | HttpErrorKind::Interrupted)
        };
        self.server.lock().has_answered |= answer.as_ref().err().is_none_or(is_there);
        let (head, body) = answer?.into_parts();
        let mut body = body.bytes().await?;
        if is_listing && head.status.is_success() {
            body = listing::without_unusable_names(&body).into();
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(Patience { limit, report }) = self.patience else {
            return self.attempt(request).await;
        };
        let began = Instant::now();
        let mut backoff = Backoff::centered(PAUSE_MIN, PAUSE_MAX);
        let mut failures = 0;
        loop {
            let result = self.attempt(request.clone()).await;
            let why = match &result {
                Err(error) => reason::of(error, &[]),
                Ok(answer) if matches!(answer.status().as_u16(), 408 | 429 | 500 | 502..) => {
                    format!("the server answers {}", answer.status())
                }
                Ok(_) => {
                    *self.server.lock() = Server { has_answered: true, ..Server::default() };
                    return result;
                }
            };
            failures += 1;
            {
                let mut server = self.server.lock();
                let since = began.min(*server.fails_since.get_or_insert_with(Instant::now));
                let is_long = failures > RETRIES_MAX;
                if since.elapsed() >= limit || (is_long && !server.has_answered) {
                    return result;
                }
                if is_long && !std::mem::replace(&mut server.is_reported, true) {
                    report(&format!("the bucket fails ({why}): trying again for up to {limit:?}"));
                }
            }
            sleep(backoff.pause()).await;
        }
    }
}
