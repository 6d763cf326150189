//! Checks the authority of somebody else before it becomes one of the [`Issuers`](crate::Issuers).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::{Certificate, KeyId, TlsError, files};

/// Why a certificate cannot be one of the [`Issuers`](crate::Issuers).
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// The bytes are not a certificate.
    #[error("the certificate of the authority is malformed: {0}")]
    Malformed(String),
    /// The certificate cannot verify clients.
    #[error("the certificate {subject:?} {reason}")]
    Unusable {
        /// The owner of the certificate.
        subject: String,
        /// The problem.
        reason: String,
    },
    /// The authority is related to one of the program's own certificates.
    #[error(
        "the authority {subject:?} is, signs or is signed by a certificate in {}: use an \
         independent authority",
        .file.display()
    )]
    Related {
        /// The owner of the certificate.
        subject: String,
        /// The file with the related certificate.
        file: PathBuf,
    },
    /// One of the program's own files cannot be read.
    #[error(transparent)]
    Own(#[from] TlsError),
}

/// Checks that `der` is the certificate of an authority which is independent of all certificates in
/// the files `own`. Checks no dates. A longer chain to one of these certificates is not visible
/// here, so each handshake checks for it.
///
/// # Errors
/// See [`AuthorityError`].
pub fn check_authority(der: &[u8], own: &[&Path]) -> Result<Certificate, AuthorityError> {
    let found =
        Certificate::parse(der).map_err(|why| AuthorityError::Malformed(why.to_string()))?;
    let subject = found.subject();
    let problem = match webpki::anchor_from_trusted_cert(&der.into()) {
        Err(why) => Some(format!("cannot be used: {why}")),
        Ok(_) if found.may_sign() => found.why_unsupported_key(),
        Ok(_) => Some("is no authority: give the certificate that has signed it".to_owned()),
    };
    if let Some(reason) = problem {
        return Err(AuthorityError::Unusable { subject, reason });
    }
    for file in own {
        for own in files::read_certificates(file)?.iter().flat_map(|der| Certificate::parse(der)) {
            if found.key_id() == own.key_id()
                || found.is_issued_by(&own)
                || own.is_issued_by(&found)
            {
                return Err(AuthorityError::Related { subject, file: file.into() });
            }
        }
    }
    Ok(found)
}

/// Finds the authorities that have signed another one, among certificates in DER form. Each pair
/// has the key of the signer first.
pub fn signed_among<'a>(authorities: impl IntoIterator<Item = &'a [u8]>) -> Vec<(KeyId, KeyId)> {
    let all = Vec::from_iter(authorities.into_iter().flat_map(Certificate::parse));
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for authority in &all {
        by_name.entry(authority.as_issuer().0).or_default().push(authority);
    }
    let mut pairs = Vec::new();
    for lower in &all {
        let Some(named) = by_name.get(&lower.issuer().0) else { continue };
        let mut others = named.iter().filter(|upper| upper.key_id() != lower.key_id()).peekable();
        // Many roots can have one name. One signature shows that a root has no other signer.
        if others.peek().is_some() && !lower.is_issued_by(lower) {
            let signers = others.filter(|upper| lower.is_issued_by(upper));
            pairs.extend(signers.map(|upper| (upper.key_id(), lower.key_id())));
        }
    }
    pairs
}
