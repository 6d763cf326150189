//! Reads private keys, and signs handshakes with them.
//!
//! The library `ring` signs with most keys. The crates of RustCrypto sign with the others:
//!
//! - keys on the curve P-521,
//! - keys on any curve whose file lacks the public key, as Java writes them,
//! - RSA keys with more than 4096 bits, or with an unusual size or exponent.

use std::fmt;
use std::sync::Arc;

use p256::ecdsa::signature::Signer as _;
use rsa::pkcs1::{DecodeRsaPrivateKey, EncodeRsaPublicKey};
use rsa::pkcs8::DecodePrivateKey;
use rsa::sha2::Sha256;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme as Scheme};

use crate::algorithms::{KEYS, rsa_key};

/// Reads the first private key of a PEM file.
///
/// # Errors
/// Returns a text that follows the name of the file in a message.
pub(crate) fn read(file: &[u8], provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, String> {
    // cfssl and some other tools write labels that no standard defines.
    let text = String::from_utf8_lossy(file);
    let text = ["Ed25519", "ED25519", "ECDSA"].iter().fold(text.into_owned(), |text, kind| {
        text.replace(&format!("{kind} PRIVATE KEY-----"), "PRIVATE KEY-----")
    });
    let labelled = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if text.contains("ENCRYPTED") => "is encrypted: store it without a password".to_owned(),
        pem::Error::NoItemsFound => "holds no private key in PEM form".to_owned(),
        error => format!("is malformed: {error}"),
    })?;
    // As in Go, the bytes determine the encoding, even if the label names another one.
    let bytes = labelled.secret_der();
    let detected = PrivateKeyDer::try_from(bytes).ok();
    detected
        .and_then(|key| provider.key_provider.load_private_key(key.clone_key()).ok())
        .or_else(|| {
            let readers = [on_p256, on_p384, on_p521, with_rsa];
            Some(Arc::new(readers.iter().find_map(|read| read(bytes))?) as _)
        })
        .ok_or_else(|| format!("holds a key that cannot be used: use {KEYS} (RSA with two primes)"))
}

type Sign = dyn Fn(Scheme, &[u8]) -> Option<Vec<u8>> + Send + Sync;

/// A key that `ring` cannot use.
#[derive(Clone)]
struct Key {
    algorithm: SignatureAlgorithm,
    /// The possible schemes. The key signs with the first one.
    schemes: &'static [Scheme],
    public: SubjectPublicKeyInfoDer<'static>,
    sign: Arc<Sign>,
}

macro_rules! read_on_curve {
    ($name:ident, $curve:ident, $id:ident, $scheme:ident) => {
        fn $name(bytes: &[u8]) -> Option<Key> {
            let key = $curve::ecdsa::SigningKey::from($curve::SecretKey::from_der(bytes).ok()?);
            Some(Key {
                algorithm: SignatureAlgorithm::ECDSA,
                schemes: &[Scheme::$scheme],
                public: public_key_to_spki(&alg_id::$id, key.verifying_key().to_sec1_point(false)),
                sign: Arc::new(move |_, message| {
                    let signature: $curve::ecdsa::Signature = key.try_sign(message).ok()?;
                    Some(signature.to_der().as_bytes().to_vec())
                }),
            })
        }
    };
}
read_on_curve!(on_p256, p256, ECDSA_P256, ECDSA_NISTP256_SHA256);
read_on_curve!(on_p384, p384, ECDSA_P384, ECDSA_NISTP384_SHA384);
read_on_curve!(on_p521, p521, ECDSA_P521, ECDSA_NISTP521_SHA512);

fn with_rsa(bytes: &[u8]) -> Option<Key> {
    let key = rsa::PrivateKey::from_pkcs8_der(bytes).ok();
    let key = key.or_else(|| rsa::PrivateKey::from_pkcs1_der(bytes).ok())?;
    let public = rsa::PublicKey::from(&key).to_pkcs1_der().ok()?;
    rsa_key(public.as_bytes())?;
    Some(Key {
        algorithm: SignatureAlgorithm::RSA,
        schemes: &[Scheme::RSA_PSS_SHA256, Scheme::RSA_PKCS1_SHA256],
        public: public_key_to_spki(&alg_id::RSA_ENCRYPTION, public.as_bytes()),
        sign: Arc::new(move |scheme, message| match scheme {
            Scheme::RSA_PSS_SHA256 => key.pss_sign::<Sha256>(message).ok(),
            _ => key.pkcs1v15_sign::<Sha256>(message).ok(),
        }),
    })
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("schemes", &self.schemes).finish_non_exhaustive()
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[Scheme]) -> Option<Box<dyn Signer>> {
        let chosen = self.schemes.iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(Self { schemes: std::slice::from_ref(chosen), ..self.clone() }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        (self.sign)(self.scheme(), message).ok_or_else(|| Error::General("cannot sign".to_owned()))
    }

    fn scheme(&self) -> Scheme {
        self.schemes[0]
    }
}
