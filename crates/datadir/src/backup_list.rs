//! The list of stores that members save beside the data, and that `conclave store restore` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use conclave_api::conclave::v1::{ClusterChange, StoreSettings};
use serde::{Deserialize, Serialize};

/// The contents of a `catalog-*.json` file. Lists of older versions have only `domain` and
/// `stores`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
    #[serde(flatten, with = "by_protection")]
    pub stores: Vec<Listed>,
    /// The deleted stores whose data the cluster still has.
    pub deleted: Vec<Listed>,
    /// The change that gives a new cluster the settings and the tombstones of this cluster. Empty
    /// if this cluster keeps no tombstones.
    #[serde(with = "encoded")]
    pub cluster: ClusterChange,
}

/// The settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
    /// All other settings.
    #[serde(with = "encoded")]
    pub settings: StoreSettings,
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
        Ok(serde_json::from_str(&conclave_platform::text::read(file)?)?)
    }
}

/// Writes a protobuf message in Base64. So a new field of the message needs no change here.
mod encoded {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use conclave_api::prost::Message;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(value: &impl Message, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(value.encode_to_vec()))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>, M: Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(Error::custom)?;
        M::decode(&*bytes).map_err(Error::custom)
    }
}

/// Writes the stores that have had an authority into a field that older versions do not read. These
/// versions would restore such a store for all clients.
mod by_protection {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Listed;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Fields {
        stores: Vec<Listed>,
        protected: Vec<Listed>,
    }

    pub(super) fn serialize<S: Serializer>(all: &[Listed], to: S) -> Result<S::Ok, S::Error> {
        let (protected, stores) = all.iter().cloned().partition(|of| of.settings.had_authority);
        Fields { stores, protected }.serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<Listed>, D::Error> {
        let Fields { mut stores, protected } = Fields::deserialize(from)?;
        stores.extend(protected);
        stores.sort_by_key(|store| store.id);
        Ok(stores)
    }
}
