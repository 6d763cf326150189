//! Gives each new store an id of its own, its *timeline*.
//!
//! A rewound or restored store continues an old name with other data. Its term is lower than
//! before, and its revision can be lower too. Clients accept this only under another `cluster_id`.
//! So the headers of a store combine the id of the cluster with the store's timeline.

use conclave_consensus::{GroupId, node_mutant};
use conclave_hashring::KeyHash;

use crate::{Reader, catalog::Catalog};

/// Which stores have a timeline. The earlier stores keep the id of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Timelines {
    #[prost(uint64, tag = "1")]
    first_group: u64,
    /// A cluster that replaces a lost one can have the same id, and the same ids of stores.
    #[prost(fixed64, tag = "2")]
    salt: u64,
}

impl Timelines {
    /// A number that differs for each cluster and each version of its catalog. It is never 0.
    pub(crate) fn mark(self, version: u64) -> u64 {
        KeyHash::of(&[version, self.salt].map(u64::to_le_bytes).concat()).0.max(1)
    }
}

impl Catalog {
    /// Only the first call has an effect.
    pub(crate) fn begin_timelines(&mut self, salt: u64) {
        if self.timelines.is_none() {
            self.timelines = Some(Timelines { first_group: self.next_group, salt });
            self.version += 1;
        }
    }
}

impl Reader {
    /// Whether new stores get a timeline.
    #[must_use]
    pub fn has_timelines(&self) -> bool {
        self.shared.read().catalog.timelines.is_some()
    }

    /// The timeline of a store, or 0 if the store has none. It never changes.
    #[must_use]
    pub fn timeline(&self, GroupId(group): GroupId) -> u64 {
        if node_mutant!(TimelineKeepsId) {
            return 0;
        }
        let timelines = self.shared.read().catalog.timelines.filter(|of| group >= of.first_group);
        let hash = |salt: u64| KeyHash::of(&[salt, group].map(u64::to_le_bytes).concat()).0;
        timelines.map_or(0, |of| hash(of.salt).max(1))
    }
}
