//! Finds the authority of a client among many authorities that can all have the same name.
//!
//! Most certificates contain the identifier of their issuer's key. For the others, the server tries
//! each authority with the issuer's name once, and remembers the result. Identifiers, names and
//! remembered results only select the candidates: every handshake verifies the whole chain.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::KeyUsage;

use crate::certificate::{Certificate, KeyId};
use crate::leaf::Leaf;

/// Maximum number of remembered chains. At this number, all of them are forgotten.
const REMEMBERED_MAX: usize = 1 << 16;

/// Authorities whose clients a [`Server`](crate::Server) tells apart from each other, and from the
/// clients of its file of trusted authorities. An authority is known by its public key.
#[derive(Debug, Default)]
pub struct Issuers {
    /// `None` for a revoked authority.
    by_key: HashMap<KeyId, Option<Arc<Issuer>>>,
    by_identifier: HashMap<Vec<u8>, Vec<Arc<Issuer>>>,
    by_name: HashMap<Vec<u8>, Vec<Arc<Issuer>>>,
    /// The part of `by_name` whose certificates have no identifier of their key.
    unidentified: HashMap<Vec<u8>, Vec<Arc<Issuer>>>,
    /// The keys that no client may have as its own. A revoked authority does not count here: a
    /// tenant could hand in a certificate with the public key of an administrator.
    refused: HashSet<KeyId>,
    /// The results of searches, by the hash of the chain. `None` if no authority has signed it.
    remembered: Mutex<HashMap<Vec<u8>, Option<KeyId>>>,
}

#[derive(Debug)]
pub(crate) struct Issuer {
    key: KeyId,
    der: Vec<u8>,
    name: Vec<u8>,
    identifier: Option<Vec<u8>>,
    anchor: TrustAnchor<'static>,
    validity: [SystemTime; 2],
}

/// The certificates that a client has presented.
#[derive(Debug)]
pub(crate) struct Chain<'a> {
    pub(crate) leaf: Leaf<'a>,
    pub(crate) issuers: &'a [CertificateDer<'a>],
    pub(crate) now: UnixTime,
}

impl Chain<'_> {
    pub(crate) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'_>> {
        std::iter::once(self.leaf.original).chain(self.issuers)
    }

    /// Adds the client's own key to a verified path, if the client presents the certificate of an
    /// authority as its own.
    pub(crate) fn complete(&self, path: Vec<KeyId>) -> Vec<KeyId> {
        let own = Certificate::parse(self.leaf.original).ok().filter(Certificate::may_sign);
        own.iter().map(Certificate::key_id).chain(path).collect()
    }

    fn hash(&self) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        for certificate in self.certificates() {
            hash.update(&certificate.len().to_be_bytes());
            hash.update(certificate);
        }
        hash.finish().as_ref().to_vec()
    }
}

impl Issuer {
    fn parse(der: &[u8]) -> Option<Arc<Self>> {
        let certificate = Certificate::parse(der).ok()?;
        let (name, identifier) = certificate.as_issuer();
        let anchor = webpki::anchor_from_trusted_cert(&der.into()).ok()?.to_owned();
        let (key, validity) = (certificate.key_id(), certificate.validity());
        Some(Arc::new(Self { key, der: der.to_vec(), name, identifier, anchor, validity }))
    }
}

impl Issuers {
    /// Returns the set of the `valid` certificates, which are in DER form. The server refuses every
    /// chain through one of the `revoked` keys. The new set reuses the work of `self`.
    #[must_use]
    pub fn updated<'a>(
        &self,
        valid: impl IntoIterator<Item = &'a [u8]>,
        revoked: impl IntoIterator<Item = KeyId>,
    ) -> Self {
        let parsed: HashMap<_, _> =
            self.by_key.values().flatten().map(|issuer| (&issuer.der[..], issuer)).collect();
        let parse = |der| parsed.get(der).copied().cloned().or_else(|| Issuer::parse(der));
        let mut new = Self::default();
        new.by_key.extend(revoked.into_iter().map(|key| (key, None)));
        for issuer in valid.into_iter().filter_map(parse) {
            new.by_name.entry(issuer.name.clone()).or_default().push(Arc::clone(&issuer));
            let entry = match &issuer.identifier {
                Some(identifier) => new.by_identifier.entry(identifier.clone()),
                None => new.unidentified.entry(issuer.name.clone()),
            };
            entry.or_default().push(Arc::clone(&issuer));
            new.by_key.insert(issuer.key, Some(issuer));
        }
        let mut remembered = std::mem::take(&mut *self.remembered.lock());
        remembered.retain(|_, key| key.is_some_and(|key| new.by_key.contains_key(&key)));
        Self { remembered: remembered.into(), ..new }
    }

    /// Whether the key belongs to one of the valid or revoked authorities.
    #[must_use]
    pub fn contains(&self, key: &KeyId) -> bool {
        self.by_key.contains_key(key)
    }

    /// Also refuses each client whose own certificate has one of these keys.
    #[doc(hidden)]
    #[must_use]
    pub fn refusing(self, keys: Vec<KeyId>) -> Self {
        Self { refused: keys.into_iter().collect(), ..self }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn refuses(&self, key: &KeyId) -> bool {
        self.refused.contains(key)
    }

    pub(crate) fn refuses_certificate(&self, der: &[u8]) -> bool {
        !self.refused.is_empty()
            && Certificate::parse(der).ok().is_none_or(|own| self.refuses(&own.key_id()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// At most `count_max` authorities that may have signed a chain.
    pub(crate) fn candidates(&self, chain: &Chain<'_>, count_max: usize) -> Vec<&Arc<Issuer>> {
        let hash = chain.hash();
        if let Some(&key) = self.remembered.lock().get(&hash) {
            return key.and_then(|key| self.by_key.get(&key)?.as_ref()).into_iter().collect();
        }
        let mut lists: Vec<&Vec<Arc<Issuer>>> = Vec::new();
        for certificate in chain.certificates().filter_map(|der| Certificate::parse(der).ok()) {
            match certificate.issuer() {
                (name, None) => lists.extend(self.by_name.get(&name)),
                (name, Some(identifier)) => {
                    lists.extend(self.by_identifier.get(&identifier));
                    lists.extend(self.unidentified.get(&name));
                }
            }
        }
        lists.sort_by_key(|list| (list.len(), list.as_ptr()));
        lists.dedup_by_key(|list| list.as_ptr());
        lists.into_iter().flatten().take(count_max).collect()
    }

    /// Verifies a chain with each candidate. Returns the key of the client's authority.
    pub(crate) fn verify(
        &self,
        chain: &Chain<'_>,
        candidates: &[&Arc<Issuer>],
    ) -> Result<KeyId, CertificateError> {
        let mut failure = CertificateError::UnknownIssuer;
        for issuer in candidates {
            let root = std::slice::from_ref(&issuer.anchor);
            match chain.leaf.check_chain(chain.issuers, root, KeyUsage::client_auth(), chain.now) {
                Ok(path) => return self.nearest(chain, &chain.complete(path))?.ok_or(failure),
                Err(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Tries all candidates, and remembers the result. This can take a long time.
    pub(crate) fn search(&self, chain: &Chain<'_>) -> Result<KeyId, CertificateError> {
        let mut candidates = self.candidates(chain, usize::MAX);
        // A long chain can have many paths. Do not try all of them with each candidate.
        if chain.issuers.len() > 1 {
            let all: Vec<_> =
                chain.certificates().flat_map(|der| Certificate::parse(der)).collect();
            let has_signed = |issuer: Certificate| all.iter().any(|it| it.is_issued_by(&issuer));
            candidates.retain(|issuer| Certificate::parse(&issuer.der).is_ok_and(has_signed));
        }
        let found = self.verify(chain, &candidates);
        // Other errors can depend on the time.
        if matches!(found, Ok(_) | Err(CertificateError::UnknownIssuer)) {
            let mut remembered = self.remembered.lock();
            if remembered.len() >= REMEMBERED_MAX {
                remembered.clear();
            }
            remembered.insert(chain.hash(), found.as_ref().ok().copied());
        }
        found
    }

    /// The first of these authorities on the verified `path` of a chain. The client belongs to this
    /// authority, even if the path continues to another trusted one.
    pub(crate) fn nearest(
        &self,
        chain: &Chain<'_>,
        path: &[KeyId],
    ) -> Result<Option<KeyId>, CertificateError> {
        let Some(found) = path.iter().find_map(|key| self.by_key.get(key)) else {
            return Ok(None);
        };
        let issuer = found.as_ref().ok_or(CertificateError::Revoked)?;
        let [not_before, not_after] = issuer.validity.map(|time| {
            UnixTime::since_unix_epoch(time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO))
        });
        match chain.now {
            time if time > not_after => Err(CertificateError::ExpiredContext { time, not_after }),
            time if time < not_before => {
                Err(CertificateError::NotValidYetContext { time, not_before })
            }
            _ => Ok(Some(issuer.key)),
        }
    }
}

#[cfg(test)]
#[cfg(feature = "make")]
mod tests;
