//! What a certificate proves about a client, which stores this allows, and how members tell it to
//! each other.

use std::sync::Arc;

use conclave_backend::Stores;
use conclave_catalog::{Choice, Proof, Store};
use conclave_consensus::node_mutant;
use conclave_tls::KeyId;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;

/// The metadata of a forwarded call with the names in the client's certificate, one in each value.
const NAME: HeaderName = HeaderName::from_static("conclave-client-name");
/// The metadata of a forwarded call with the key of the client's authority, in hexadecimal.
const AUTHORITY: HeaderName = HeaderName::from_static("conclave-client-authority");

/// A client, as its certificate shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// The common name and the DNS names that an authority of the cluster has signed. Empty without
    /// a certificate.
    Names(Vec<String>),
    /// The key of a store's authority. The tenant can sign any name, so names give no access.
    Authority(KeyId),
}

impl Identity {
    fn proof(&self) -> Proof<'_> {
        match self {
            Self::Names(names) => Proof::Names(names),
            Self::Authority(key) => Proof::Authority(key),
        }
    }

    /// Whether the client can use a store. For names, the result is true if this member does not
    /// know the store.
    pub(super) fn is_admitted(&self, stores: &dyn Stores, store: &str) -> bool {
        match (stores.catalog().reader(), self) {
            (Some(catalog), _) => catalog.lets_in(self.proof(), store),
            (None, Self::Names(names)) => stores.catalog().admits(store, names),
            (None, Self::Authority(_)) => false,
        }
    }

    /// Whether the certificate leads to this store, or to the home of this store.
    pub(super) fn is_tenant_of(&self, stores: &dyn Stores, store: &str) -> bool {
        stores.catalog().reader().is_some_and(|catalog| catalog.is_tenant_of(self.proof(), store))
    }

    /// The store to which the certificate leads.
    pub(super) fn choice(&self, stores: &dyn Stores) -> Choice {
        match (stores.catalog().reader(), self) {
            (Some(catalog), _) => catalog.choice_of(self.proof()),
            (None, Self::Names(_)) => Choice::Free,
            (None, Self::Authority(_)) => Choice::Gone,
        }
    }

    /// The store that the certificate chooses.
    pub(super) fn store(&self, stores: &dyn Stores) -> Option<Arc<Store>> {
        if let Choice::Store(store) = self.choice(stores) { Some(store) } else { None }
    }

    /// The error if the client cannot use a store. It is the same whether or not the store exists.
    pub(super) fn refusal(&self, store: &str) -> Status {
        denied(&match self {
            Self::Names(names) if names.is_empty() => {
                format!("the store {store:?} needs a client certificate")
            }
            _ => format!("the certificate of this client is not for the store {store:?}"),
        })
    }

    /// Sets the metadata of a forwarded call. Removes any such metadata that the client has sent.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        if !node_mutant!(ForgedNameForwarded) {
            headers.remove(NAME);
        }
        headers.remove(AUTHORITY);
        let (header, values) = match self {
            Self::Names(names) => (NAME, names),
            Self::Authority(key) => (AUTHORITY, &vec![key.map(|it| format!("{it:02x}")).concat()]),
        };
        // A name with control characters is not a valid value. No store lists such a name.
        let values = values.iter().flat_map(|value| HeaderValue::from_bytes(value.as_bytes()));
        headers.extend(values.map(|value| (header.clone(), value)));
    }

    /// Reads the metadata of a forwarded call. A malformed key belongs to no store.
    pub(super) fn read(headers: &HeaderMap) -> Self {
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let Some(key) = headers.get(AUTHORITY).map(text) else {
            return Self::Names(headers.get_all(NAME).iter().map(text).collect());
        };
        let byte = |at: usize| u8::from_str_radix(key.get(2 * at..2 * at + 2)?, 16).ok();
        Self::Authority(std::array::from_fn(|at| byte(at).unwrap_or_default()))
    }
}

/// The source of each error from [`denied`]. The audit recognises these errors by it.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is refused")]
pub(super) struct RefusedCertificate;

pub(super) fn denied(why: &str) -> Status {
    let mut status = Status::permission_denied(format!("etcdserver: permission denied: {why}"));
    status.set_source(Arc::new(RefusedCertificate));
    status
}
