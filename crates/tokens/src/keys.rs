//! Reads the keys of JSON web tokens from PEM files, in all forms that OpenSSL writes.

use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use ring::{hmac, rsa};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, OctetStringRef};
use x509_cert::der::{self, Decode as _, Reader, SliceReader, TagMode, TagNumber};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use super::signatures::{CURVE_P521, Family, SigningKey, VerifyingKey};

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const ELLIPTIC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

/// Creates the keys of an HMAC method. As in etcd, the whole file is the secret.
pub(super) fn secret(algorithm: &hmac::Algorithm, file: &[u8]) -> (SigningKey, VerifyingKey) {
    let key = hmac::Key::new(*algorithm, file);
    (SigningKey::Hmac(key.clone()), VerifyingKey::Hmac(key))
}

/// Reads a private key, and the bytes of its public key. `None` if the file has no private key for
/// the signature algorithms in `family`.
pub(super) fn private(family: Family, pem: &[u8]) -> Option<(SigningKey, Vec<u8>)> {
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    match family {
        Family::Rsa(encoding, _) => {
            let pair = match &key {
                PrivateKeyDer::Pkcs1(key) => rsa::KeyPair::from_der(key.secret_pkcs1_der()),
                _ => rsa::KeyPair::from_pkcs8(key.secret_der()),
            };
            let pair = pair.ok()?;
            let public = pair.public().as_ref().to_vec();
            Some((SigningKey::Rsa(pair, encoding), public))
        }
        Family::Ecdsa(algorithm, ..) => {
            let Elliptic { number, public } = Elliptic::read(&key)?;
            let random = SystemRandom::new();
            let pair =
                EcdsaKeyPair::from_private_key_and_public_key(algorithm, &number, &public, &random);
            Some((SigningKey::Ecdsa(pair.ok()?), public))
        }
        Family::P521 => {
            let Elliptic { number, public } = Elliptic::read(&key)?;
            let key = p521::ecdsa::SigningKey::from_slice(&number).ok()?;
            let own = key.verifying_key().to_sec1_point(false);
            (own.as_bytes() == public).then_some((SigningKey::P521(key), public))
        }
        Family::Ed25519 => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_der()).ok()?;
            let public = pair.public_key().as_ref().to_vec();
            Some((SigningKey::Ed25519(pair), public))
        }
        Family::Hmac(_) => None,
    }
}

/// Reads the bytes of a public key from a PEM file that contains a `PUBLIC KEY` section or a
/// certificate. `None` if the file has no public key for the signature algorithms in `family`.
pub(super) fn public(family: Family, pem: &[u8]) -> Option<Vec<u8>> {
    let info = match SubjectPublicKeyInfoDer::from_pem_slice(pem) {
        Ok(info) => SubjectPublicKeyInfoOwned::from_der(&info).ok()?,
        Err(_) => {
            let certificate = CertificateDer::from_pem_slice(pem).ok()?;
            let certificate = CertificateInner::<Raw>::from_der(&certificate).ok()?;
            certificate.tbs_certificate().subject_public_key_info().clone()
        }
    };
    let curve = info.algorithm.parameters.as_ref();
    let curve = curve.and_then(|curve| curve.decode_as::<ObjectIdentifier>().ok());
    let is_expected = match (family, info.algorithm.oid) {
        (Family::Rsa(..), RSA) | (Family::Ed25519, ED25519) => true,
        (Family::Ecdsa(.., expected), ELLIPTIC) => curve == Some(expected),
        (Family::P521, ELLIPTIC) => curve == Some(CURVE_P521),
        _ => false,
    };
    info.subject_public_key.as_bytes().filter(|_| is_expected).map(<[u8]>::to_vec)
}

/// Creates a verifying key from the bytes of a public key.
pub(super) fn verifying(family: Family, public: Vec<u8>) -> Option<VerifyingKey> {
    let algorithm = match family {
        Family::Rsa(_, algorithm) | Family::Ecdsa(_, algorithm, _) => algorithm,
        Family::Ed25519 => &signature::ED25519,
        Family::P521 => {
            let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(&public).ok()?;
            return Some(VerifyingKey::P521(Box::new(key)));
        }
        Family::Hmac(_) => return None,
    };
    Some(VerifyingKey::Public(UnparsedPublicKey::new(algorithm, public)))
}

/// A private key for an elliptic curve, as the file contains it.
struct Elliptic {
    number: Vec<u8>,
    public: Vec<u8>,
}

impl Elliptic {
    fn read(key: &PrivateKeyDer<'_>) -> Option<Self> {
        match key {
            PrivateKeyDer::Sec1(key) => Self::parse(key.secret_sec1_der()).ok(),
            PrivateKeyDer::Pkcs8(key) => Self::parse(inner(key.secret_pkcs8_der()).ok()?).ok(),
            _ => None,
        }
    }

    /// Parses an `ECPrivateKey` (RFC 5915).
    fn parse(encoded: &[u8]) -> der::Result<Self> {
        SliceReader::new(encoded)?.sequence(|fields| {
            let _version: u8 = fields.decode()?;
            let number: &OctetStringRef = fields.decode()?;
            let _curve: Option<ObjectIdentifier> =
                fields.context_specific(TagNumber(0), TagMode::Explicit)?;
            let public: Option<BitStringRef<'_>> =
                fields.context_specific(TagNumber(1), TagMode::Explicit)?;
            let public = public.and_then(|public| public.as_bytes()).unwrap_or_default();
            Ok(Self { number: number.as_bytes().to_vec(), public: public.to_vec() })
        })
    }
}

/// Returns the key inside a `PrivateKeyInfo` (RFC 5208).
fn inner(encoded: &[u8]) -> der::Result<&[u8]> {
    SliceReader::new(encoded)?.sequence(|fields| {
        let _version: u8 = fields.decode()?;
        let _algorithm: AnyRef<'_> = fields.decode()?;
        let key: &OctetStringRef = fields.decode()?;
        // Skip the remaining fields, which can contain attributes.
        let _ = fields.read_slice(fields.remaining_len())?;
        Ok(key.as_bytes())
    })
}
