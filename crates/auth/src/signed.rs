//! Identifies users by JSON web tokens.

use std::collections::HashMap;
use std::sync::Arc;

use conclave_kv::Reader;
use conclave_kv::auth::Caller;
use conclave_tokens::{Claims, Jwt};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::Fingerprint;

/// Maximum number of tokens in the cache. When the cache is full, the member clears it.
const VERIFIED_MAX: usize = 10_000;
/// Maximum length of a cached token, in bytes. This also limits the size of the cached claims.
const TOKEN_BYTES_MAX: usize = 4096;

/// Verifies and issues signed tokens.
pub(super) struct SignedTokens {
    jwt: Arc<Jwt>,
    /// The id of the store whose users these tokens identify.
    store: u64,
    /// The cached claims of valid tokens. Each request checks its token several times, and one
    /// check of a signature can take longer than the rest of the request.
    verified: Mutex<HashMap<Fingerprint, Claims>>,
}

impl SignedTokens {
    pub(super) fn new(jwt: Arc<Jwt>, store: u64) -> Self {
        Self { jwt, store, verified: Mutex::default() }
    }

    /// Signs a token. Returns `None` if this member has only the public key.
    pub(super) fn issue(&self, user: &str, auth_revision: u64) -> Option<String> {
        self.jwt.issue_in(self.store, user, auth_revision)
    }

    /// The user of a valid token. Returns `None` if the user was deleted or got a new password.
    pub(super) fn identify(&self, token: &[u8], reader: &Reader) -> Option<Caller> {
        let claims = self.claims(token)?;
        let auth_revision = claims.auth_revision();
        let _ = reader.identify(&claims.user, auth_revision)?;
        Some(Caller { user: claims.user, auth_revision })
    }

    /// Whether a valid token has a higher auth revision than this member's data. If so, the token
    /// may belong to a new user that this member does not know yet.
    pub(super) fn is_ahead(&self, token: &[u8], reader: &Reader) -> bool {
        let claims = self.claims(token);
        claims.is_some_and(|claims| claims.auth_revision() > reader.auth_status().revision)
    }

    /// The claims of a valid token for this store.
    fn claims(&self, token: &[u8]) -> Option<Claims> {
        let verify = || self.jwt.verify(token).filter(|claims| claims.store() == self.store);
        if token.len() > TOKEN_BYTES_MAX {
            return verify();
        }
        let fingerprint = Sha256::digest(token).into();
        let known = self.verified.lock().get(&fingerprint).cloned();
        if let Some(claims) = known {
            return claims.are_valid_now().then_some(claims);
        }
        let claims = verify()?;
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(fingerprint, claims.clone());
        Some(claims)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use conclave_tokens::JwtSettings;

    use super::*;

    fn tokens(ttl: Duration) -> SignedTokens {
        tokens_in(1, ttl)
    }

    fn tokens_in(store: u64, ttl: Duration) -> SignedTokens {
        let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../tokens/testdata/jwt/hmac.key");
        let (private_key, method) = (Some(key.into()), "HS256".to_owned());
        let settings = JwtSettings { method, private_key, public_key: None, ttl };
        SignedTokens::new(Arc::new(Jwt::new(settings).unwrap()), store)
    }

    #[testbed::test]
    async fn a_cached_token_expires() {
        let tokens = tokens(Duration::from_secs(1));
        let token = tokens.issue("ann", 7).unwrap();
        assert!(tokens.claims(token.as_bytes()).is_some());
        assert_eq!(tokens.verified.lock().len(), 1);
        while tokens.claims(token.as_bytes()).is_some() {
            conclave_platform::thread::sleep(Duration::from_millis(20));
        }
        assert!(tokens.jwt.verify(token.as_bytes()).is_none(), "it is really over");
    }

    #[test]
    fn a_token_is_valid_in_one_store() {
        let stores = [1, 16, 17].map(|store| tokens_in(store, Duration::from_secs(60)));
        for (at, issuer) in stores.iter().enumerate() {
            let token = issuer.issue("root", 7).unwrap();
            let accepts = |store: &SignedTokens| store.claims(token.as_bytes()).is_some();
            assert_eq!(stores.each_ref().map(accepts), [0, 1, 2].map(|store| store == at));
        }
    }

    #[test]
    fn only_valid_tokens_are_cached_and_their_number_is_limited() {
        let tokens = tokens(Duration::from_secs(60));
        let token = tokens.issue("ann", 7).unwrap();
        assert!(tokens.claims(format!("{token}A").as_bytes()).is_none());
        let long = tokens.issue(&"n".repeat(TOKEN_BYTES_MAX), 7).unwrap();
        assert!(tokens.claims(long.as_bytes()).is_some());
        assert!(tokens.verified.lock().is_empty());
        for revision in 0..=VERIFIED_MAX as u64 {
            let token = tokens.issue("ann", revision).unwrap();
            assert_eq!(tokens.claims(token.as_bytes()).unwrap().auth_revision(), revision);
        }
        assert_eq!(tokens.verified.lock().len(), 1);
    }
}
