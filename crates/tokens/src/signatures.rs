//! Implements the signing methods of JSON web tokens (RFC 7518 and RFC 8037).

use p521::ecdsa::signature::{Signer as _, Verifier as _};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::rsa;
use ring::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, RsaEncoding, UnparsedPublicKey,
    VerificationAlgorithm,
};
use x509_cert::der::asn1::ObjectIdentifier;

pub(super) struct Method {
    /// The name in a token's header.
    pub(super) name: &'static str,
    pub(super) family: Family,
}

/// The kind of keys that a signing method needs, and the method's algorithms.
#[derive(Clone, Copy)]
pub(super) enum Family {
    /// The same secret signs and verifies.
    Hmac(&'static hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm, ObjectIdentifier),
    Ed25519,
    /// ECDSA with the curve P-521. The library `ring` does not support this curve, so the library
    /// `p521` signs and verifies instead.
    P521,
}

/// The curve of ES512.
pub(super) const CURVE_P521: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.35");
const CURVE_P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");
const CURVE_P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");

const fn method(name: &'static str, family: Family) -> Method {
    Method { name, family }
}

/// All methods that etcd supports.
pub(super) static ALL: [Method; 13] = [
    method(
        "RS256",
        Family::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
    ),
    method(
        "RS384",
        Family::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
    ),
    method(
        "RS512",
        Family::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
    ),
    method("PS256", Family::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256)),
    method("PS384", Family::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384)),
    method("PS512", Family::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512)),
    method(
        "ES256",
        Family::Ecdsa(
            &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            &signature::ECDSA_P256_SHA256_FIXED,
            CURVE_P256,
        ),
    ),
    method(
        "ES384",
        Family::Ecdsa(
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            &signature::ECDSA_P384_SHA384_FIXED,
            CURVE_P384,
        ),
    ),
    method("ES512", Family::P521),
    method("EdDSA", Family::Ed25519),
    method("HS256", Family::Hmac(&hmac::HMAC_SHA256)),
    method("HS384", Family::Hmac(&hmac::HMAC_SHA384)),
    method("HS512", Family::Hmac(&hmac::HMAC_SHA512)),
];

/// The key with which a signing method signs tokens.
pub(super) enum SigningKey {
    Hmac(hmac::Key),
    Rsa(rsa::KeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    P521(p521::ecdsa::SigningKey),
}

/// The key with which a signing method verifies signatures.
pub(super) enum VerifyingKey {
    Hmac(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
    P521(Box<p521::ecdsa::VerifyingKey>),
}

impl SigningKey {
    /// Signs a message. Returns `None` if the operating system provides no random bytes.
    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self {
            Self::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).ok()?;
                signature
            }
            Self::Ecdsa(pair) => pair.sign(&random, message).ok()?.as_ref().to_vec(),
            Self::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
            Self::P521(key) => {
                let signature: p521::ecdsa::Signature = key.sign(message);
                signature.to_bytes().to_vec()
            }
        })
    }
}

impl VerifyingKey {
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Self::Public(key) => key.verify(message, signature).is_ok(),
            Self::P521(key) => p521::ecdsa::Signature::from_slice(signature)
                .is_ok_and(|signature| key.verify(message, &signature).is_ok()),
        }
    }
}
