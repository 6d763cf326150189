//! Reads names, dates and serial numbers from certificates and revocation lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use conclave_platform::clock;
use ring::digest::{SHA256, digest};
use rustls::pki_types::{AlgorithmIdentifier, CertificateDer, CertificateRevocationListDer};
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner, Version};
use x509_cert::crl::RevokedCert;
use x509_cert::der::asn1::{Any, AnyRef, BmpString, ObjectIdentifier};
use x509_cert::der::oid::db::{DB, rfc5912};
use x509_cert::der::{self, DateTime, Decode, Encode, Tag, Tagged};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, KeyUsage, SubjectAltName, SubjectKeyIdentifier,
};
use x509_cert::spki::AlgorithmIdentifierOwned;

use crate::algorithms::{ALGORITHMS, KEYS, rsa_key};
use crate::{TlsError, files};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// The SHA-256 of a public key in DER form (`SubjectPublicKeyInfo`).
pub type KeyId = [u8; 32];

pub(crate) fn key_id(public_key: &[u8]) -> KeyId {
    let mut id = KeyId::default();
    id.copy_from_slice(digest(&SHA256, public_key).as_ref());
    id
}

/// A parsed certificate.
pub struct Certificate(CertificateInner<Raw>);

impl Certificate {
    /// Parses a certificate in DER form.
    ///
    /// # Errors
    /// Fails if the bytes are not a certificate.
    pub fn parse(bytes: &[u8]) -> Result<Self, der::Error> {
        CertificateInner::from_der(bytes).map(Self)
    }

    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or holds no certificate.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let chain = files::read_certificates(path)?;
        Self::parse(&chain[0]).map_err(|error| files::malformed(path, &error))
    }

    fn fields(&self) -> &TbsCertificateInner<Raw> {
        self.0.tbs_certificate()
    }

    /// The common name of the subject. `None` if the name is missing or empty. If the subject has
    /// several common names, returns the last one, as Go does.
    #[must_use]
    pub fn common_name(&self) -> Option<String> {
        let last = self.fields().subject().iter().filter(|part| part.oid == COMMON_NAME).last()?;
        let text = match last.value.tag() {
            Tag::BmpString => BmpString::from_ucs2(last.value.value()).ok()?.to_string(),
            Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString => {
                String::from_utf8(last.value.value().to_vec()).ok()?
            }
            _ => return None,
        };
        (!text.is_empty()).then_some(text)
    }

    /// The host names and IP addresses of the certificate. A host name can start with `*.`.
    ///
    /// # Errors
    /// Fails if the certificate has a malformed list of names.
    pub fn hosts(&self) -> Result<(Vec<String>, Vec<IpAddr>), der::Error> {
        let names = self.fields().get_extension::<SubjectAltName>()?;
        let (mut hosts, mut addresses) = (Vec::new(), Vec::new());
        for name in names.map(|(_, names)| names.0).unwrap_or_default() {
            match name {
                GeneralName::DnsName(host) => hosts.push(host.to_string()),
                GeneralName::IpAddress(bytes) => {
                    let four = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                    let sixteen = <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                    let malformed = |_| Tag::OctetString.value_error();
                    addresses.push(four.or(sixteen).map_err(malformed)?);
                }
                _ => {}
            }
        }
        Ok((hosts, addresses))
    }

    /// The owner of the certificate, for example `CN=alice,O=example`.
    #[must_use]
    pub fn subject(&self) -> String {
        self.fields().subject().to_string()
    }

    pub(crate) fn subject_and_issuer(&self) -> String {
        format!("{} from {}", self.subject(), self.fields().issuer())
    }

    /// Identifies the public key of the certificate.
    #[must_use]
    pub fn key_id(&self) -> KeyId {
        key_id(&self.fields().subject_public_key_info().to_der().unwrap_or_default())
    }

    /// Whether `other` has signed this certificate. Checks no dates and no constraints.
    #[must_use]
    pub fn is_issued_by(&self, other: &Self) -> bool {
        let key = other.fields().subject_public_key_info();
        let (bytes, signature) =
            (key.subject_public_key.raw_bytes(), self.0.signature().raw_bytes());
        self.has_issuer(other)
            && self.fields().to_der().is_ok_and(|signed| {
                ALGORITHMS.all.iter().any(|known| {
                    is_same(self.0.signature_algorithm(), known.signature_alg_id())
                        && is_same(&key.algorithm, known.public_key_alg_id())
                        && known.verify_signature(bytes, &signed, signature).is_ok()
                })
            })
    }

    /// The name of the issuer in DER form, and the identifier of the issuer's key.
    pub(crate) fn issuer(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let fields = self.fields();
        let found = fields.get_extension::<AuthorityKeyIdentifier>().ok().flatten();
        let identifier =
            found.and_then(|(_, found)| Some(found.key_identifier?.as_bytes().to_vec()));
        (fields.issuer().to_der().unwrap_or_default(), identifier)
    }

    /// The result of [`issuer`](Self::issuer) for the certificates that this one signs.
    pub(crate) fn as_issuer(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let fields = self.fields();
        let found = fields.get_extension::<SubjectKeyIdentifier>().ok().flatten();
        (
            fields.subject().to_der().unwrap_or_default(),
            found.map(|(_, found)| found.0.as_bytes().to_vec()),
        )
    }

    /// Whether the subject of `other` is the issuer of this certificate. Checks no signature.
    pub(crate) fn has_issuer(&self, other: &Self) -> bool {
        self.fields().issuer() == other.fields().subject()
    }

    /// Whether the certificate says `CA:TRUE`.
    pub(crate) fn has_ca_flag(&self) -> bool {
        let constraints = self.fields().get_extension::<BasicConstraints>();
        constraints.is_ok_and(|found| found.is_some_and(|(_, constraints)| constraints.ca))
    }

    /// The reason why the key or the signature of the certificate is not supported. Callers put the
    /// certificate's name before this text.
    pub(crate) fn why_unsupported(&self) -> Option<String> {
        let kind = self.0.signature_algorithm();
        // Nobody verifies the signature of a self-signed certificate.
        let is_supported = self.has_issuer(self)
            || ALGORITHMS.all.iter().any(|known| is_same(kind, known.signature_alg_id()));
        let remedy = match kind.oid {
            rfc5912::ID_RSASSA_PSS => " and a salt as long as the hash",
            _ => "",
        };
        self.why_unsupported_key().or_else(|| {
            let name = (!is_supported).then(|| name_of(kind.oid))?;
            Some(format!("has an unsupported signature ({name}): sign it with SHA-256{remedy}"))
        })
    }

    /// The reason why the key of the certificate is not supported.
    pub(crate) fn why_unsupported_key(&self) -> Option<String> {
        let key = self.fields().subject_public_key_info();
        let (kind, bytes) = (&key.algorithm, key.subject_public_key.raw_bytes());
        let name = if !ALGORITHMS.all.iter().any(|known| is_same(kind, known.public_key_alg_id())) {
            match kind.parameters.as_ref().and_then(|curve| curve.decode_as().ok()) {
                None if kind.oid == rfc5912::ID_EC_PUBLIC_KEY => {
                    "a curve without a name".to_owned()
                }
                curve => name_of(curve.unwrap_or(kind.oid)),
            }
        } else if kind.oid == rfc5912::RSA_ENCRYPTION && rsa_key(bytes).is_none() {
            "RSA of another size".to_owned()
        } else if kind.oid == rfc5912::ID_EC_PUBLIC_KEY && bytes.first() != Some(&4) {
            "a compressed point".to_owned()
        } else {
            return None;
        };
        Some(format!("has an unsupported key ({name}): use {KEYS}"))
    }

    /// Whether the certificate belongs to a certificate authority (CA), by Go's rules. X.509
    /// version 1 has no CA flag, so a version 1 certificate counts as a CA if its subject equals
    /// its issuer.
    pub(crate) fn may_sign(&self) -> bool {
        let fields = self.fields();
        if fields.version() == Version::V1 {
            return fields.subject() == fields.issuer();
        }
        let usage = fields.get_extension::<KeyUsage>();
        self.has_ca_flag()
            && usage.is_ok_and(|found| found.is_none_or(|(_, usage)| usage.key_cert_sign()))
    }

    pub(crate) fn serial(&self) -> &[u8] {
        self.fields().serial_number().as_bytes()
    }

    /// The start and the end of the time in which the certificate is valid.
    pub(crate) fn validity(&self) -> [SystemTime; 2] {
        let validity = self.fields().validity();
        [validity.not_before, validity.not_after].map(|time| time.to_system_time())
    }

    /// The end of the time in which the certificate is valid.
    #[must_use]
    pub fn expires(&self) -> SystemTime {
        self.validity()[1]
    }

    /// The reason why the certificate is not valid at the current time, or `None` if it is valid.
    /// Callers put the certificate's name before this text to form a message.
    #[must_use]
    pub fn why_not_now(&self) -> Option<String> {
        let (now, validity) = (clock::wall(), self.fields().validity());
        if now > validity.not_after.to_system_time() {
            Some(format!("expired at {}", validity.not_after))
        } else if now < validity.not_before.to_system_time() {
            Some(format!("is not valid before {}", validity.not_before))
        } else {
            None
        }
    }
}

fn is_same(found: &AlgorithmIdentifierOwned, known: AlgorithmIdentifier) -> bool {
    Any::encode_from(found).is_ok_and(|found| found.value() == known.as_ref())
}

fn name_of(oid: ObjectIdentifier) -> String {
    DB.by_oid(&oid).map_or_else(|| oid.to_string(), str::to_owned)
}

/// Formats seconds since 1970 as a date.
pub(crate) fn date(seconds: u64) -> String {
    let time = UNIX_EPOCH + std::time::Duration::from_secs(seconds);
    DateTime::try_from(time).map_or_else(|_| format!("second {seconds}"), |date| date.to_string())
}

/// The serial numbers of revoked certificates, each with the names of the issuers that list it,
/// and the revoked keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revoked(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>, BTreeSet<KeyId>);

impl Revoked {
    pub(crate) fn of_keys(keys: Vec<KeyId>) -> Self {
        Self(BTreeMap::new(), keys.into_iter().collect())
    }

    /// Adds the serial numbers from a revocation list.
    ///
    /// # Errors
    /// Fails if the list is malformed.
    pub(crate) fn add(
        &mut self,
        list: &CertificateRevocationListDer<'_>,
    ) -> Result<(), der::Error> {
        // `CertificateList` of `x509-cert` cannot read a list of version 1, which `openssl ca`
        // makes. Such a list has no field for its version.
        let [signed, _algorithm, _signature] = Vec::<AnyRef<'_>>::from_der(list)?[..] else {
            return Err(Tag::Sequence.value_error().into());
        };
        let fields: Vec<AnyRef<'_>> = signed.decode_as()?;
        let is_date =
            |field: &AnyRef<'_>| matches!(field.tag(), Tag::UtcTime | Tag::GeneralizedTime);
        let issuer = fields.iter().take_while(|field| !is_date(field)).last();
        let issuer = issuer.ok_or(Tag::Sequence.value_error())?.to_der()?;
        // The entries follow the dates.
        let last_date = fields.iter().rposition(is_date).ok_or(Tag::Sequence.value_error())?;
        for entries in
            fields[last_date + 1..].iter().filter(|field| !field.tag().is_context_specific())
        {
            let entries: Vec<RevokedCert> = entries.decode_as()?;
            for serial in entries.iter().map(|entry| entry.serial_number.as_bytes().to_vec()) {
                self.0.entry(serial).or_default().insert(issuer.clone());
            }
        }
        Ok(())
    }

    /// Like [`has_any`](Self::has_any), but a list applies only to the issuers of its own name.
    /// Independent authorities often use the same serial numbers.
    pub(crate) fn has_any_by_issuer<'a>(
        &self,
        mut certificates: impl Iterator<Item = &'a CertificateDer<'a>>,
    ) -> bool {
        let is_listed = |found: &Certificate| {
            self.0.get(found.serial()).is_some_and(|issuers| issuers.contains(&found.issuer().0))
        };
        !self.is_empty() && certificates.any(|der| self.has(der, is_listed))
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty() && self.1.is_empty()
    }

    /// People also write the fingerprint of a certificate in place of the hash of its key.
    fn has(&self, der: &[u8], is_listed: impl Fn(&Certificate) -> bool) -> bool {
        Certificate::parse(der).ok().is_none_or(|found| {
            is_listed(&found) || self.1.contains(&found.key_id()) || self.1.contains(&key_id(der))
        })
    }

    /// Whether one of these certificates is revoked. A malformed certificate counts as revoked. As
    /// in etcd, the issuer does not matter.
    pub(crate) fn has_any<'a>(
        &self,
        mut certificates: impl Iterator<Item = &'a CertificateDer<'a>>,
    ) -> bool {
        let is_listed = |found: &Certificate| self.0.contains_key(found.serial());
        !self.is_empty() && certificates.any(|der| self.has(der, is_listed))
    }
}

#[cfg(all(test, feature = "make"))]
mod tests {
    use super::*;
    use crate::{Subject, self_signed};

    #[test]
    fn names_that_cannot_be_read_are_an_error() {
        let mut bytes = self_signed(&Subject::new("", ["127.0.0.1"])).unwrap().der().unwrap();
        let hosts = Certificate::parse(&bytes).unwrap().hosts().unwrap();
        assert_eq!(hosts, (Vec::new(), vec![IpAddr::from([127, 0, 0, 1])]));
        let name = [0x87, 4, 127, 0, 0, 1];
        let at = bytes.windows(name.len()).position(|window| window == name).unwrap();
        bytes[at + 1] = 3;
        assert!(Certificate::parse(&bytes).unwrap().hosts().is_err());
    }
}
