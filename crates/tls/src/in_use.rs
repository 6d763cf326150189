//! Describes the certificates that a server or client uses now. Its files can have other ones,
//! for example a certificate that does not fit the key.

use std::time::SystemTime;

use crate::{Certificate, KeyId};

#[derive(Clone, Debug)]
pub struct InUse {
    pub key: KeyId,
    /// The trusted authority that has signed the certificate.
    pub issuer: Option<KeyId>,
    pub trusted: Vec<KeyId>,
    /// When the certificate or this authority expires.
    pub expires: SystemTime,
}

impl InUse {
    pub(crate) fn new(own: &Certificate, trusted: &[Certificate]) -> Self {
        // The file can have an authority twice, with its old and its renewed dates.
        let issuers = trusted.iter().filter(|authority| own.is_issued_by(authority));
        let issuer = issuers.max_by_key(|authority| authority.expires());
        Self {
            key: own.key_id(),
            issuer: issuer.map(Certificate::key_id),
            trusted: trusted.iter().map(Certificate::key_id).collect(),
            expires: own.expires().min(issuer.unwrap_or(own).expires()),
        }
    }
}
