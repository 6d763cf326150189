//! Finds the authorities that a tenant must trust, and records which of them it has got.
//!
//! While `conclave init rotate` changes the authorities, the cluster's entry for a set of
//! credentials lists the authorities in its `ca.crt`. These *marks* stand among its addresses.

use std::path::Path;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::revoked_key;
use conclave_client::Client;
use conclave_tls::{Certificate, KeyId, read_authorities};

use super::{Written, id};
use crate::Failure;
use crate::store::{calls, observe::setups};

/// The name that `conclave init` gives to the authorities of the client port.
pub const INIT_AUTHORITY: &str = "Conclave clients";
const MARK: &str = "trusts:";

fn made_by_init(all: &[Vec<u8>]) -> Vec<KeyId> {
    let parsed = all.iter().flat_map(|der| Certificate::parse(der));
    let own = parsed.filter(|found| found.common_name().as_deref() == Some(INIT_AUTHORITY));
    own.map(|found| found.key_id()).collect()
}

/// The authorities in the operator's `file`, without those that the cluster has revoked.
///
/// # Errors
/// Fails if the file is from an old copy of the cluster's folder, and lacks an authority.
pub(super) async fn present(client: &Client, file: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let mut all = read_authorities(file)?;
    let own = made_by_init(&all);
    if own.is_empty() {
        return Ok(all);
    }
    let tombstones = calls::list(client, "").await?.tombstones;
    let revoked = Vec::from_iter(tombstones.iter().filter_map(revoked_key));
    let has = |keys: &[KeyId], key: &[u8]| keys.iter().any(|known| known == key);
    for setup in setups(client).await? {
        let trusted = |name: &'static str| {
            let ports = setup.ports.iter().filter(move |port| port.port == name);
            ports.flat_map(|port| &port.trusted).filter(|key| !has(&revoked, key))
        };
        // A further authority on the client port alone is the operator's own.
        if trusted("peer").count() > 1 && trusted("client").any(|key| !has(&own, key)) {
            return Err(format!(
                "{file:?} lacks an authority of the members: use the newest copy of admin/ca.crt \
                 for --cacert"
            )
            .into());
        }
    }
    all.retain(|der| !Certificate::parse(der).is_ok_and(|found| has(&revoked, &found.key_id())));
    Ok(all)
}

pub(super) fn is_mark(endpoint: &str) -> bool {
    endpoint.starts_with(MARK)
}

/// Whether the cluster has recorded that these credentials trust the authority with this id.
pub fn has_mark(credentials: &pb::Authority, authority: &str) -> bool {
    credentials.endpoints.iter().any(|entry| entry.strip_prefix(MARK) == Some(authority))
}

impl Written<'_> {
    /// The marks for these files. There are none unless the authorities are changing.
    pub fn marks(&self) -> Vec<String> {
        let own = made_by_init(&read_authorities(&self.0.join("ca.crt")).unwrap_or_default());
        if own.len() < 2 {
            return Vec::new();
        }
        own.iter().map(|key| format!("{MARK}{}", id(key))).collect()
    }
}
