//! Checks the certificate of the other side: issuer, dates, revocation and names.
//!
//! The library `webpki` checks the chain. This module adds the checks of revocation and of the
//! allowed names. Like Go, it also accepts a certificate that is itself in the file of trusted
//! authorities, for example a self-signed certificate from `openssl req -x509`.
//!
//! The library treats every root certificate as an authority. So this module uses a certificate
//! from the file as a root only if it is valid now and may sign other certificates.

pub(crate) mod of_issuers;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::RootCertStore;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use thiserror::Error as ThisError;
use webpki::KeyUsage;

use crate::TlsError;
use crate::algorithms::ALGORITHMS;
use crate::certificate::{Certificate, KeyId, Revoked};
use crate::files::Contents;
use crate::leaf::Leaf;
use crate::settings::{Names, Trust};

/// A certificate of the other side's chain has a key or a signature that is not supported.
#[derive(Debug, ThisError)]
#[error("{subject} {why}")]
struct Unsupported {
    subject: String,
    why: String,
}

/// The conditions for the other side's certificate. Both servers and clients use them.
#[derive(Debug)]
pub(crate) struct Checks {
    /// The certificates in the file of trusted authorities.
    listed: Vec<CertificateDer<'static>>,
    /// The certificates that are trusted as issuers.
    roots: RootCertStore,
    /// The names that a server sends to its clients. A Go client presents its certificate only if
    /// the issuer has one of these names.
    hints: Vec<DistinguishedName>,
    revoked: Revoked,
    names: Names,
}

impl Checks {
    /// Reads the trusted authorities from the file. If the settings specify no file, reads the
    /// operating system's list.
    fn new(contents: &Contents, trust: &Trust) -> Result<Self, TlsError> {
        let (mut roots, mut others) = (RootCertStore::empty(), RootCertStore::empty());
        let listed = contents.authorities()?;
        if listed.is_none() {
            let found = rustls_native_certs::load_native_certs();
            roots.add_parsable_certificates(found.certs);
            if roots.is_empty() {
                let why = found.errors.first().map_or(String::new(), |why| format!(" ({why})"));
                return Err(TlsError::NoSystemRoots(why));
            }
        }
        let listed = listed.unwrap_or_default();
        for bytes in &listed {
            if is_authority(bytes) {
                roots.add(bytes.clone()).map_err(|error| contents.broken_authority(&error))?;
            } else {
                others.add_parsable_certificates([bytes.clone()]);
            }
        }
        let hints = [roots.subjects(), others.subjects()].concat();
        Ok(Self { listed, roots, hints, revoked: contents.revoked()?, names: trust.names.clone() })
    }

    /// Decides whether to accept `own`, the other side's certificate. Returns the keys of the
    /// authorities in its chain.
    fn judge(
        &self,
        own: &Leaf<'_>,
        issuers: &[CertificateDer<'_>],
        purpose: KeyUsage,
        now: UnixTime,
    ) -> Result<Vec<KeyId>, Error> {
        let path = match own.check_chain(issuers, &self.roots.roots, purpose, now) {
            Ok(path) => path,
            Err(error) if self.excuses(own.original, &error, now) => Vec::new(),
            Err(error) => {
                return Err(self
                    .unsupported(own.original, issuers, &error)
                    .unwrap_or(error)
                    .into());
            }
        };
        if self.revoked.has_any(std::iter::once(own.original).chain(issuers)) {
            return Err(CertificateError::Revoked.into());
        }
        // Here, `NotValidForName` means that the certificate has none of the allowed names. The
        // error has no other meaning, because `rustls` reports a wrong host with
        // `NotValidForNameContext`.
        if self.is_allowed(own) { Ok(path) } else { Err(CertificateError::NotValidForName.into()) }
    }

    /// Whether an error of the chain does not count, because the certificate is itself in the file
    /// of trusted authorities. It must be valid now. It must also have the right purpose, unless it
    /// is an authority.
    fn excuses(&self, own: &CertificateDer<'_>, error: &CertificateError, now: UnixTime) -> bool {
        let now = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        self.listed.contains(own)
            && Certificate::parse(own).is_ok_and(|own| {
                let [start, end] = own.validity();
                (start..=end).contains(&now)
                    && (*error != CertificateError::InvalidPurpose || own.has_ca_flag())
            })
    }

    /// Looks for an unsupported key or signature that explains an error. For example, `webpki`
    /// reports only a wrong signature if the key of an authority is too short.
    fn unsupported(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        error: &CertificateError,
    ) -> Option<CertificateError> {
        if !matches!(error, CertificateError::BadSignature | CertificateError::Other(_)) {
            return None;
        }
        let parse = |bytes: &CertificateDer<'_>| Certificate::parse(bytes).ok();
        let chain: Vec<_> = std::iter::once(own).chain(issuers).filter_map(parse).collect();
        let mut roots = self.listed.iter().filter_map(parse);
        let root = roots.find(|root| chain.iter().any(|issued| issued.has_issuer(root)));
        root.iter().chain(&chain).find_map(unsupported_form)
    }

    fn is_allowed(&self, own: &Leaf<'_>) -> bool {
        match &self.names {
            Names::Any => true,
            Names::Common(names) => {
                let name = Certificate::parse(own.original).ok().and_then(|own| own.common_name());
                name.is_some_and(|name| names.contains(&name))
            }
            Names::Hosts(hosts) => {
                hosts.iter().any(|host| match ServerName::try_from(host.as_str()) {
                    Ok(host) => own.check_host(&host).is_ok(),
                    // As in Go, an allowed name such as `*.etcd` must match exactly.
                    Err(_) => own.has_name(host),
                })
            }
        }
    }
}

/// A malformed certificate also counts as an authority, so that `rustls` sees it. `rustls` refuses
/// it with an error that explains what is wrong.
fn is_authority(bytes: &CertificateDer<'_>) -> bool {
    Certificate::parse(bytes)
        .map_or(true, |found| found.may_sign() && found.why_not_now().is_none())
}

fn unsupported_form(certificate: &Certificate) -> Option<CertificateError> {
    let error = Unsupported { why: certificate.why_unsupported()?, subject: certificate.subject() };
    Some(CertificateError::Other(OtherError(Arc::new(error))))
}

/// Explains why the other side's signature of the handshake was refused.
fn unproven(own: &CertificateDer<'_>, error: Error) -> Error {
    Certificate::parse(own).ok().as_ref().and_then(unsupported_form).map_or(error, Error::from)
}

/// The verifier for a server that asks its clients for certificates.
pub(crate) fn of_clients(contents: &Contents, trust: &Trust) -> Result<Arc<Checks>, TlsError> {
    Ok(Arc::new(Checks::new(contents, trust)?))
}

impl ClientCertVerifier for Checks {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.judge(&Leaf::new(own), issuers, KeyUsage::client_auth(), now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, Leaf::new(own).readable(), signed, &ALGORITHMS)
            .map_err(|error| unproven(own, error))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, Leaf::new(own).readable(), signed, &ALGORITHMS)
            .map_err(|error| unproven(own, error))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// The conditions for servers. `None` if the client accepts every certificate.
#[derive(Debug)]
struct Servers(Option<Checks>);

/// The verifier for a client. Without `trust`, the verifier accepts every server.
pub(crate) fn of_servers(
    contents: &Contents,
    trust: Option<&Trust>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    Ok(Arc::new(Servers(trust.map(|trust| Checks::new(contents, trust)).transpose()?)))
}

/// The verifier for a client that trusts these certificates.
pub(crate) fn of_listed(listed: Vec<CertificateDer<'static>>) -> Arc<dyn ServerCertVerifier> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(listed.iter().filter(|it| is_authority(it)).cloned());
    let (hints, revoked, names) = Default::default();
    Arc::new(Servers(Some(Checks { listed, roots, hints, revoked, names })))
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(checks) = &self.0 {
            let own = Leaf::new(own);
            checks.judge(&own, issuers, KeyUsage::server_auth(), now)?;
            own.check_host(host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, Leaf::new(own).readable(), signed, &ALGORITHMS)
            .map_err(|error| unproven(own, error))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, Leaf::new(own).readable(), signed, &ALGORITHMS)
            .map_err(|error| unproven(own, error))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

#[cfg(test)]
#[cfg(feature = "make")]
mod tests;
