//! Reads the setting `--auth-token`: which tokens users get, and how they are signed.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use conclave_tokens::{Jwt, JwtError, JwtSettings};
use thiserror::Error;

use super::values::{clean, items, parse_duration};

/// The time to live of JSON web tokens if the options do not set one, as in etcd.
const JWT_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// The tokens that members issue and accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthTokens {
    /// Tokens that are random strings. The members keep each token in memory until the token
    /// expires.
    Simple,
    /// JSON web tokens, which the members sign and verify.
    Jwt(Arc<Jwt>),
    /// No tokens. Users identify themselves only by certificates.
    None,
}

/// Why a setting of `--auth-token` cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum AuthTokenError {
    /// The kind of tokens is unknown.
    #[error("expected simple, or jwt with options")]
    Kind,
    /// An option has no value, or occurs twice.
    #[error("{0:?} must be given once, as name=value")]
    Option(String),
    /// The time to live is not a duration.
    #[error("ttl must be a duration such as 5m")]
    Ttl,
    /// The signing method or a key for JSON web tokens cannot be used.
    #[error(transparent)]
    Jwt(#[from] JwtError),
}

impl FromStr for AuthTokens {
    type Err = AuthTokenError;

    /// Parses etcd's form: `simple`, or `jwt,sign-method=…,priv-key=…,pub-key=…,ttl=…`. Reads the
    /// key files.
    fn from_str(text: &str) -> Result<Self, AuthTokenError> {
        let (kind, options) = text.split_once(',').unwrap_or((text, ""));
        match clean(kind) {
            "simple" => Ok(Self::Simple),
            "" => Ok(Self::None),
            "jwt" => Ok(Self::Jwt(Arc::new(Jwt::new(jwt(options)?)?))),
            _ => Err(AuthTokenError::Kind),
        }
    }
}

/// Converts the options after `jwt` to settings. As in etcd, unknown options are ignored.
fn jwt(text: &str) -> Result<JwtSettings, AuthTokenError> {
    let mut options: Vec<(&str, &str)> = Vec::new();
    for option in items(text) {
        let malformed = || AuthTokenError::Option(option.to_owned());
        let (name, value) = option.split_once('=').ok_or_else(malformed)?;
        let (name, value) = (clean(name), clean(value));
        if options.iter().any(|(known, _)| *known == name) {
            return Err(malformed());
        }
        options.push((name, value));
    }
    let given = |wanted: &str| {
        let found = options.iter().find(|(name, value)| *name == wanted && !value.is_empty());
        found.map(|(_, value)| *value)
    };
    Ok(JwtSettings {
        method: given("sign-method").unwrap_or_default().to_owned(),
        private_key: given("priv-key").map(PathBuf::from),
        public_key: given("pub-key").map(PathBuf::from),
        ttl: given("ttl")
            .map_or(Ok(JWT_TTL_DEFAULT), |ttl| parse_duration(ttl).ok_or(AuthTokenError::Ttl))?,
    })
}
