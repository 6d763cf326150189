//! Checks the certificate of the other side: issuer, dates, revocation and names.
//!
//! The TLS library checks the chain. This module adds the checks of the revocation list and of the
//! allowed names. Like Go, it also accepts a certificate that is itself in the file of trusted
//! authorities, for example a self-signed certificate from `openssl req -x509`.
//!
//! The library treats every root certificate as an authority. So this module uses a certificate
//! from the file as a root only if it is valid now and may sign other certificates. `Checks::new`
//! handles the special case of a file without such a certificate.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use thiserror::Error as ThisError;

use crate::TlsError;
use crate::certificate::{Certificate, Revoked};
use crate::files::{Contents, VERSION_1};
use crate::settings::{Names, Trust};

/// The other side's certificate has version 1 of X.509.
#[derive(Debug, ThisError)]
#[error("it {}", VERSION_1)]
struct OldVersion;

/// The checks that the TLS library does not make. Both servers and clients use these checks.
#[derive(Debug)]
struct Checks {
    /// The certificates in the file of trusted authorities.
    listed: Vec<CertificateDer<'static>>,
    /// Whether the file of trusted authorities contains an authority that is valid now. Also true
    /// if the operating system's list is used instead of a file.
    has_authority: bool,
    revoked: Revoked,
    names: Names,
}

impl Checks {
    /// Reads the trusted authorities from the file. If the settings specify no file, reads the
    /// operating system's list.
    fn new(contents: &Contents, trust: &Trust) -> Result<(RootCertStore, Self), TlsError> {
        let mut roots = RootCertStore::empty();
        let (listed, has_authority) = match contents.authorities()? {
            None => {
                let found = rustls_native_certs::load_native_certs();
                roots.add_parsable_certificates(found.certs);
                if roots.is_empty() {
                    let why = found.errors.first().map_or(String::new(), |why| format!(" ({why})"));
                    return Err(TlsError::NoSystemRoots(why));
                }
                (Vec::new(), true)
            }
            Some(listed) => {
                let is_authority = |bytes: &&CertificateDer<'_>| {
                    // A malformed certificate also counts as an authority here, so that `rustls`
                    // sees it. `rustls` refuses it with an error that explains what is wrong.
                    Certificate::parse(bytes)
                        .map_or(true, |found| found.may_sign() && found.why_not_now().is_none())
                };
                let authorities: Vec<_> = listed.iter().filter(is_authority).collect();
                let has_authority = !authorities.is_empty();
                // `rustls` refuses an empty list of authorities. So if the file has no valid
                // authority, give all certificates of the file to `rustls`. This is safe: in this
                // case, `judge` accepts only an exact match with a certificate in the file.
                let known = if has_authority { authorities } else { listed.iter().collect() };
                for bytes in known {
                    let added = roots.add(bytes.clone());
                    added.map_err(|error| contents.broken_authority(&error))?;
                }
                (listed, has_authority)
            }
        };
        let (revoked, names) = (contents.revoked()?, trust.names.clone());
        Ok((roots, Self { listed, has_authority, revoked, names }))
    }

    /// Decides whether to accept `own`, the other side's certificate. `judged` is the result of the
    /// check by `rustls`.
    fn judge(
        &self,
        judged: Result<(), Error>,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        if Certificate::parse(own).is_ok_and(|own| own.is_version_1()) {
            return Err(CertificateError::Other(OtherError(Arc::new(OldVersion))).into());
        }
        let judged = judged.and_then(|()| {
            if self.has_authority { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
        });
        match judged {
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::Other(_),
            )) if self.lists(own) => {}
            judged => judged?,
        }
        if self.revoked.has_any(std::iter::once(own).chain(issuers)) {
            return Err(CertificateError::Revoked.into());
        }
        // Here, `NotValidForName` means that the certificate has none of the allowed names. The
        // error has no other meaning, because `rustls` reports a wrong host with
        // `NotValidForNameContext`.
        if self.is_allowed(own) { Ok(()) } else { Err(CertificateError::NotValidForName.into()) }
    }

    /// Whether this certificate is itself in the file of trusted authorities, and is valid now.
    fn lists(&self, own: &CertificateDer<'_>) -> bool {
        self.listed.contains(own)
            && Certificate::parse(own).is_ok_and(|own| own.why_not_now().is_none())
    }

    fn is_allowed(&self, own: &CertificateDer<'_>) -> bool {
        match &self.names {
            Names::Any => true,
            Names::Common(names) => {
                let name = Certificate::parse(own).ok().and_then(|own| own.common_name());
                name.is_some_and(|name| names.contains(&name))
            }
            Names::Hosts(hosts) => {
                let Ok(own) = ParsedCertificate::try_from(own) else { return false };
                let has = |host: &String| {
                    ServerName::try_from(host.as_str())
                        .is_ok_and(|host| verify_server_name(&own, &host).is_ok())
                };
                hosts.iter().any(has)
            }
        }
    }
}

#[derive(Debug)]
struct Clients {
    library: Arc<dyn ClientCertVerifier>,
    checks: Checks,
}

/// The verifier for a server that asks its clients for certificates.
pub(crate) fn of_clients(
    contents: &Contents,
    trust: &Trust,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let (roots, checks) = Checks::new(contents, trust)?;
    let library = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(provider));
    let library = library.build().map_err(|error| Error::General(error.to_string()))?;
    Ok(Arc::new(Clients { library, checks }))
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.library.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let judged = self.library.verify_client_cert(own, issuers, now).map(|_| ());
        self.checks.judge(judged, own, issuers)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.library.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.library.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.library.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct Servers {
    /// The verifier of the TLS library, and the additional checks. `None` if the client accepts
    /// every certificate.
    checks: Option<(Arc<WebPkiServerVerifier>, Checks)>,
    provider: Arc<CryptoProvider>,
}

/// The verifier for a client. Without `trust`, the verifier accepts every server.
pub(crate) fn of_servers(
    contents: &Contents,
    trust: Option<&Trust>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let provider = Arc::clone(provider);
    let Some(trust) = trust else { return Ok(Arc::new(Servers { checks: None, provider })) };
    let (roots, checks) = Checks::new(contents, trust)?;
    let library = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let library = library.build().map_err(|error| Error::General(error.to_string()))?;
    Ok(Arc::new(Servers { checks: Some((library, checks)), provider }))
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some((library, checks)) = &self.checks {
            let judged = library.verify_server_cert(own, issuers, host, ocsp, now).map(|_| ());
            checks.judge(judged, own, issuers)?;
            // Check the host name here, because `rustls` may have skipped this check. `rustls`
            // stops at its first error, and `judge` ignores some of these errors.
            verify_server_name(&ParsedCertificate::try_from(own)?, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, own, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, own, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn a_certificate_of_version_1_has_its_own_line() {
        let old = include_bytes!("../testdata/version-1.pem");
        let old = CertificateDer::from_pem_slice(old).unwrap();
        let (listed, revoked) = (vec![old.clone()], Revoked::default());
        let checks = Checks { listed, has_authority: true, revoked, names: Names::Any };
        let why = std::io::Error::other(checks.judge(Ok(()), &old, &[]).unwrap_err());
        let why = crate::Failure::from(why).to_string();
        assert!(
            why.starts_with("the other side's certificate is not accepted: it has X.509 version 1"),
            "{why}"
        );
    }
}
