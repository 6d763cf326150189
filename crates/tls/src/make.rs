//! Makes certificates: either self-signed, or signed by an [`Authority`].

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use conclave_platform::clock;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::TlsError;
use crate::certificate::Certificate;
use crate::settings::Made;

/// The default lifetime of an authority.
const AUTHORITY_DAYS: i64 = 3650;

/// The time from the beginning of 1970 until this many days from now.
fn in_days(days: i64) -> Duration {
    let now = clock::since(UNIX_EPOCH).unwrap_or_default();
    Duration::from_secs(now.as_secs().saturating_add_signed(days.saturating_mul(86_400)))
}

/// The owner of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// The common name. Empty if there is none.
    pub common_name: String,
    /// Host names and IP addresses.
    pub hosts: Vec<String>,
    /// The start and the end of the certificate's validity, in days from now. A negative number
    /// means a day in the past.
    pub days: Range<i64>,
}

impl Subject {
    /// Creates a subject whose certificate is valid for a year.
    pub fn new<H: Into<String>>(
        common_name: impl Into<String>,
        hosts: impl IntoIterator<Item = H>,
    ) -> Self {
        let hosts = hosts.into_iter().map(Into::into).collect();
        Self { common_name: common_name.into(), hosts, days: -1..365 }
    }

    /// The parameters of a certificate that both a client and a server can use.
    fn params(&self) -> Result<CertificateParams, TlsError> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "conclave");
        if !self.common_name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, &*self.common_name);
        }
        params.not_before = date_time_ymd(1970, 1, 1) + in_days(self.days.start);
        params.not_after = date_time_ymd(1970, 1, 1) + in_days(self.days.end);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params)
    }
}

impl Made {
    /// The certificate in DER form.
    ///
    /// # Errors
    /// Fails if the PEM text holds no certificate.
    pub fn der(&self) -> Result<Vec<u8>, TlsError> {
        let found = CertificateDer::from_pem_slice(self.certificate.as_bytes());
        Ok(found.map_err(|_| rcgen::Error::CouldNotParseCertificate)?.to_vec())
    }

    /// Parses the certificate.
    ///
    /// # Errors
    /// Fails if the PEM text holds no certificate.
    pub fn parse(&self) -> Result<Certificate, TlsError> {
        let found = Certificate::parse(&self.der()?);
        Ok(found.map_err(|_| rcgen::Error::CouldNotParseCertificate)?)
    }
}

/// Makes a private key. This function does not use the default curve of `rcgen`, because handshakes
/// with that curve are many times slower.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Makes a private key in PEM form, for [`Authority::certify`].
#[doc(hidden)]
pub fn private_key() -> Result<String, TlsError> {
    Ok(new_key()?.serialize_pem())
}

/// The ends of a connection that can present a certificate.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Usage {
    Server,
    Client,
    Both,
}

/// Makes a self-signed certificate.
///
/// # Errors
/// Fails if one of the subject's hosts is not a valid name for a certificate.
pub fn self_signed(subject: &Subject) -> Result<Made, TlsError> {
    let key = new_key()?;
    let certificate = subject.params()?.self_signed(&key)?;
    Ok(Made { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Makes a certificate authority.
    ///
    /// # Errors
    /// Fails if the operating system gives no random numbers.
    pub fn new(name: &str) -> Result<Self, TlsError> {
        Self::for_days(name, AUTHORITY_DAYS)
    }

    /// Makes a certificate authority that expires after this number of days.
    ///
    /// # Errors
    /// Fails if the operating system gives no random numbers.
    pub fn for_days(name: &str, days: i64) -> Result<Self, TlsError> {
        Self::of(name, new_key()?, days)
    }

    /// Restores an authority from its name and its private key in PEM form. Certificates that the
    /// authority issued earlier stay valid.
    ///
    /// # Errors
    /// Fails if `key` holds no private key.
    pub fn with_key(name: &str, key: &str) -> Result<Self, TlsError> {
        Self::of(name, KeyPair::from_pem(key)?, AUTHORITY_DAYS)
    }

    /// Makes an intermediate authority below this one. Append its certificate to those that it
    /// issues, so that the other side can follow the chain.
    ///
    /// # Errors
    /// Fails if the operating system gives no random numbers.
    pub fn intermediate(&self, name: &str) -> Result<Self, TlsError> {
        let params = Self::params(name, AUTHORITY_DAYS)?;
        Ok(Self(CertifiedIssuer::signed_by(params, new_key()?, &self.0)?))
    }

    fn of(name: &str, key: KeyPair, days: i64) -> Result<Self, TlsError> {
        Ok(Self(CertifiedIssuer::self_signed(Self::params(name, days)?, key)?))
    }

    fn params(name: &str, days: i64) -> Result<CertificateParams, TlsError> {
        let mut params = Subject { days: -1..days, ..Subject::new(name, [""; 0]) }.params()?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.extended_key_usages.clear();
        Ok(params)
    }

    /// The authority's own certificate in PEM form.
    #[must_use]
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// The authority's own certificate in DER form.
    #[must_use]
    pub fn der(&self) -> Vec<u8> {
        self.0.der().to_vec()
    }

    /// The authority's private key in PEM form.
    #[must_use]
    pub fn key(&self) -> String {
        self.0.key().serialize_pem()
    }

    /// Makes a certificate that both a client and a server can use.
    ///
    /// # Errors
    /// Fails if one of the subject's hosts is not a valid name for a certificate.
    pub fn issue(&self, subject: &Subject) -> Result<Made, TlsError> {
        self.sign(subject.params()?)
    }

    /// Makes a certificate that only a client can use.
    ///
    /// # Errors
    /// Fails if one of the subject's hosts is not a valid name for a certificate.
    pub fn issue_client(&self, subject: &Subject) -> Result<Made, TlsError> {
        let mut params = subject.params()?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params)
    }

    /// Makes a certificate for an existing private key. Both are in PEM form.
    #[doc(hidden)]
    pub fn certify(&self, subject: &Subject, key: &str, usage: Usage) -> Result<String, TlsError> {
        let mut params = subject.params()?;
        match usage {
            Usage::Server => params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            Usage::Client => params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            Usage::Both => {}
        }
        params.use_authority_key_identifier_extension = true;
        // The default serial number depends only on the key, so a renewal would repeat it.
        let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
        let serial = random.map_err(|_| rcgen::Error::RingUnspecified)?.expose();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        Ok(params.signed_by(&KeyPair::from_pem(key)?, &self.0)?.pem())
    }

    /// The certificate identifies the authority's key. Python requires this, and a server then
    /// finds the authority at once among many of the same name.
    fn sign(&self, mut params: CertificateParams) -> Result<Made, TlsError> {
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.0)?;
        Ok(Made { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Makes a revocation list of these certificates, in PEM form.
    ///
    /// # Errors
    /// Fails if an element of `revoked` is not a certificate.
    pub fn revoke(&self, revoked: &[&Made]) -> Result<String, TlsError> {
        let now = date_time_ymd(1970, 1, 1) + in_days(0);
        let entry = |made: &&Made| {
            Ok::<_, TlsError>(RevokedCertParams {
                serial_number: SerialNumber::from_slice(made.parse()?.serial()),
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            })
        };
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: date_time_ymd(1970, 1, 1) + in_days(365),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect::<Result<_, _>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.0)?.pem()?)
    }
}
