//! Checks the client of one handshake against the file of trusted authorities and the [`Issuers`].

use std::sync::{Arc, OnceLock};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::KeyUsage;

use super::Checks;
use crate::certificate::KeyId;
use crate::issuers::{Chain, Issuers};
use crate::leaf::Leaf;

/// Maximum number of authorities that the thread of a handshake tries. Another thread tries the
/// rest.
const TRIED_MAX: usize = 2;
/// Maximum number of certificates that a client can present after its own. The client of a longer
/// chain is refused, because each certificate adds work for each candidate.
const CHAIN_MAX: usize = 6;

/// What a handshake has found out about its client.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The file of trusted authorities admits the client, through the authorities with these keys.
    Trusted(Vec<KeyId>),
    /// One of the [`Issuers`] admits the client.
    Issued(KeyId),
    /// Nothing is verified yet. The server must search before it reads from the connection.
    Open,
}

#[derive(Debug)]
pub(crate) struct OfIssuers {
    pub(crate) checks: Arc<Checks>,
    pub(crate) issuers: Arc<Issuers>,
    /// Whether the clients of `issuers` are admitted or refused.
    pub(crate) admits: bool,
    pub(crate) verdict: OnceLock<Verdict>,
    /// The client's own certificate, for the log of refusals.
    pub(crate) presented: OnceLock<Vec<u8>>,
}

impl OfIssuers {
    fn judge(&self, chain: &Chain<'_>) -> Result<Verdict, Error> {
        if self.issuers.refuses_certificate(chain.leaf.original) {
            return Err(CertificateError::Revoked.into());
        }
        let purpose = KeyUsage::client_auth();
        let path = self.checks.judge(&chain.leaf, chain.issuers, purpose, chain.now);
        let refusal = match path.map(|path| chain.complete(path)) {
            Ok(path) => match self.issuers.nearest(chain, &path)? {
                None => return Ok(Verdict::Trusted(path)),
                Some(key) if self.admits => return Ok(Verdict::Issued(key)),
                Some(_) => return Err(CertificateError::UnknownIssuer.into()),
            },
            Err(refusal) if !self.admits || chain.issuers.len() > CHAIN_MAX => return Err(refusal),
            Err(refusal) => refusal,
        };
        if self.checks.revoked.has_any_by_issuer(chain.certificates()) {
            return Err(CertificateError::Revoked.into());
        }
        let candidates = self.issuers.candidates(chain, TRIED_MAX + 1);
        if candidates.len() > TRIED_MAX {
            let first = self.issuers.verify(chain, &candidates[..1]);
            return Ok(first.map_or(Verdict::Open, Verdict::Issued));
        }
        match self.issuers.verify(chain, &candidates) {
            Err(CertificateError::UnknownIssuer) => Err(refusal),
            found => Ok(Verdict::Issued(found?)),
        }
    }
}

impl ClientCertVerifier for OfIssuers {
    /// With issuers, names no authority. A complete list would not fit into a handshake, and would
    /// show each client the others. An incomplete list makes Go clients withhold certificates.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        if self.admits && !self.issuers.is_empty() { &[] } else { &self.checks.hints }
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.presented.get_or_init(|| own.to_vec());
        let verdict = self.judge(&Chain { leaf: Leaf::new(own), issuers, now })?;
        self.verdict.set(verdict).map_err(|_| CertificateError::ApplicationVerificationFailure)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.checks.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.checks.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.checks.supported_verify_schemes()
    }
}
