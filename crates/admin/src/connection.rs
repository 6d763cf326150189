//! Connects a command to a cluster. The flags are the same as in `etcdctl`.

mod probe;

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use conclave_client::{Client, Config, Tls};
use conclave_config::flags::{items, parse_bool};
use conclave_platform::task::Runtime;

use crate::{
    Failure,
    arguments::{Arguments, Flag, UsageError},
    members::MEMBER_TIMEOUT,
};

/// The flags of all commands that connect to a cluster. Such a command must not use these names for
/// its own flags.
pub(crate) const FLAGS: &[Flag] = &[
    Flag::new(
        "endpoints",
        "URLS",
        "Client URLs of some members, separated by commas. Default: 127.0.0.1:2379.",
    ),
    Flag::new(
        "cacert",
        "FILE",
        "Trust servers with a certificate of these authorities. Default: those of the system.",
    ),
    Flag::new("cert", "FILE", "This client's certificate."),
    Flag::new("key", "FILE", "The private key of this client's certificate."),
    Flag::switch("insecure-skip-tls-verify", "Accept any certificate of a server. Only for tests."),
    Flag::new("user", "NAME[:PASSWORD]", "The user that sends the requests."),
    Flag::new(
        "password",
        "PASSWORD",
        "The user's password. The variable ETCDCTL_PASSWORD hides it from other users of this \
         machine.",
    ),
];

/// The flags of commands that work with the data of one store.
pub(crate) const STORE_FLAGS: &[Flag] =
    &[Flag::new("store", "NAME", "The store of the cluster. Default: default.")];

/// The flags for the connection to the source. Environment variables can also set these flags, so
/// that a password does not have to be on the command line.
pub const SOURCE_FLAGS: &[Flag] = &[
    Flag::new("from", "URLS", "Client URLs of the cluster to copy, separated by commas."),
    Flag::new("from-cacert", "FILE", "As --cacert, for the source."),
    Flag::new("from-cert", "FILE", "As --cert, for the source."),
    Flag::new("from-key", "FILE", "As --key, for the source."),
    Flag::switch("from-insecure-skip-tls-verify", "As --insecure-skip-tls-verify, for the source."),
    Flag::new("from-user", "NAME[:PASSWORD]", "As --user, for the source."),
    Flag::new("from-password", "PASSWORD", "As --password, for the source."),
    Flag::new("from-store", "NAME", "As --store, for the source."),
];

/// Maximum time to wait for an answer from the cluster.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings for connections to the members of a cluster.
#[derive(Clone, Debug)]
pub struct Connection {
    endpoints: Vec<String>,
    tls: Tls,
    user: Option<(String, String)>,
    /// The value of `--store`. `None` if the flag is not set; the host name of the endpoint can
    /// then select the store.
    store: Option<String>,
    /// Whether the clients only copy a store, and so never keep an operator from changing it.
    is_visitor: bool,
    /// Replaces the client's limit for the size of an answer.
    pub answer_bytes_max: Option<usize>,
}

impl Connection {
    /// Reads the flags.
    ///
    /// # Errors
    /// Fails if the flags give a certificate without its private key, a private key without its
    /// certificate, or a user name without a password.
    pub fn of(arguments: &Arguments) -> Result<Self, UsageError> {
        Self::to(arguments.text("endpoints").unwrap_or("127.0.0.1:2379"), arguments, "")
    }

    /// Reads all connection flags except `--endpoints`. Puts `prefix` before the name of each flag:
    /// with the prefix `from-`, it reads `--from-user` instead of `--user`.
    ///
    /// # Errors
    /// Fails if the flags give a certificate without its private key, a private key without its
    /// certificate, or a user name without a password.
    pub fn to(
        endpoints: &str,
        arguments: &Arguments,
        prefix: &'static str,
    ) -> Result<Self, UsageError> {
        Self::read(endpoints, |flag| arguments.of_connection(flag), prefix)
    }

    /// Like [`to`](Self::to), but `value` returns the values of the flags.
    pub fn read<'a>(
        endpoints: &str,
        value: impl Fn(&str) -> Option<&'a str>,
        prefix: &'static str,
    ) -> Result<Self, UsageError> {
        let text = |flag| value(&format!("{prefix}{flag}"));
        let file = |flag| text(flag).filter(|path| !path.is_empty()).map(PathBuf::from);
        let certificate = match (file("cert"), file("key")) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err(UsageError::Unpaired(prefix)),
        };
        let tls = Tls {
            authorities: file("cacert"),
            certificate,
            accepts_any_server: text("insecure-skip-tls-verify").and_then(parse_bool) == Some(true),
            ..Tls::default()
        };
        // As in etcdctl, an address without a scheme uses TLS if there are certificates.
        let has_tls = tls.authorities.is_some() || tls.certificate.is_some();
        let endpoint = |address: &str| match has_tls && !address.contains("://") {
            true => format!("https://{address}"),
            false => address.to_owned(),
        };
        let user = match (text("user"), text("password")) {
            (None, _) => None,
            (Some(user), Some(password)) => Some((user, password)),
            (Some(user), None) => Some(user.split_once(':').ok_or(UsageError::NoPassword(prefix))?),
        };
        Ok(Self {
            endpoints: items(endpoints).map(endpoint).collect(),
            tls,
            user: user.map(|(name, password)| (name.to_owned(), password.to_owned())),
            store: text("store").map(str::to_owned),
            is_visitor: prefix == "from-",
            answer_bytes_max: None,
        })
    }

    /// The addresses of `--endpoints`.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The endpoints for a message.
    pub(crate) fn shown(&self) -> String {
        Vec::from_iter(self.endpoints.iter().map(|url| without_secrets(url))).join(",")
    }

    /// The same connection to this store, whatever `--store` says.
    #[must_use]
    pub fn in_store(self, name: &str) -> Self {
        Self { store: Some(name.to_owned()), ..self }
    }

    /// The same connection without a login. A certificate can still name a user.
    pub(crate) fn without_user(&self) -> Self {
        Self { user: None, ..self.clone() }
    }

    /// A client that uses any of the endpoints.
    ///
    /// # Errors
    /// Fails if an endpoint or a file is invalid.
    pub async fn client(&self) -> Result<Client, Failure> {
        self.client_of(self.endpoints.clone(), REQUEST_TIMEOUT).await
    }

    /// A client that uses only these endpoints of the cluster. This function probes the endpoints,
    /// so that the client's first request goes to an endpoint that answers.
    ///
    /// # Errors
    /// Fails if an endpoint or a file is invalid.
    pub async fn client_of(
        &self,
        endpoints: Vec<String>,
        request_timeout: Duration,
    ) -> Result<Client, Failure> {
        let mut client = self.bare_client(endpoints, request_timeout)?;
        if self.is_visitor {
            client = client.as_visitor();
        }
        if let Some(store) = &self.store {
            client = client.in_store(store)?;
        }
        if let Some((name, password)) = &self.user {
            client = client.as_user(name, password);
        }
        client.find_endpoint().await;
        if self.store.is_some() {
            client = client.or_administrator().await;
        }
        Ok(client)
    }

    /// A client for the URLs of one member. It uses the token of `client`, because a login on a
    /// busy cluster can need more than [`MEMBER_TIMEOUT`].
    ///
    /// # Errors
    /// Fails if a URL or a file is invalid.
    pub async fn member_client(
        &self,
        client: &Client,
        urls: Vec<String>,
    ) -> Result<Client, Failure> {
        let member = self.bare_client(urls, MEMBER_TIMEOUT)?.with_login_of(client);
        member.find_endpoint().await;
        Ok(member)
    }

    /// A client without a store and a user.
    fn bare_client(
        &self,
        endpoints: Vec<String>,
        request_timeout: Duration,
    ) -> Result<Client, Failure> {
        crate::progress::expect_answers(self);
        let defaults = Config::of(endpoints);
        // Give each member at least a third of `request_timeout` to answer.
        let attempt_timeout = defaults.attempt_timeout.max(request_timeout / 3);
        let answer_bytes_max = self.answer_bytes_max.unwrap_or(defaults.answer_bytes_max);
        let config = Config { request_timeout, attempt_timeout, answer_bytes_max, ..defaults };
        Ok(Client::secured(config, &self.tls)?)
    }
}

/// An endpoint without a part `user:password@`.
pub(crate) fn without_secrets(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, address)| address)
}

/// Runs the asynchronous part of a command on this thread.
///
/// # Errors
/// Fails if the Tokio runtime cannot be created, or if `work` fails.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    Runtime::with_threads(0)?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::STATUS;

    #[test]
    fn invisible_characters_and_empty_items_do_not_belong_to_endpoints() {
        let status = &STATUS;
        let flag = "--endpoints=a:1, https://b:2\r,,\u{feff}c:3,".into();
        let arguments = Arguments::parse(status, &[flag], []).unwrap().unwrap();
        let connection = Connection::of(&arguments).unwrap();
        assert_eq!(connection.endpoints(), ["a:1", "https://b:2", "c:3"]);
    }
}
