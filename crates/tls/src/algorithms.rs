//! The signature algorithms that this crate verifies.
//!
//! The library `ring` verifies the common pairs of a key and a hash. The crates of RustCrypto
//! verify the remaining pairs.

use p256::ecdsa::signature::hazmat::PrehashVerifier;
use rsa::pkcs1::DecodeRsaPublicKey;
use rsa::pkcs8::AssociatedOid;
use rsa::sha2::{Digest, Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256};
use rsa::traits::PublicKeyParts;
use rustls::SignatureScheme as Scheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::alg_id::{
    ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512, RSA_ENCRYPTION,
};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};
use webpki::ring;

/// The algorithms for certificates (`all`), and for the handshake (`mapping`).
///
/// TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme fixes the hash but not
/// the curve. The other side prefers earlier schemes, so the slow scheme comes last.
pub(crate) static ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        &Pair(ECDSA_P256, ECDSA_SHA224, on_p256::<Sha224>),
        ring::ECDSA_P256_SHA256,
        ring::ECDSA_P256_SHA384,
        &P256_SHA512,
        &Pair(ECDSA_P384, ECDSA_SHA224, on_p384::<Sha224>),
        ring::ECDSA_P384_SHA256,
        ring::ECDSA_P384_SHA384,
        &P384_SHA512,
        &Pair(ECDSA_P521, ECDSA_SHA224, on_p521::<Sha224>),
        &P521_SHA256,
        &P521_SHA384,
        &P521_SHA512,
        ring::ED25519,
        ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
        ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
        ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
        ring::RSA_PKCS1_2048_8192_SHA256,
        ring::RSA_PKCS1_2048_8192_SHA384,
        ring::RSA_PKCS1_2048_8192_SHA512,
        ring::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
        ring::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
        ring::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
        &Pair(RSA_ENCRYPTION, RSA_SHA224, with_rsa::<Sha224>),
        &Pair(RSA_ENCRYPTION, RSA_SHA512_224, with_rsa::<Sha512_224>),
        &Pair(RSA_ENCRYPTION, RSA_SHA512_256, with_rsa::<Sha512_256>),
    ],
    mapping: &[
        (
            Scheme::ECDSA_NISTP384_SHA384,
            &[ring::ECDSA_P384_SHA384, ring::ECDSA_P256_SHA384, &P521_SHA384],
        ),
        (
            Scheme::ECDSA_NISTP256_SHA256,
            &[ring::ECDSA_P256_SHA256, ring::ECDSA_P384_SHA256, &P521_SHA256],
        ),
        (Scheme::ED25519, &[ring::ED25519]),
        (Scheme::RSA_PSS_SHA512, &[ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY]),
        (Scheme::RSA_PSS_SHA384, &[ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY]),
        (Scheme::RSA_PSS_SHA256, &[ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
        (Scheme::RSA_PKCS1_SHA512, &[ring::RSA_PKCS1_2048_8192_SHA512]),
        (Scheme::RSA_PKCS1_SHA384, &[ring::RSA_PKCS1_2048_8192_SHA384]),
        (Scheme::RSA_PKCS1_SHA256, &[ring::RSA_PKCS1_2048_8192_SHA256]),
        (Scheme::ECDSA_NISTP521_SHA512, &[&P521_SHA512, &P384_SHA512, &P256_SHA512]),
    ],
};

/// The supported keys, for error messages.
pub(crate) const KEYS: &str = "RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";

const P256_SHA512: Pair = Pair(ECDSA_P256, ECDSA_SHA512, on_p256::<Sha512>);
const P384_SHA512: Pair = Pair(ECDSA_P384, ECDSA_SHA512, on_p384::<Sha512>);
const P521_SHA256: Pair = Pair(ECDSA_P521, ECDSA_SHA256, on_p521::<Sha256>);
const P521_SHA384: Pair = Pair(ECDSA_P521, ECDSA_SHA384, on_p521::<Sha384>);
const P521_SHA512: Pair = Pair(ECDSA_P521, ECDSA_SHA512, on_p521::<Sha512>);

/// 1.2.840.10045.4.3.1
const ECDSA_SHA224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x01");
/// 1.2.840.113549.1.1.14
const RSA_SHA224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0e\x05\x00");
/// 1.2.840.113549.1.1.15
const RSA_SHA512_224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0f\x05\x00");
/// 1.2.840.113549.1.1.16
const RSA_SHA512_256: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x10\x05\x00");

/// Takes a public key, a message and a signature. Returns `None` if the signature is wrong.
type Verify = fn(&[u8], &[u8], &[u8]) -> Option<()>;

/// A kind of key, a kind of signature, and the function that verifies this pair.
#[derive(Debug)]
struct Pair(AlgorithmIdentifier, AlgorithmIdentifier, Verify);

impl SignatureVerificationAlgorithm for Pair {
    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }

    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.2(key, message, signature).ok_or(InvalidSignature)
    }
}

macro_rules! verify_on_curve {
    ($name:ident, $curve:ident) => {
        fn $name<H: Digest>(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
            let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
            let signature = $curve::ecdsa::Signature::from_der(signature).ok()?;
            key.verify_prehash(&H::digest(message), &signature).ok()
        }
    };
}
verify_on_curve!(on_p256, p256);
verify_on_curve!(on_p384, p384);
verify_on_curve!(on_p521, p521);

fn with_rsa<H: Digest + AssociatedOid>(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    rsa_key(key)?.pkcs1v15_verify::<H>(message, signature).ok()
}

/// Parses a public RSA key. `None` if the key is malformed, too short or too long.
pub(crate) fn rsa_key(bytes: &[u8]) -> Option<rsa::PublicKey> {
    let key = rsa::PublicKey::from_pkcs1_der(bytes).ok()?;
    (2048..=8192).contains(&(8 * key.size())).then_some(key)
}
