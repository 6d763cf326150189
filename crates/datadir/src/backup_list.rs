//! The list of stores that members save beside the data, and that `conclave store restore` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// The contents of a `catalog-*.json` file. Lists of older versions have only `domain` and
/// `stores`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct List {
    /// The source of the list.
    pub origin: Origin,
    /// The version of the catalog. It orders the lists of one cluster without a clock.
    pub version: u64,
    /// The name of each member, by the id that the names of the member's files contain.
    pub members: BTreeMap<String, String>,
    /// The DNS domain of the stores' host names.
    pub domain: Option<String>,
    /// The stores that serve clients, except `default`.
    pub stores: Vec<Listed>,
    /// The deleted stores whose data the cluster still has.
    pub deleted: Vec<Listed>,
}

/// The settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listed {
    /// The id of the store's group.
    pub id: u64,
    /// The name of the store.
    pub name: String,
    /// The name of the consensus engine.
    pub engine: String,
    /// The store's own quota, or 0 if it has none.
    pub quota_bytes: u64,
    /// The names in the certificates of the clients that can use the store.
    pub client_names: Vec<String>,
    /// The number of replicas that the store should have.
    pub replica_count: u32,
    /// The ids of the members that have a replica, and so save the store.
    pub members: BTreeSet<String>,
}

/// Identifies the cluster that wrote a list. The cluster's id is not enough, because a new cluster
/// with the same flags has the same id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The id of the cluster.
    pub cluster: String,
    /// The random ids of the members' data directories.
    pub incarnations: BTreeSet<String>,
}

impl Origin {
    /// False in the lists of older versions.
    pub fn is_known(&self) -> bool {
        !self.incarnations.is_empty()
    }

    /// Whether both lists certainly come from the same cluster.
    pub fn is_same(&self, other: &Self) -> bool {
        self.cluster == other.cluster && !self.incarnations.is_disjoint(&other.incarnations)
    }
}

impl List {
    /// Reads a list from its file.
    pub fn read(file: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(file)?)?)
    }
}
