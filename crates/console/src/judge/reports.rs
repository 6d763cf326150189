//! Defines what the judge knows. Members send each other a [`Report`], so its numbers are fixed.

use std::collections::{BTreeMap, BTreeSet};

use conclave_api::conclave::v1 as pb;
use conclave_catalog::safety::Census;
use conclave_metrics::{DiskFacts, ReplicaFacts, StoreFacts};

use super::{Load, Seen};
use crate::fleet::Usage;

/// The input of the judge. A part that is empty causes no problem.
#[derive(Default)]
pub(crate) struct Reports<'a> {
    /// The time, in milliseconds since 1970.
    pub(crate) now_ms: u64,
    pub(crate) names: Names,
    /// The members of the cluster, each with its state in `default`.
    pub(crate) members: Vec<pb::MemberNow>,
    /// The members without a state that have a connection to the member that has asked them.
    pub(crate) unreported: Vec<u64>,
    /// The report of each member, by its id. Its views have moved to `stores`.
    pub(crate) machines: BTreeMap<u64, Report>,
    /// The views of all members, by the id of their store. The first one provides the settings.
    pub(crate) stores: BTreeMap<u64, Vec<View>>,
    pub(crate) census: Census,
    /// Whether the stores have a domain, while `default` is neither closed nor has users.
    pub(crate) is_default_open_beside_domain: bool,
    /// Whether the caller may see neither the names of named stores nor the members' settings.
    pub(crate) is_restricted: bool,
    /// The load of the only store in `stores`.
    pub(crate) load: Option<Load<'a>>,
    pub(crate) seen: Option<&'a Seen<'a>>,
}

/// What one member knows about stores.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Report {
    #[prost(message, repeated, tag = "1")]
    pub(crate) views: Vec<View>,
    #[prost(uint64, tag = "2")]
    pub(crate) memory_used_bytes: u64,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) memory_limit_bytes: Option<u64>,
    #[prost(message, required, tag = "4")]
    pub(crate) disk: DiskFacts,
    /// Whether the certificate of a client passes the TLS of the peer port.
    #[prost(bool, tag = "5")]
    pub(crate) takes_clients_as_peers: bool,
    /// The values of the flags that all members should share. Empty from version 0.2.0.
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) flags: BTreeMap<String, String>,
}

/// What one member reports about one store.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct View {
    #[prost(uint64, tag = "1")]
    pub(crate) member: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) facts: StoreFacts,
    #[prost(message, required, tag = "3")]
    pub(crate) usage: Usage,
}

impl View {
    pub(crate) fn leads(&self) -> bool {
        self.facts.replica.is_some_and(|replica| replica.leader == Some(self.member))
    }
}

/// The replica whose size counts as that of the store.
pub(crate) fn largest_replica(views: &[View]) -> Option<ReplicaFacts> {
    views.iter().filter_map(|view| view.facts.replica).max_by_key(|replica| replica.size_bytes)
}

/// The names of the members, by id.
#[derive(Debug, Default)]
pub(crate) struct Names(pub(crate) BTreeMap<u64, String>);

impl Names {
    /// Lists members. A member without a known name appears with its id.
    pub(crate) fn of(&self, ids: impl IntoIterator<Item = u64>) -> String {
        let name = |id| match self.0.get(&id) {
            Some(name) if !name.is_empty() => name.clone(),
            _ => format!("{id:x}"),
        };
        Vec::from_iter(ids.into_iter().map(name).collect::<BTreeSet<_>>()).join(", ")
    }
}
