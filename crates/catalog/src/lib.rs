#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod absence;
mod amendment;
mod catalog;
mod clients;
mod command;
mod homes;
mod host_names;
mod layout;
mod machine;
mod moves;
mod name;
mod node;
mod place;
mod planner;
mod pools;
mod reader;
mod recipients;
mod replacing;
mod reply;
mod revocations;
mod room;
pub mod safety;
mod settings;
pub mod steward;
pub mod store;
mod timelines;
mod tombstones;
mod trends;

pub use absence::{Contact, next_lost};
pub use amendment::{AmendError, Amendment};
pub use catalog::{NODES_MAX, STORES_MAX};
pub use clients::{Choice, NAMES_MAX, Proof};
pub use command::{Changed, Command, Refusal};
pub use homes::concerns_homes;
pub use host_names::store_below;
pub use machine::Machine;
pub use moves::{Move, Share, due, plan, shares};
pub(crate) use name::check_domain;
pub use name::{NameError, check_name};
pub use node::{Node, WEIGHT_MAX, ZONE_BYTES_MAX};
pub use place::{PlaceError, check_replicas};
pub use planner::{Figures, Sickness, Situation};
pub use pools::{DEFAULT_POOL, PoolError, Pools, check_pool, pool_text, read_pool};
pub use reader::{CatalogObserver, Listing, Reader};
pub use recipients::Encryption;
pub use reply::{read_amendment_reply, read_reply};
pub use revocations::{revocation, revoked_key};
pub use room::{Cost, Disk, RoomChange};
pub use settings::{AUTHORITIES_MAX, STORE_WEIGHT_MAX, check_settings};
#[doc(inline)]
pub use steward::{Action, Here, Step, Steward, member_step, must_change, next_step};
#[doc(inline)]
pub use store::{Engine, Place, Replica, Stage, State, Store};
pub(crate) use tombstones::TOMBSTONES_MAX;
pub use trends::Trends;

pub use conclave_api::conclave::v1::{
    Authority, ClusterChange, ClusterSettings, Retention, SettingsChange, StoreSettings, Tombstone,
};
use conclave_consensus::{GroupId, ReplicaId};
pub use conclave_hashring::PlanError;

/// The group of the store `default`.
pub const DEFAULT: GroupId = GroupId(1);
/// The name of the store that clients use if they name no store.
pub const DEFAULT_NAME: &str = "default";
/// The role in `default` that shows the state of the cluster, but no keys. A certificate of the
/// cluster's authority with this name can use no other store.
pub const VIEWER: &str = "conclave-viewer";
/// The group of the catalog itself.
pub const CATALOG: GroupId = GroupId(2);
/// The group id of the first store that is created. Later stores get higher ids, and no id is used
/// twice.
pub const FIRST: GroupId = GroupId(16);
/// Maximum number of replicas of a store.
pub const REPLICAS_MAX: usize = 7;
/// Default number of replicas of a store. With three replicas, a store tolerates the failure of one
/// replica.
pub const REPLICAS_DEFAULT: usize = 3;

/// Returns the id of a node's replica in the catalog's group. `of_default` is the id of the same
/// node's replica in the store `default`.
///
/// Neither id is ever reused. A node that loses its disk gets a new id in `default`, and therefore
/// a new id in the catalog's group.
///
/// A group accepts new replicas only in ascending order of their ids. This has two consequences for
/// the catalog's group:
///
/// - The group's first membership must contain all current members of `default`, including
///   learners.
/// - The group's leader must add later members in ascending order of their ids.
#[must_use]
pub fn catalog_replica(of_default: ReplicaId) -> ReplicaId {
    ReplicaId(ReplicaId::ASSIGNED_MIN.0 | of_default.0)
}
