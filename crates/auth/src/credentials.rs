//! Reads the part of a request that identifies the user.

use std::sync::Arc;

use bytes::Bytes;
use conclave_across::Sender;
use conclave_kv::auth::{Caller, ROOT};
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue};
use tonic::Request;

/// The metadata key for a token.
const TOKEN: &str = "token";

/// The metadata key that etcd's gateway adds to each call. A gateway uses the same certificate for
/// the calls of all its users. So if a call has this key, the certificate does not identify a user
/// (CVE-2018-16886).
const GATEWAY: &str = "grpcgateway-accept";

/// Details of a connection with TLS. The server adds this value to the extensions of every gRPC
/// request that arrives on such a connection. Calls through the JSON gateway never have this value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secured {
    /// The common name of the client's certificate. The name is set only if the certificate was
    /// verified.
    pub common_name: Option<Arc<str>>,
}

/// The data with which a request identifies its user. The member checks the credentials again at
/// each use. So if a user is deleted, this user's long-running streams end.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// The request names no user.
    Anonymous,
    /// A token. The value is marked as sensitive, so that no log shows it.
    Token(HeaderValue),
    /// The user of a long-running call, and the auth revision at the start of the call. The user's
    /// token was valid at that time.
    Login(Caller),
    /// The common name of the connection's certificate.
    Certificate(Arc<str>),
    /// This member itself. The member has all permissions.
    Member,
}

impl Credentials {
    /// Reads the credentials of a request.
    pub fn of<T>(request: &Request<T>) -> Self {
        Self::read(request.metadata().as_ref(), request.extensions())
    }

    /// Reads the credentials from the metadata of a request. If the metadata contains no token, the
    /// certificate of the connection identifies the user. As in etcd, the metadata key for the
    /// token is `token` or `authorization`. In `authorization`, the word `Bearer` can precede the
    /// token.
    pub fn read(metadata: &HeaderMap, extensions: &Extensions) -> Self {
        // The server attaches credentials if it has identified an administrator of the cluster.
        if let Some(known) = extensions.get::<Self>() {
            return known.clone();
        }
        let Some(given) = metadata.get(TOKEN).or_else(|| metadata.get(AUTHORIZATION)) else {
            return Self::of_certificate(metadata, extensions);
        };
        Self::of_token(match given.as_bytes().strip_prefix(b"Bearer ") {
            // A part of a valid header value is also valid, so the conversion never fails.
            Some(token) => HeaderValue::from_bytes(token).unwrap_or_else(|_| given.clone()),
            None => given.clone(),
        })
    }

    /// What the certificate of the connection says about the user, whatever token the request has.
    pub fn of_certificate(metadata: &HeaderMap, extensions: &Extensions) -> Self {
        let secured = extensions.get::<Secured>().filter(|_| !metadata.contains_key(GATEWAY));
        let name = secured.and_then(|secured| secured.common_name.clone());
        name.map_or(Self::Anonymous, Self::Certificate)
    }

    /// Whether this is a certificate with the common name `root`.
    #[must_use]
    pub fn is_certificate_of_root(&self) -> bool {
        matches!(self, Self::Certificate(name) if &**name == ROOT)
    }

    /// The credentials of a client that has sent this token.
    pub fn of_token(mut token: HeaderValue) -> Self {
        token.set_sensitive(true);
        Self::Token(token)
    }
}

impl From<Credentials> for Sender {
    fn from(credentials: Credentials) -> Self {
        match credentials {
            Credentials::Token(token) => Self::Token(Bytes::copy_from_slice(token.as_bytes())),
            Credentials::Certificate(name) => Self::Certificate(name),
            Credentials::Member => Self::Member,
            // `Login` never occurs in a request for a transaction.
            Credentials::Anonymous | Credentials::Login(_) => Self::Anonymous,
        }
    }
}

impl From<&Sender> for Credentials {
    fn from(sender: &Sender) -> Self {
        match sender {
            // The token comes from a header, so this conversion never fails.
            Sender::Token(token) => HeaderValue::from_maybe_shared(token.clone())
                .map_or(Self::Anonymous, Self::of_token),
            Sender::Certificate(name) => Self::Certificate(Arc::clone(name)),
            Sender::Member => Self::Member,
            Sender::Anonymous => Self::Anonymous,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the credentials of a request with this metadata. The request's connection uses the
    /// certificate of `alice`.
    fn found(metadata: &[(&'static str, &'static str)]) -> String {
        let metadata = metadata.iter().map(|(key, value)| {
            (http::HeaderName::from_static(key), HeaderValue::from_static(value))
        });
        let mut extensions = Extensions::new();
        extensions.insert(Secured { common_name: Some("alice".into()) });
        let credentials = Credentials::read(&metadata.collect(), &extensions);
        assert!(!format!("{credentials:?}").contains("secret"), "no log may show the token");
        match credentials {
            Credentials::Token(token) => token.to_str().unwrap().to_owned(),
            Credentials::Certificate(name) => format!("CN={name}"),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn a_token_is_read_from_the_metadata_that_clients_of_etcd_use() {
        assert_eq!(found(&[("token", "secret.1")]), "secret.1");
        assert_eq!(found(&[("authorization", "secret.2")]), "secret.2");
        assert_eq!(found(&[("authorization", "Bearer secret.3")]), "secret.3");
        assert_eq!(found(&[("authorization", "secret.4"), ("token", "secret.5")]), "secret.5");
    }

    #[test]
    fn a_certificate_identifies_a_user_only_without_a_token_and_without_a_gateway() {
        assert_eq!(found(&[]), "CN=alice");
        assert_eq!(found(&[("token", "")]), "");
        assert_eq!(found(&[("grpcgateway-accept", "*/*")]), "Anonymous");
        let without_headers = Credentials::read(&HeaderMap::new(), &Extensions::new());
        assert!(matches!(without_headers, Credentials::Anonymous));
    }
}
