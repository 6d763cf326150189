//! Explains why a handshake failed, in one line for an operator.

use std::fmt;
use std::io;

use rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, OtherError, PeerIncompatible,
};

use crate::certificate::date;

/// Why a handshake failed.
#[derive(Debug)]
pub struct Failure {
    text: String,
    /// Whether the other side closed the connection without giving a reason.
    gone: bool,
    is_own_revoked: bool,
    pub(crate) certificate: Option<String>,
}

impl Failure {
    /// Whether the other side closed the connection during the handshake without giving a reason.
    /// Port scans and load balancers often do this.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.gone
    }

    /// The names in the client's certificate, if it has presented one. Nothing has verified them.
    #[doc(hidden)]
    #[must_use]
    pub fn certificate(&self) -> Option<&str> {
        self.certificate.as_deref()
    }

    pub(crate) fn because(text: impl Into<String>) -> Self {
        Self { text: text.into(), gone: false, is_own_revoked: false, certificate: None }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        let kind =
            if failure.gone { io::ErrorKind::UnexpectedEof } else { io::ErrorKind::InvalidData };
        Self::new(kind, failure)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(inner) => {
                Self { is_own_revoked: is_own_revoked(&error), ..Self::because(explain(inner)) }
            }
            None => Self { gone: true, ..Self::because(format!("connection lost: {error}")) },
        }
    }
}

/// Whether the other side has ended a connection because this side's certificate is revoked. In
/// TLS 1.3, a client learns this only when it reads.
#[doc(hidden)]
#[must_use]
pub fn is_own_revoked(error: &io::Error) -> bool {
    let Some(inner) = error.get_ref() else { return false };
    inner.downcast_ref::<Failure>().is_some_and(|failure| failure.is_own_revoked)
        || matches!(
            inner.downcast_ref(),
            Some(Error::AlertReceived(AlertDescription::CertificateRevoked))
        )
}

fn explain(error: &Error) -> String {
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side speaks plain text, and this connection needs TLS (https://)".to_owned()
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::NoCertificatesPresented => {
            "the other side presented no certificate, and this one asks for one".to_owned()
        }
        Error::InvalidCertificate(problem) => certificate_text(problem),
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon
            | PeerIncompatible::NoCertificateRequestSignatureSchemesInCommon,
        ) => "both sides have no cipher suite in common".to_owned(),
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::Tls13RequiredForQuic
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
            | PeerIncompatible::SupportedVersionsExtensionRequired,
        ) => "both sides have no TLS version in common".to_owned(),
        other => other.to_string(),
    }
}

pub(crate) fn certificate_text(problem: &CertificateError) -> String {
    match problem {
        // `BadSignature` also means an untrusted issuer: the issuer has the name of a trusted
        // authority, but a different key. This happens when someone recreates an authority with a
        // new key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the other side's certificate is not signed by a trusted authority".to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the other side's certificate expired at {}", date(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            let not_before = date(not_before.as_secs());
            format!("the other side's certificate is not valid before {not_before}")
        }
        CertificateError::Revoked => "the other side's certificate is revoked".to_owned(),
        // This error comes from our own check of the allowed names, not from the TLS library.
        CertificateError::NotValidForName => {
            "client certificate authentication failed: it has none of the allowed names".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "the other side's certificate is valid for {}, not {}",
            names(presented),
            expected.to_str()
        ),
        CertificateError::InvalidPurposeContext { .. } | CertificateError::InvalidPurpose => {
            "the other side's certificate is not made for this purpose (extended key usage)"
                .to_owned()
        }
        CertificateError::Other(why) => {
            format!("the other side's certificate is not accepted: {}", cause(why))
        }
        other => format!("the other side's certificate is not accepted: {other}"),
    }
}

/// Explains an error for which `rustls` has no variant of its own.
pub(crate) fn cause(error: &OtherError) -> String {
    use webpki::Error as Found;
    let text = match error.0.downcast_ref() {
        Some(Found::UnsupportedCriticalExtension) => {
            "it or its issuer has a critical extension that is not supported"
        }
        Some(Found::EndEntityUsedAsCa | Found::UnsupportedCertVersion) => {
            "each issuer in its chain needs X.509 version 3 and CA:TRUE"
        }
        Some(Found::NameConstraintViolation | Found::MalformedDnsIdentifier) => {
            "it has a name that the name constraints of its authority do not allow"
        }
        Some(Found::PathLenConstraintViolated) => "its chain is longer than an authority allows",
        Some(Found::UnsupportedSignatureAlgorithmContext(_)) => "its signature is not supported",
        _ => return error.to_string(),
    };
    text.to_owned()
}

/// Lists the names of a certificate for an operator. `rustls` gives each name in the form
/// `DnsName("db")`.
fn names(presented: &[String]) -> String {
    let name = |shown: &String| {
        let inner = shown.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
        inner.unwrap_or(shown).trim_matches('"').to_owned()
    };
    if presented.is_empty() {
        return "no name (it lacks subjectAltName)".to_owned();
    }
    presented.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Returns Go's text for an alert that the other side sent.
fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("{other:?}"),
    };
    text.to_owned()
}
