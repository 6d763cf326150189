//! Manifests, with which a reader can tell an idle store from a store whose last changes are lost.

use std::collections::BTreeMap;

use conclave_consensus::{GroupId, NodeId, Slot};
use prost::Message;

use crate::{Bucket, BucketError, Error, HistoryId, Object, Time, names::numbers};

/// The number of each node's manifests that readers use. Retention deletes the older ones.
const USED_MAX: usize = 8;

/// What one node knows about the archives of its stores. Each manifest must repeat the claims that
/// have not changed, because readers use only the newest manifests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The writer.
    pub(crate) node: NodeId,
    /// When the manifest was written.
    pub(crate) time: Time,
    /// One claim for each store.
    pub(crate) claims: Vec<Claim>,
}

/// Says that the archive of a store is complete up to a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The store.
    pub(crate) group: GroupId,
    /// A slot that the objects in the bucket reach.
    pub(crate) slot: Slot,
    /// The store had no command after `slot` until this time.
    pub(crate) time: Time,
    /// Whether the store was purged.
    pub(crate) is_final: bool,
}

#[derive(Message)]
struct Body {
    #[prost(message, repeated, tag = "1")]
    claims: Vec<StoredClaim>,
}

#[derive(Message)]
struct StoredClaim {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    slot: u64,
    #[prost(uint64, tag = "3")]
    time: u64,
    #[prost(bool, tag = "4")]
    is_final: bool,
}

impl Manifest {
    /// Encodes the manifest.
    #[must_use]
    pub(crate) fn encode(&self, history: HistoryId) -> Object {
        let claims = self.claims.iter().map(|&Claim { group, slot, time, is_final }| StoredClaim {
            group: group.0,
            slot: slot.0,
            time: time.0,
            is_final,
        });
        let name = format!("{history}/manifests/{}-{}", self.time.0, self.node.0);
        Object::seal(name, &Body { claims: claims.collect() }.encode_to_vec())
    }
}

pub(crate) fn claims(object: &Object) -> Result<Vec<Claim>, Error> {
    let claim = |StoredClaim { group, slot, time, is_final }| Claim {
        group: GroupId(group),
        slot: Slot(slot),
        time: Time(time),
        is_final,
    };
    Ok(object.message::<Body>()?.claims.into_iter().map(claim).collect())
}

/// A manifest in a listing.
pub(crate) struct Found {
    pub(crate) name: String,
    pub(crate) time: Time,
    /// The time by the clock of the bucket.
    pub(crate) created: Option<Time>,
    pub(crate) is_used: bool,
}

/// Lists the manifests, the newest first.
pub(crate) async fn list(bucket: &dyn Bucket, of: HistoryId) -> Result<Vec<Found>, BucketError> {
    let prefix = format!("{of}/manifests/");
    let mut all = Vec::new();
    for listed in bucket.list(&prefix).await? {
        if let Some(&[time, node]) = listed.name.strip_prefix(&prefix).and_then(numbers).as_deref()
            && listed.name == format!("{prefix}{time}-{node}")
        {
            all.push((Time(time), node, listed.name, listed.created));
        }
    }
    all.sort_unstable();
    let mut counts = BTreeMap::<u64, usize>::new();
    let found = all.into_iter().rev().map(|(time, node, name, created)| {
        let count = counts.entry(node).or_default();
        *count += 1;
        Found { name, time, created, is_used: *count <= USED_MAX }
    });
    Ok(found.collect())
}
