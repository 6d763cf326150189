//! JSON web tokens (RFC 7515 and RFC 7519) with the same claims as in etcd.
//!
//! A token is `HEADER.CLAIMS.SIGNATURE`, each part in base64. The claims contain the user's name
//! and the *auth revision* at which the token was issued. The auth revision counts the changes of
//! users, roles and permissions. As in etcd, a token stops giving access to keys when any user,
//! role or permission changes. Then the client must authenticate again.

use std::fmt;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conclave_catalog::DEFAULT;
use conclave_platform::text::{self, Alphabet};
use conclave_runtime::utc;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use thiserror::Error;

use super::keys;
use super::signatures::{ALL, Family, Method, SigningKey, VerifyingKey};

/// The names of the signing methods.
const METHODS: &str =
    "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384 or HS512";

/// Maximum number of bytes that are read from a key file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The settings of JSON web tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSettings {
    /// The signing method: as in etcd, such as `RS256`.
    pub method: String,
    /// The PEM file of the private key, which signs and verifies. For HMAC, the whole file is the
    /// secret.
    pub private_key: Option<PathBuf>,
    /// The PEM file of the public key or of a certificate. This key is enough to verify tokens that
    /// others have signed.
    pub public_key: Option<PathBuf>,
    /// The time after which a token expires.
    pub ttl: Duration,
}

/// The reasons why JSON web tokens cannot be used with these settings.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum JwtError {
    /// The signing method is missing or unknown.
    #[error("sign-method must be {METHODS}")]
    Method,
    /// A key file cannot be read.
    #[error("cannot read {}: {source}", .path.display())]
    File {
        /// The path of the key file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: std::io::Error,
    },
    /// A file does not contain a key for the signing method.
    #[error("{} has no {kind} key for this sign-method", .path.display())]
    Key {
        /// The path of the key file.
        path: PathBuf,
        /// The kind of key that the file must contain: `private` or `public`.
        kind: &'static str,
    },
    /// No key is given.
    #[error("priv-key is missing, which signs tokens, or pub-key, which verifies those of others")]
    NoKey,
    /// The two keys do not belong together.
    #[error("pub-key and priv-key do not belong together")]
    Mismatch,
}

/// Signs and verifies JSON web tokens.
pub struct Jwt {
    settings: JwtSettings,
    method: &'static Method,
    /// The key that signs tokens. `None` if only the public key is known. In this case, this member
    /// cannot issue tokens.
    signing: Option<SigningKey>,
    verifying: VerifyingKey,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl PartialEq for Jwt {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

impl Eq for Jwt {}

/// The claims of a valid token, with the same JSON names as in etcd.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Claims {
    /// The user's name.
    #[serde(rename = "username")]
    pub user: String,
    // The numbers are `f64`, because some issuers write `7.0` instead of `7`.
    revision: f64,
    #[serde(rename = "exp")]
    expires: Option<f64>,
    #[serde(rename = "nbf")]
    begins: Option<f64>,
    /// The id of the store to which the user belongs. `None` for the store `default`.
    #[serde(rename = "conclave_store")]
    store: Option<f64>,
}

impl Claims {
    /// The auth revision at which the token was issued.
    #[must_use]
    pub fn auth_revision(&self) -> u64 {
        // A negative number becomes 0, and a number that is too large becomes the maximum.
        self.revision as u64
    }

    /// The id of the store to which the token's user belongs. Each store has its own users, but all
    /// stores share one signing key. So the signature alone does not identify the store.
    #[must_use]
    pub fn store(&self) -> u64 {
        self.store.map_or(DEFAULT.0, |store| store as u64)
    }

    /// Whether the token is valid now. A token without an expiry time never expires.
    #[must_use]
    pub fn are_valid_now(&self) -> bool {
        let now = utc::now().as_secs_f64();
        self.expires.is_none_or(|end| now < end) && self.begins.is_none_or(|begin| now >= begin)
    }
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// Extensions that the recipient must understand. This code supports no extensions.
    crit: Option<IgnoredAny>,
}

fn decoded<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

impl Jwt {
    /// Reads the key files.
    ///
    /// # Errors
    /// See [`JwtError`].
    pub fn new(settings: JwtSettings) -> Result<Self, JwtError> {
        let method = ALL.iter().find(|method| method.name == settings.method);
        let method = method.ok_or(JwtError::Method)?;
        let family = method.family;
        let has_no = |path: &Path, kind| JwtError::Key { path: path.to_owned(), kind };
        let private = settings.private_key.as_deref().map(|path| Ok((path, read(path)?)));
        let private = private.transpose()?;
        if let Family::Hmac(algorithm) = family {
            let (path, file) = private.ok_or(JwtError::NoKey)?;
            if file.is_empty() {
                return Err(has_no(path, "private"));
            }
            let (signing, verifying) = keys::secret(algorithm, &file);
            return Ok(Self { method, signing: Some(signing), verifying, settings });
        }
        let (signing, own) = match private {
            Some((path, file)) => {
                let found = keys::private(family, &pem(path, &file)?)
                    .ok_or_else(|| has_no(path, "private"))?;
                (Some(found.0), Some(found.1))
            }
            None => (None, None),
        };
        let given = match settings.public_key.as_deref() {
            Some(path) => {
                let found = keys::public(family, &pem(path, &read(path)?)?);
                Some(found.ok_or_else(|| has_no(path, "public"))?)
            }
            None => None,
        };
        let public = match (own, given) {
            (None, None) => return Err(JwtError::NoKey),
            (Some(own), Some(given)) if own != given => return Err(JwtError::Mismatch),
            (Some(public), _) | (None, Some(public)) => public,
        };
        // This call can fail even if the public key has the correct form, because its bytes might
        // not be a point on the curve.
        let verifying = keys::verifying(family, public).ok_or(JwtError::NoKey)?;
        Ok(Self { method, signing, verifying, settings })
    }

    /// Returns a warning if the private key file is world-readable. Anyone who reads the key can
    /// forge tokens for any user.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        self.settings.private_key.as_deref().and_then(conclave_tls::open_key_warning)
    }

    /// Signs a token for a user of the store `default`. Returns `None` if only the public key is
    /// known.
    #[must_use]
    pub fn issue(&self, user: &str, auth_revision: u64) -> Option<String> {
        self.issue_in(DEFAULT.0, user, auth_revision)
    }

    /// Signs a token for a user of the store with this id. Returns `None` if only the public key is
    /// known.
    #[must_use]
    pub fn issue_in(&self, store: u64, user: &str, auth_revision: u64) -> Option<String> {
        let signing = self.signing.as_ref()?;
        let header = json!({"alg": self.method.name, "typ": "JWT"});
        let expires = utc::now().saturating_add(self.settings.ttl).as_secs();
        let mut claims = json!({"username": user, "revision": auth_revision, "exp": expires});
        if store != DEFAULT.0 {
            claims["conclave_store"] = store.into();
        }
        let [header, claims] =
            [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = format!("{header}.{claims}");
        let signature = URL_SAFE_NO_PAD.encode(signing.sign(signed.as_bytes())?);
        Some(format!("{signed}.{signature}"))
    }

    /// Returns the claims of a token, or `None` if the token is not valid now. A token is also
    /// invalid if its signature was not made with this method and key.
    #[must_use]
    pub fn verify(&self, token: &[u8]) -> Option<Claims> {
        let (signed, signature) = std::str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let Header { alg, crit } = decoded(header)?;
        // Accept only the configured method. If the token's header could select HMAC, an attacker
        // could sign the token with the public key as the secret.
        if alg != self.method.name || crit.is_some() {
            return None;
        }
        let claims: Claims = decoded(claims)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        // Check the token's period of validity first, because this is much faster than the check of
        // the signature.
        let is_valid =
            claims.are_valid_now() && self.verifying.verify(signed.as_bytes(), &signature);
        is_valid.then_some(claims)
    }
}

/// The text of a key in PEM form. The secret of HMAC is no text: each of its bytes counts.
fn pem(path: &Path, file: &[u8]) -> Result<Vec<u8>, JwtError> {
    let failed = |why| JwtError::File { path: path.to_owned(), source: std::io::Error::other(why) };
    Ok(text::decode(file, Alphabet::Ascii).map_err(failed)?.into())
}

fn read(path: &Path) -> Result<Vec<u8>, JwtError> {
    let mut content = Vec::new();
    let file = std::fs::File::open(path);
    match file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content)) {
        Ok(_) => Ok(content),
        Err(source) => Err(JwtError::File { path: path.to_owned(), source }),
    }
}
