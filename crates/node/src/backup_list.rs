//! The list of stores that members save beside the data, and that `conclave store restore` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// The contents of a `catalog-*.json` file. Lists of older versions have only `domain` and
/// `stores`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct List {
    pub(crate) origin: Origin,
    /// The version of the catalog. It orders the lists of one cluster without a clock.
    pub(crate) version: u64,
    /// The name of each member, by the id that the names of the member's files contain.
    pub(crate) members: BTreeMap<String, String>,
    pub(crate) domain: Option<String>,
    /// The stores that serve clients, except `default`.
    pub(crate) stores: Vec<Listed>,
    /// The deleted stores whose data the cluster still has.
    pub(crate) deleted: Vec<Listed>,
}

/// The settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Listed {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) engine: String,
    pub(crate) quota_bytes: u64,
    pub(crate) client_names: Vec<String>,
    pub(crate) replica_count: u32,
    /// The ids of the members that have a replica, and so save the store.
    pub(crate) members: BTreeSet<String>,
}

/// Identifies the cluster that wrote a list. The cluster's id is not enough, because a new cluster
/// with the same flags has the same id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origin {
    pub(crate) cluster: String,
    /// The random ids of the members' data directories.
    pub(crate) incarnations: BTreeSet<String>,
}

impl Origin {
    /// False in the lists of older versions.
    pub(crate) fn is_known(&self) -> bool {
        !self.incarnations.is_empty()
    }

    /// Whether both lists certainly come from the same cluster.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.cluster == other.cluster && !self.incarnations.is_disjoint(&other.incarnations)
    }
}

impl List {
    pub(crate) fn read(file: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(file)?)?)
    }
}
