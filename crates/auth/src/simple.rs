//! Identifies users by simple tokens. A simple token is a random secret with a limited lifetime.
//!
//! The log contains only the digest of the secret. Each member reads new tokens from the log and
//! keeps them in memory. A token expires if no request uses it during its time to live. After a
//! restart, a member knows only the tokens in the part of the log that it replays. It asks the
//! other members for older tokens.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_kv::Reader;
use conclave_kv::auth::{Caller, IssueToken, TokenObserver};
use conclave_runtime::utc;
use conclave_tokens::SimpleToken;
use parking_lot::Mutex;
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::Fingerprint;

/// The length of a secret. With 52 possible letters, a secret has 136 random bits.
const SECRET_LETTERS: usize = 24;

/// Maximum number of tokens that a member keeps. If a member already has this many tokens, a new
/// token replaces the token that expires first.
const TOKENS_MAX: usize = 100_000;

/// Maximum time to live, about a hundred years. With a much longer time to live, the expiry time
/// would overflow.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Maximum tolerated difference between the clocks of two members. With a larger difference, a
/// member can refuse valid tokens. The tolerance also covers a rounding error: the time at which a
/// token was issued is stored in the log in whole seconds.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// A member with fewer tokens than this does not search for expired tokens.
const SWEEP_TOKENS_MIN: usize = 1_000;

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    /// The auth revision at which the user's password was checked.
    auth_revision: u64,
    expires: Instant,
}

#[derive(Debug)]
struct Known {
    tokens: BTreeMap<Fingerprint, Token>,
    /// All tokens of a user share the name, which can have 32 KB.
    users: BTreeSet<Arc<str>>,
    /// When the number of tokens reaches this value, the member removes the expired tokens.
    swept_at: usize,
}

/// The simple tokens that a member accepts for one store.
#[derive(Debug)]
pub struct SimpleTokens {
    ttl: Duration,
    known: Mutex<Known>,
}

/// The secret of a new token.
pub struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// Creates a secret. Returns `None` if the operating system provides no random numbers.
    pub(super) fn random() -> Option<Self> {
        const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let mut secret = String::with_capacity(SECRET_LETTERS);
        while secret.len() < SECRET_LETTERS {
            let mut random = [0; SECRET_LETTERS];
            SystemRandom::new().fill(&mut random).ok()?;
            // Skip random numbers from 52 to 63, so that all letters have the same probability.
            let letters = random.iter().filter_map(|byte| LETTERS.get(usize::from(byte & 0x3f)));
            secret.extend(letters.take(SECRET_LETTERS - secret.len()).copied().map(char::from));
        }
        Some(Self(secret))
    }

    /// The command that sends the token's digest to all members.
    pub fn issue_command(&self, user: String, auth_revision: u64) -> IssueToken {
        let digest = Bytes::copy_from_slice(&fingerprint(&self.0));
        IssueToken { user, digest, auth_revision, issued_unix_seconds: utc::now().as_secs() }
    }

    /// The token that the client gets. `slot` is a position in the log. The command that contains
    /// the token's digest must be at this position or before it.
    pub fn token(&self, slot: u64) -> String {
        SimpleToken { secret: &self.0, slot }.to_string()
    }
}

fn fingerprint(secret: &str) -> Fingerprint {
    Sha256::digest(secret).into()
}

impl SimpleTokens {
    /// Begins to collect the tokens that the store of `reader` issues.
    pub fn new(ttl: Duration, reader: &Reader) -> Arc<Self> {
        let known = Mutex::new(Known {
            tokens: BTreeMap::new(),
            users: BTreeSet::new(),
            swept_at: SWEEP_TOKENS_MIN,
        });
        let tokens = Arc::new(Self { ttl: ttl.min(TTL_MAX), known });
        let observer: Arc<dyn TokenObserver> = tokens.clone();
        reader.observe_tokens(&observer);
        tokens
    }

    /// The user of a valid token. Restarts the token's time to live.
    pub(super) fn identify(&self, token: &[u8], reader: &Reader) -> Option<Caller> {
        let fingerprint = fingerprint(SimpleToken::parse(token)?.secret);
        let now = Instant::now();
        let mut known = self.known.lock();
        let token = known.tokens.get_mut(&fingerprint).filter(|token| now < token.expires)?;
        let caller = reader.identify(&token.user, token.auth_revision);
        match &caller {
            Some(_) => token.expires = now + self.ttl,
            // The user was deleted or has a new password, so the token is no longer valid.
            None => drop(known.tokens.remove(&fingerprint)),
        }
        caller
    }

    /// Returns the digest of a well-formed token, if the token is unknown or has expired here.
    pub(super) fn missing(&self, token: &[u8]) -> Option<Bytes> {
        let fingerprint = fingerprint(SimpleToken::parse(token)?.secret);
        let expires = self.known.lock().tokens.get(&fingerprint).map(|token| token.expires);
        expires.is_none_or(|at| at <= Instant::now()).then(|| Bytes::copy_from_slice(&fingerprint))
    }

    /// Describes a token for another member, unless the token is unknown or has expired.
    pub fn confirm(&self, digest: Bytes) -> Option<IssueToken> {
        let known = self.known.lock();
        let token = known.tokens.get(&digest[..]).filter(|token| Instant::now() < token.expires)?;
        let (user, auth_revision) = (token.user.to_string(), token.auth_revision);
        Some(IssueToken { user, digest, auth_revision, issued_unix_seconds: utc::now().as_secs() })
    }

    /// Whether no token is valid any more.
    pub fn have_expired(&self) -> bool {
        let now = Instant::now();
        self.known.lock().tokens.values().all(|token| token.expires <= now)
    }

    /// Whether a token is unknown, but may come from a log entry that this member has not applied
    /// yet. This is possible only if the token's slot is higher than `applied_slot`.
    pub(super) fn may_be_ahead(&self, token: &[u8], applied_slot: u64) -> bool {
        SimpleToken::parse(token).is_some_and(|SimpleToken { secret, slot }| {
            slot > applied_slot && !self.known.lock().tokens.contains_key(&fingerprint(secret))
        })
    }
}

impl TokenObserver for SimpleTokens {
    fn issued(&self, issued: &[IssueToken]) {
        let (now, unix_now) = (Instant::now(), utc::now().as_secs());
        let known = &mut *self.known.lock();
        for IssueToken { user, digest, auth_revision, issued_unix_seconds } in issued {
            // A member that lags behind also reads old tokens from the log. Skip a token that may
            // already have expired on the other members.
            let age = Duration::from_secs(unix_now.saturating_sub(*issued_unix_seconds));
            let Ok(fingerprint) = digest.as_ref().try_into() else { continue };
            if age >= self.ttl + CLOCK_SKEW_MAX {
                continue;
            }
            if known.tokens.len().max(known.users.len()) >= known.swept_at {
                known.tokens.retain(|_, token| now < token.expires);
                known.users.retain(|user| Arc::strong_count(user) > 1);
                known.swept_at = SWEEP_TOKENS_MIN.max(2 * known.tokens.len());
            }
            if known.tokens.len() >= TOKENS_MAX {
                let first = known.tokens.iter().min_by_key(|(_, token)| token.expires);
                let first = first.map(|(fingerprint, _)| *fingerprint);
                first.and_then(|first| known.tokens.remove(&first));
            }
            let user =
                known.users.get(user.as_str()).map_or_else(|| user.as_str().into(), Arc::clone);
            known.users.insert(Arc::clone(&user));
            let token = Token { user, auth_revision: *auth_revision, expires: now + self.ttl };
            known.tokens.insert(fingerprint, token);
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::GroupId;
    use conclave_kv::{Machine, Options};
    use conclave_storage::{MemoryEngine, StateEngine as _};

    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn tokens() -> Arc<SimpleTokens> {
        tokens_for(TTL)
    }

    fn tokens_for(ttl: Duration) -> Arc<SimpleTokens> {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (_, reader) = Machine::open(store, Options::default()).unwrap();
        SimpleTokens::new(ttl, &reader)
    }

    fn issue(tokens: &SimpleTokens, age_seconds: u64) -> String {
        let secret = Secret::random().unwrap();
        let mut issued = secret.issue_command("ann".to_owned(), 7);
        issued.issued_unix_seconds -= age_seconds;
        tokens.issued(&[issued]);
        secret.token(5)
    }

    fn knows(tokens: &SimpleTokens, token: &str) -> bool {
        !tokens.may_be_ahead(token.as_bytes(), 0)
    }

    #[test]
    fn secrets_are_random_letters() {
        let secrets: Vec<_> = (0..100).map(|_| Secret::random().unwrap().0).collect();
        for (at, secret) in secrets.iter().enumerate() {
            assert_eq!(secret.len(), SECRET_LETTERS);
            assert!(secret.bytes().all(|byte| byte.is_ascii_alphabetic()), "{secret}");
            assert!(!secrets[..at].contains(secret));
        }
        let letters: BTreeSet<_> = secrets.concat().bytes().collect();
        assert_eq!(letters.len(), 52, "every letter occurs");
    }

    #[test]
    fn an_announcement_does_not_contain_the_secret() {
        let secret = Secret::random().unwrap();
        let announced = format!("{:?}", secret.issue_command("ann".to_owned(), 7));
        assert!(!announced.contains(&secret.0) && !format!("{secret:?}").contains(&secret.0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_that_arrives_after_its_lifetime_is_refused() {
        let tokens = tokens();
        let late = (TTL + CLOCK_SKEW_MAX).as_secs();
        assert!(knows(&tokens, &issue(&tokens, 0)) && knows(&tokens, &issue(&tokens, late - 1)));
        assert!(!knows(&tokens, &issue(&tokens, late)));
    }

    /// The time at which a token was issued is stored in the log in whole seconds. So a new token
    /// can seem to be a second old when a member reads it from the log.
    #[tokio::test(start_paused = true)]
    async fn a_token_with_a_lifetime_of_one_second_is_accepted() {
        let tokens = tokens_for(Duration::from_secs(1));
        assert!(knows(&tokens, &issue(&tokens, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_can_have_any_lifetime() {
        let tokens = tokens_for(Duration::from_secs(u64::MAX));
        assert!(knows(&tokens, &issue(&tokens, 0)));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_tokens_take_no_memory() {
        let tokens = tokens();
        for _ in 0..SWEEP_TOKENS_MIN {
            issue(&tokens, 0);
        }
        tokio::time::advance(TTL).await;
        issue(&tokens, 0);
        assert_eq!(tokens.known.lock().tokens.len(), 1);
    }
}
