//! Settings of a client.

use std::time::Duration;

use conclave_platform::Backoff;
use tonic::transport::{Channel, Endpoint};

use crate::{
    error::ConfigError,
    tls::{Dialer, Tls},
};

/// The prefix of each endpoint that uses TLS.
pub(crate) const SECURE: &str = "https://";

/// Interval of HTTP/2 pings. The client sends pings only while a request or stream is active. etcd
/// closes a connection if pings are less than five seconds apart, or if a ping arrives while no
/// stream is active.
const PING_INTERVAL: Duration = Duration::from_secs(6);
/// Maximum time to wait for the answer to a ping. After this time, the client closes the
/// connection.
const PING_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of unread bytes of one answer or one watch. At this limit, the server sends more
/// bytes only after the program has read some of them.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Maximum number of unread bytes on one connection. This is the highest value that HTTP/2 allows.
/// A lower value would have two risks:
///
/// - Unread watches could delay other answers.
/// - Many small unread frames could make the library `h2` close the connection.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Whether servers recognize a repeated modifying request by its id, and apply it only once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestIds {
    /// Before its first modifying request, the client asks the servers whether they recognize
    /// repeated requests. This costs one more round trip.
    #[default]
    Detect,
    /// The servers apply a repeated request only once, as Conclave does.
    Honoured,
    /// The servers ignore the id, as etcd does. The client never repeats a request with an unknown
    /// outcome.
    Ignored,
}

/// Settings of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The servers' addresses, as `http://host:port`, `host:port` or, with the feature `tls`,
    /// `https://host:port`. At least one address is required. All addresses must belong to one
    /// cluster.
    pub endpoints: Vec<String>,
    /// Maximum time of a request with all its attempts. Default 10 s. See
    /// [`Client::with_timeout`](crate::Client::with_timeout).
    pub request_timeout: Duration,
    /// Maximum time of one attempt, if the request can be repeated. After that, the client tries
    /// another endpoint. Default 3 s.
    ///
    /// An attempt without a token first waits this long for a login. The login itself continues for
    /// up to ten times this value, and serves the later attempts.
    pub attempt_timeout: Duration,
    /// Maximum time to open a connection. Default 1 s.
    pub connect_timeout: Duration,
    /// Minimum pause before the client uses a failed endpoint again. Default 20 ms.
    pub backoff_min: Duration,
    /// Maximum pause before the client uses a failed endpoint again. Default 2 s.
    pub backoff_max: Duration,
    /// Maximum size of an answer in bytes. A request with a larger answer fails. Default 64 MiB.
    pub answer_bytes_max: usize,
    /// Whether servers recognize repeated requests by their ids.
    pub request_ids: RequestIds,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            request_timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(1),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(2),
            answer_bytes_max: 64 << 20,
            request_ids: RequestIds::Detect,
        }
    }
}

impl Config {
    /// The default settings with these endpoints.
    #[must_use]
    pub fn of<I: IntoIterator<Item: Into<String>>>(endpoints: I) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.backoff_min, self.backoff_max)
    }

    /// Creates a channel for each endpoint. Each channel connects on demand.
    ///
    /// # Errors
    /// The first problem with the configuration.
    pub(crate) fn channels(&self, tls: &Tls) -> Result<Vec<Channel>, ConfigError> {
        let endpoints = self.endpoints()?;
        let is_secure = |text: &String| text.starts_with(SECURE);
        let needs_tls = self.endpoints.iter().any(is_secure);
        let dialer = needs_tls.then(|| Dialer::new(tls)).transpose()?;
        let channel = |(endpoint, text): (Endpoint, _)| match &dialer {
            Some(dialer) if is_secure(text) => dialer.channel(endpoint),
            _ => crate::plain_channel(endpoint),
        };
        Ok(endpoints.into_iter().zip(&self.endpoints).map(channel).collect())
    }

    /// Converts the configured addresses to tonic's type `Endpoint`.
    fn endpoints(&self) -> Result<Vec<Endpoint>, ConfigError> {
        for (time, name) in [
            (self.request_timeout, "request_timeout"),
            (self.attempt_timeout, "attempt_timeout"),
            (self.connect_timeout, "connect_timeout"),
            (self.backoff_min, "backoff_min"),
        ] {
            if time.is_zero() {
                return Err(ConfigError::Zero(name));
            }
        }
        if self.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints);
        }
        self.endpoints.iter().map(|text| self.endpoint(text)).collect()
    }

    fn endpoint(&self, text: &str) -> Result<Endpoint, ConfigError> {
        let wrong = || ConfigError::Endpoint(text.to_owned());
        // The client opens TLS connections itself, so tonic's TLS support is off. Without this
        // support, tonic refuses an `https` address, so give it an `http` address. The requests
        // still contain the `https` address, which is set with `Endpoint::origin`.
        let url = match text.strip_prefix(SECURE) {
            Some(address) => format!("http://{address}"),
            None if text.contains("://") => text.to_owned(),
            None => format!("http://{text}"),
        };
        let mut endpoint = Endpoint::from_shared(url).map_err(|_| wrong())?;
        if text.starts_with(SECURE) {
            endpoint = endpoint.origin(text.parse().map_err(|_| wrong())?);
        }
        if endpoint.uri().scheme_str() != Some("http") || endpoint.uri().port_u16().is_none() {
            return Err(wrong());
        }
        Ok(endpoint
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(endpoint: &str) -> ConfigError {
        Config::of([endpoint]).endpoints().map(|_| ()).unwrap_err()
    }

    #[test]
    fn endpoints_can_have_a_scheme() {
        let endpoints =
            Config::of(["127.0.0.1:2379", "http://db.example:22379"]).endpoints().unwrap();
        let uris: Vec<String> =
            endpoints.iter().map(|endpoint| endpoint.uri().to_string()).collect();
        assert_eq!(uris, ["http://127.0.0.1:2379/", "http://db.example:22379/"]);
    }

    #[test]
    fn invalid_configurations_are_refused() {
        assert_eq!(Config::default().endpoints().map(|_| ()), Err(ConfigError::NoEndpoints));
        for text in ["", "db.example", "unix:///socket", "http://", "a b:1"] {
            assert_eq!(refusal(text), ConfigError::Endpoint(text.to_owned()), "{text:?}");
        }
        #[cfg(feature = "tls")]
        let (tls, hint) =
            (Tls { authorities: Some("absent.pem".into()), ..Tls::default() }, "absent.pem");
        #[cfg(not(feature = "tls"))]
        let (tls, hint) = (Tls {}, "feature `tls`");
        let config = Config::of(["https://db.example:2379"]);
        let why = config.channels(&tls).map(|_| ()).unwrap_err().to_string();
        assert!(why.contains(hint), "{why}");
        let config = Config { attempt_timeout: Duration::ZERO, ..Config::of(["127.0.0.1:2379"]) };
        assert_eq!(config.endpoints().map(|_| ()), Err(ConfigError::Zero("attempt_timeout")));
    }
}
