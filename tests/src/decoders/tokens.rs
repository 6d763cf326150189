//! Tests the decoders of the tokens with which clients identify themselves.

use std::{fs, sync::LazyLock, time::Duration};

use conclave_tokens::{Jwt, JwtSettings, SimpleToken};

/// The user and the auth revision of the only token that this module signs. The decoder must reject
/// signed tokens with any other values.
const USER: (&str, u64) = ("ann", 7);

static JWT: LazyLock<Jwt> = LazyLock::new(|| {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let secret = directory.path().join("secret");
    fs::write(&secret, "for this test only").expect("a new file");
    Jwt::new(JwtSettings {
        method: "HS256".to_owned(),
        private_key: Some(secret),
        public_key: None,
        ttl: Duration::from_secs(24 * 3600),
    })
    .expect("a secret")
});

/// Parses the bytes as a token. For a simple token, `to_string` must give the original bytes. A
/// signed token must name the user for whom it was signed.
pub(super) fn tokens(data: &[u8]) {
    if let Some(token) = SimpleToken::parse(data) {
        assert_eq!(token.to_string().as_bytes(), data);
    }
    if let Some(claims) = JWT.verify(data) {
        assert_eq!((claims.user.as_str(), claims.auth_revision()), USER);
    }
}

pub(super) fn token_seeds() -> Vec<Vec<u8>> {
    let signed = JWT.issue(USER.0, USER.1).expect("the key is there");
    // An unsigned token with the header `{"alg":"none","crit":["b64"]}` and the claims
    // `{"username":"root","revision":1e99,"nbf":-1}`.
    let unsigned = "eyJhbGciOiJub25lIiwiY3JpdCI6WyJiNjQiXX0.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6MWU5OSwibmJmIjotMX0.";
    ["abcXYZ.70", &signed, unsigned].map(|token| token.as_bytes().to_vec()).to_vec()
}
