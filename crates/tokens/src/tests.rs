//! Tests JSON web tokens. The keys in `testdata/jwt` are only for these tests. OpenSSL wrote these
//! keys.

use std::path::PathBuf;
use std::time::Duration;

use expect_test::expect;

use super::{Jwt, JwtError, JwtSettings};

fn open(method: &str, private: &str, public: &str) -> Result<Jwt, JwtError> {
    let dir = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/jwt"));
    let file = |name: &str| (!name.is_empty()).then(|| dir.join(name));
    let (private_key, public_key) = (file(private), file(public));
    let ttl = Duration::from_secs(60);
    Jwt::new(JwtSettings { method: method.to_owned(), private_key, public_key, ttl })
}

fn jwt(method: &str, private: &str, public: &str) -> Jwt {
    open(method, private, public).unwrap_or_else(|error| panic!("{method} {private}: {error}"))
}

fn verified(jwt: &Jwt, token: &str) -> Option<(String, u64)> {
    jwt.verify(token.as_bytes()).map(|claims| (claims.user.clone(), claims.auth_revision()))
}

fn ann() -> Option<(String, u64)> {
    Some(("ann".to_owned(), 7))
}

#[test]
fn every_method_signs_what_it_verifies_with_every_form_of_key() {
    let mut all = Vec::new();
    for method in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"] {
        all.extend([
            (method, "rsa-pkcs1.key", ""),
            (method, "rsa-pkcs8.key", "rsa.pub"),
            (method, "rsa-pkcs8.key", "rsa.crt"),
        ]);
    }
    all.extend([
        ("ES256", "ec-sec1.key", ""),
        ("ES256", "ec-sec1.key", "ec.pub"),
        ("ES384", "ec384-pkcs8.key", ""),
        ("ES512", "ec521-sec1.key", ""),
        ("ES512", "ec521-pkcs8.key", "ec521.pub"),
        ("EdDSA", "ed.key", "ed.pub"),
        ("HS256", "hmac.key", ""),
        ("HS384", "hmac.key", ""),
        ("HS512", "hmac.key", ""),
    ]);
    for (method, private, public) in all {
        let jwt = jwt(method, private, public);
        let token = jwt.issue("ann", 7).unwrap();
        assert_eq!(verified(&jwt, &token), ann(), "{method} {private}");
        // A change of any part makes the token invalid.
        for (at, part) in token.match_indices('.') {
            let changed = [&token[..at - 1], "A", part, &token[at + 1..]].concat();
            assert!(changed == token || verified(&jwt, &changed).is_none(), "{method} {private}");
        }
        assert_eq!(verified(&jwt, &token[..token.len() - 1]), None, "{method} {private}");
    }
}

/// The tokens come from Go's `github.com/golang-jwt/jwt/v5`, which etcd uses. These tokens are
/// signed with the keys of the tests.
#[test]
fn tokens_of_etcd_are_accepted() {
    let tokens = include_str!("../testdata/jwt/golang.tokens");
    for line in tokens.lines() {
        let (method, token) = line.split_once(' ').unwrap();
        let (private, public) = match method {
            "ES256" => ("", "ec.pub"),
            "ES512" => ("", "ec521.pub"),
            "EdDSA" => ("", "ed.pub"),
            "HS512" => ("hmac.key", ""),
            _ => ("", "rsa.crt"),
        };
        assert_eq!(verified(&jwt(method, private, public), token), ann(), "{method}");
    }
    assert_eq!(tokens.lines().count(), 6);
}

#[test]
fn a_member_with_the_public_key_accepts_the_tokens_of_others_and_issues_none() {
    let signs = jwt("RS256", "rsa-pkcs8.key", "");
    let verifies = jwt("RS256", "", "rsa.crt");
    let token = signs.issue("ann", 7).unwrap();
    assert_eq!((verified(&verifies, &token), verifies.issue("ann", 7)), (ann(), None));
}

/// With HMAC, the key that verifies can also sign. So if a token could choose HMAC, an attacker
/// could sign the token with the public RSA key.
#[test]
fn a_token_cannot_choose_its_method() {
    let rsa = jwt("RS256", "rsa-pkcs8.key", "rsa.pub");
    let forged = jwt("HS256", "rsa.pub", "").issue("root", 7).unwrap();
    assert_eq!(verified(&rsa, &forged), None);
    let other = jwt("PS256", "rsa-pkcs8.key", "").issue("root", 7).unwrap();
    assert_eq!(verified(&rsa, &other), None);
    // This token consists of `{"alg":"none"}` and `{"username":"root","revision":7}`, and has no
    // signature.
    let unsigned = "eyJhbGciOiJub25lIn0.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6N30.";
    assert_eq!(verified(&rsa, unsigned), None);
    for garbage in ["", ".", "..", "...", "a.b.c", "\u{ff}.\u{ff}.\u{ff}"] {
        assert_eq!(verified(&rsa, garbage), None, "{garbage}");
    }
}

#[test]
fn each_unusable_key_has_a_specific_error() {
    let mut told = String::new();
    for (method, private, public) in [
        ("", "rsa-pkcs8.key", ""),
        ("none", "", ""),
        ("RS256", "", ""),
        ("HS256", "", "rsa.pub"),
        ("RS256", "absent.key", ""),
        ("RS256", "ec-sec1.key", ""),
        ("ES256", "rsa-pkcs1.key", ""),
        ("ES384", "ec-sec1.key", ""),
        ("ES512", "ec384-pkcs8.key", ""),
        ("ES512", "", "ec.pub"),
        ("RS256", "", "hmac.key"),
        ("EdDSA", "ed.key", "ec.pub"),
        ("EdDSA", "", "rsa.crt"),
    ] {
        let error = open(method, private, public).expect_err(method).to_string();
        let error = error.replace(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/jwt/"), "");
        told += &format!("{method} {private} {public}: {error}\n");
    }
    expect![[r#"
         rsa-pkcs8.key : sign-method must be RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384 or HS512
        none  : sign-method must be RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384 or HS512
        RS256  : priv-key is missing, which signs tokens, or pub-key, which verifies those of others
        HS256  rsa.pub: priv-key is missing, which signs tokens, or pub-key, which verifies those of others
        RS256 absent.key : cannot read absent.key: No such file or directory (os error 2)
        RS256 ec-sec1.key : ec-sec1.key has no private key for this sign-method
        ES256 rsa-pkcs1.key : rsa-pkcs1.key has no private key for this sign-method
        ES384 ec-sec1.key : ec-sec1.key has no private key for this sign-method
        ES512 ec384-pkcs8.key : ec384-pkcs8.key has no private key for this sign-method
        ES512  ec.pub: ec.pub has no public key for this sign-method
        RS256  hmac.key: hmac.key has no public key for this sign-method
        EdDSA ed.key ec.pub: ec.pub has no public key for this sign-method
        EdDSA  rsa.crt: rsa.crt has no public key for this sign-method
    "#]]
    .assert_eq(&told);
}

#[test]
fn a_key_in_pem_form_can_have_a_mark_and_a_secret_keeps_its_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let saved = |name: &str, is_wide: bool| {
        let original = format!("{}/testdata/jwt/{name}", env!("CARGO_MANIFEST_DIR"));
        let text = format!("\u{feff}{}", std::fs::read_to_string(original).unwrap());
        let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = dir.path().join(name);
        std::fs::write(&file, if is_wide { wide } else { text.into_bytes() }).unwrap();
        file.to_str().unwrap().to_owned()
    };
    for is_wide in [false, true] {
        let token = jwt("EdDSA", &saved("ed.key", is_wide), "").issue("ann", 7).unwrap();
        assert_eq!(verified(&jwt("EdDSA", "", &saved("ed.pub", is_wide)), &token), ann());
        let token = jwt("HS256", &saved("hmac.key", is_wide), "").issue("ann", 7).unwrap();
        assert_eq!(verified(&jwt("HS256", "hmac.key", ""), &token), None);
    }
}
