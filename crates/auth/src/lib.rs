#![doc = include_str!("../README.md")]
//!
//! The replicated users, roles and permissions are in `conclave_kv::auth`. Each change of this data
//! increases a number, the *auth revision*. This module contains the parts that need a clock,
//! randomness or much processor time.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod credentials;
mod passwords;
mod signed;
mod simple;

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_catalog::DEFAULT;
use conclave_fair::Account;
use conclave_kv::Reader;
use conclave_kv::auth::{Caller, ROOT};
use http::HeaderValue;
use tonic::Status;

pub use self::credentials::Credentials;
pub use self::credentials::Secured;
pub use self::passwords::Passwords;
use self::signed::SignedTokens;
use self::simple::Secret;
pub use self::simple::SimpleTokens;
use conclave_config::{AuthTokens, Config};

/// The SHA-256 of a secret or a token.
type Fingerprint = [u8; 32];

/// Identifies the user of each request. Uses this member's local copy of the users. This copy can
/// lag behind the leader's copy.
pub struct Authenticator {
    reader: Reader,
    tokens: Tokens,
    /// Whether the common name of a client's certificate identifies the user. As in etcd, this
    /// needs `--client-cert-auth`.
    trusts_certificates: bool,
    /// Hashes and checks passwords.
    pub passwords: Passwords,
}

enum Tokens {
    Simple(Arc<SimpleTokens>),
    Signed(SignedTokens),
    None,
}

impl Tokens {
    fn new(config: &Config, reader: &Reader, store: u64, known: Option<Arc<SimpleTokens>>) -> Self {
        match &config.auth_tokens {
            AuthTokens::Simple => Self::Simple(
                known.unwrap_or_else(|| SimpleTokens::new(config.auth_token_ttl, reader)),
            ),
            AuthTokens::Jwt(jwt) => Self::Signed(SignedTokens::new(jwt.clone(), store)),
            AuthTokens::None => Self::None,
        }
    }
}

/// A token for a user whose password was checked.
pub enum NewToken {
    /// The token is valid immediately.
    Signed(String),
    /// The token becomes valid when the members have applied the command that contains the token's
    /// digest.
    Secret(Secret),
}

/// Returns the identity under which a member sends its own commands.
pub fn member() -> Caller {
    // The store refuses commands with an outdated auth revision. The highest revision is never
    // outdated.
    Caller { user: ROOT.to_owned(), auth_revision: u64::MAX }
}

impl Authenticator {
    /// The authenticator of the store `default`.
    pub fn new(
        config: &Config,
        reader: &Reader,
        account: &Account,
        known: Option<Arc<SimpleTokens>>,
    ) -> Self {
        if let AuthTokens::Jwt(jwt) = &config.auth_tokens
            && let Some(doubt) = jwt.doubt()
        {
            tracing::warn!("{doubt}");
        }
        Self {
            reader: reader.clone(),
            tokens: Tokens::new(config, reader, DEFAULT.0, known),
            trusts_certificates: config.client_tls.client_cert_auth,
            passwords: Passwords::new(config.bcrypt_cost).of_store(account),
        }
    }

    /// The authenticator of a store other than `default`. `store` is the id of this store. Each
    /// store has its own users and tokens. All stores share the threads that hash passwords.
    pub fn of_store(
        &self,
        config: &Config,
        reader: &Reader,
        account: &Account,
        known: Option<Arc<SimpleTokens>>,
    ) -> Self {
        Self {
            reader: reader.clone(),
            tokens: Tokens::new(config, reader, account.id(), known),
            trusts_certificates: self.trusts_certificates,
            passwords: self.passwords.of_store(account),
        }
    }

    /// The user of a request, and the auth revision at which the user was identified. `None` if
    /// authentication is disabled, or if the request names no user.
    ///
    /// # Errors
    /// `InvalidAuthToken` if the token is not valid, or if the user was deleted or got a new
    /// password.
    pub fn caller(&self, credentials: &Credentials) -> Result<Option<Caller>, EtcdError> {
        if !self.reader.requires_authentication() {
            return Ok(None);
        }
        match credentials {
            Credentials::Anonymous => Ok(None),
            Credentials::Member => Ok(Some(member())),
            Credentials::Login(Caller { user, auth_revision }) => {
                let caller = self.reader.identify(user, *auth_revision);
                caller.map(Some).ok_or(EtcdError::InvalidAuthToken)
            }
            Credentials::Certificate(name) if self.trusts_certificates => {
                let auth_revision = self.reader.auth_status().revision;
                Ok(Some(Caller { user: name.to_string(), auth_revision }))
            }
            Credentials::Certificate(_) => Ok(None),
            Credentials::Token(token) => {
                let caller = match &self.tokens {
                    Tokens::Simple(tokens) => tokens.identify(token.as_bytes(), &self.reader),
                    Tokens::Signed(tokens) => tokens.identify(token.as_bytes(), &self.reader),
                    Tokens::None => None,
                };
                caller.map(Some).ok_or(EtcdError::InvalidAuthToken)
            }
        }
    }

    /// Returns credentials that do not expire. Use them for a call that can wait for hours, such as
    /// a call that waits for a lock. The call's token could expire during such a wait. The returned
    /// credentials stay valid until the user gets a new password or is deleted.
    pub fn long_lived(&self, credentials: &Credentials) -> Credentials {
        if matches!(credentials, Credentials::Token(_))
            && let Ok(Some(Caller { user, auth_revision })) = self.caller(credentials)
        {
            let now = self.reader.auth_status().revision;
            // Convert the token to a `Login` only if the token's auth revision is current. A signed
            // token can have an outdated revision, and the store must then refuse the token. A
            // `Login` made from this token would have the current revision, so the store would
            // wrongly accept it.
            if auth_revision >= now {
                return Credentials::Login(Caller { user, auth_revision: now });
            }
        }
        credentials.clone()
    }

    /// Whether a refused token may become valid after this member has applied more of the log.
    /// `applied_slot` is the last slot that this member has applied.
    pub fn may_be_issued_later(&self, token: &HeaderValue, applied_slot: u64) -> bool {
        match &self.tokens {
            Tokens::Simple(tokens) => tokens.may_be_ahead(token.as_bytes(), applied_slot),
            Tokens::Signed(tokens) => tokens.is_ahead(token.as_bytes(), &self.reader),
            Tokens::None => false,
        }
    }

    /// Returns the digest of a simple token that only other members may know.
    pub fn missing(&self, token: &HeaderValue) -> Option<Bytes> {
        match &self.tokens {
            Tokens::Simple(tokens) if self.reader.requires_authentication() => {
                tokens.missing(token.as_bytes())
            }
            _ => None,
        }
    }

    /// Creates a token for a user. The caller has checked the user's password at this auth
    /// revision.
    ///
    /// # Errors
    /// Fails if this member cannot sign tokens, or if the operating system provides no random
    /// numbers.
    pub fn new_token(&self, user: &str, auth_revision: u64) -> Result<NewToken, Status> {
        match &self.tokens {
            Tokens::Simple(_) => Secret::random()
                .map(NewToken::Secret)
                .ok_or_else(|| Status::internal("the system has no randomness")),
            // The text of this error is the same as in etcd.
            Tokens::Signed(tokens) => {
                tokens.issue(user, auth_revision).map(NewToken::Signed).ok_or_else(|| {
                    Status::unknown("auth: token signing attempted with verify-only key")
                })
            }
            // As in etcd, the token is empty and identifies no user.
            Tokens::None => Ok(NewToken::Signed(String::new())),
        }
    }
}
