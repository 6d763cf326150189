//! Lets the library `webpki` check the first certificate of a chain (the *leaf*) by Go's rules.
//!
//! Go accepts three forms of a leaf that `webpki` refuses:
//!
//! - X.509 version 1, which `openssl x509 -req` makes,
//! - `CA:TRUE`, which `openssl req -x509` sets,
//! - a critical list of policies. Any policy is allowed, so this list restricts nothing.
//!
//! For such a leaf, `webpki` gets a copy with version 3 and without these two extensions. It makes
//! all its checks on the copy. Only the issuer's signature is verified with the original bytes. The
//! copy is derived from these bytes, so the signature covers every field of the copy. The copy is
//! never an authority, so it cannot be an issuer in a chain.

use std::sync::Arc;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, OtherError};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyUsage};
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::der::asn1::{Any, AnyRef};
use x509_cert::der::oid::db::rfc5280::{ID_CE_BASIC_CONSTRAINTS, ID_CE_CERTIFICATE_POLICIES};
use x509_cert::der::{Decode, Encode, Reader, SliceReader, Tag, TagNumber, Tagged};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::BasicConstraints;

use crate::algorithms::ALGORITHMS;
use crate::certificate::{Certificate, KeyId, key_id};

/// The extended key usage that allows every purpose.
const ANY_PURPOSE: [usize; 5] = [2, 5, 29, 37, 0];

/// The certificate of a server or client.
#[derive(Debug)]
pub(crate) struct Leaf<'a> {
    pub(crate) original: &'a CertificateDer<'a>,
    /// `None` if `webpki` accepts the form of the original.
    copy: Option<CertificateDer<'static>>,
}

impl<'a> Leaf<'a> {
    pub(crate) fn new(original: &'a CertificateDer<'a>) -> Self {
        Self { original, copy: copy_of(original) }
    }

    /// The certificate in a form that `webpki` accepts.
    pub(crate) fn readable(&self) -> &CertificateDer<'a> {
        self.copy.as_ref().unwrap_or(self.original)
    }

    /// Checks that a valid chain leads from this certificate to one of the `roots`. Returns the
    /// keys of its authorities, with the root last.
    pub(crate) fn check_chain(
        &self,
        issuers: &[CertificateDer<'_>],
        roots: &[TrustAnchor<'_>],
        purpose: KeyUsage,
        now: UnixTime,
    ) -> Result<Vec<KeyId>, CertificateError> {
        let parts = signed_part(self.readable()).zip(signed_part(self.original));
        let (copy, original) = parts.ok_or(CertificateError::BadEncoding)?;
        let all = ALGORITHMS.all.iter().map(|&algorithm| OnOriginal { algorithm, copy, original });
        let all: Vec<_> = all.collect();
        let all: Vec<&dyn SignatureVerificationAlgorithm> =
            all.iter().map(|algorithm| algorithm as _).collect();
        let leaf = EndEntityCert::try_from(self.readable()).map_err(convert)?;
        let path = leaf.verify_for_usage(&all, roots, issuers, now, OrAny(purpose), None, None);
        let path = path.map_err(convert)?;
        let root = AnyRef::new(Tag::Sequence, &path.anchor().subject_public_key_info);
        let root = root.and_then(|key| key.to_der()).map_err(|_| CertificateError::BadEncoding)?;
        let keys = path.intermediate_certificates().map(|it| key_id(&it.subject_public_key_info()));
        Ok(keys.chain([key_id(&root)]).collect())
    }

    /// Checks that the certificate is valid for a host.
    pub(crate) fn check_host(&self, host: &ServerName<'_>) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(self.readable())?;
        rustls::client::verify_server_name(&parsed, host).or_else(|error| {
            // `webpki` ignores a wildcard with only one label after the star, such as `*.etcd`.
            let ServerName::DnsName(host) = host else { return Err(error) };
            match host.as_ref().trim_end_matches('.').split_once('.') {
                Some((_, domain)) if self.has_name(&format!("*.{domain}")) => Ok(()),
                _ => Err(error),
            }
        })
    }

    /// Whether this text is one of the certificate's host names. A star matches only a star.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let hosts = Certificate::parse(self.original).and_then(|own| own.hosts());
        hosts.is_ok_and(|(hosts, _)| hosts.iter().any(|host| host.eq_ignore_ascii_case(name)))
    }
}

fn copy_of(original: &[u8]) -> Option<CertificateDer<'static>> {
    let parsed = CertificateInner::<Raw>::from_der(original).ok()?;
    let known = parsed.tbs_certificate();
    let constraints = known.get_extension::<BasicConstraints>().ok()?;
    let is_authority = constraints.is_some_and(|(_, found)| found.ca);
    let is_kept = |extension: &&Extension| match extension.extn_id {
        ID_CE_BASIC_CONSTRAINTS => !is_authority,
        ID_CE_CERTIFICATE_POLICIES => !extension.critical,
        _ => true,
    };
    // `x509_cert` cannot change a certificate, so the copy is made from the encoded fields.
    let mut parts = Vec::<Any>::from_der(original).ok()?;
    let mut fields: Vec<Any> = parts.first()?.decode_as().ok()?;
    match (known.version(), known.extensions()) {
        (Version::V1, None) => {
            let version = tagged(0, &Version::V3)?;
            fields.retain(|field| field.tag() != version.tag());
            fields.insert(0, version);
        }
        (Version::V3, Some(extensions)) if !extensions.iter().all(|it| is_kept(&it)) => {
            let kept = Vec::from_iter(extensions.iter().filter(is_kept).cloned());
            *fields.last_mut()? = tagged(3, &kept)?;
        }
        _ => return None,
    }
    parts[0] = Any::encode_from(&fields).ok()?;
    Some(parts.to_der().ok()?.into())
}

/// The optional field of a certificate that has this number.
fn tagged(number: u32, value: &impl Encode) -> Option<Any> {
    let tag = Tag::ContextSpecific { constructed: true, number: TagNumber(number) };
    Any::new(tag, value.to_der().ok()?).ok()
}

/// The bytes of a certificate that its issuer signs.
fn signed_part(certificate: &[u8]) -> Option<&[u8]> {
    SliceReader::new(AnyRef::from_der(certificate).ok()?.value()).ok()?.tlv_bytes().ok()
}

/// An algorithm that verifies `original` when it is asked to verify `copy`.
#[derive(Debug)]
struct OnOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OnOriginal<'_> {
    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }

    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.copy { self.original } else { message };
        self.algorithm.verify_signature(key, message, signature)
    }
}

/// Requires a purpose, or [`ANY_PURPOSE`].
struct OrAny(KeyUsage);

impl ExtendedKeyUsageValidator for OrAny {
    fn validate(&self, purposes: webpki::KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        match self.0.validate(purposes) {
            Err(webpki::Error::RequiredEkuNotFoundContext(found))
                if found.present.iter().any(|purpose| *purpose == ANY_PURPOSE) =>
            {
                Ok(())
            }
            outcome => outcome,
        }
    }
}

/// Converts an error, so that `rustls` sends the matching alert to the other side.
fn convert(error: webpki::Error) -> CertificateError {
    use webpki::Error as Found;
    match error {
        Found::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Found::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Found::InvalidCertValidity => CertificateError::Expired,
        Found::UnknownIssuer => CertificateError::UnknownIssuer,
        // The second error means that an authority has the issuer's name, but another kind of key.
        Found::InvalidSignatureForPublicKey
        | Found::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            CertificateError::BadSignature
        }
        Found::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
