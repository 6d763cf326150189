#![doc = include_str!("../README.md")]
//!
//! # Costs of the algorithms
//!
//! | | a lookup reads | memory | balance | moves if one of `n` nodes changes |
//! |---|---|---|---|---|
//! | [`Table`] | one cell | 6 B per slot | within 5 %, or 1 slot | as few as the bounds allow |
//! | [`Rendezvous`] | all nodes | 32 B per node | random | `1/n` |
//! | [`Skeleton`] | 16 + 8 · log₈(n/16) draws | 20 B per node | random | `1/n` |
//! | [`Anchor`] | 1 + ln(a/n) buckets | 35 B per node | random | `1/n` |
//! | [`Maglev`] | one entry | 200 B per node, at least 131 KB | within 1 % | `1/n` and a few % |
//! | [`Jump`] | ln n jumps | 8 B per node | random | `1/n` |
//! | [`Ring`] | one arc | 2 to 3 KB per node | `1/√points` | `1/n` |
//! | [`BoundedRing`] | points until a node has room | like the ring | within ε | more than `1/n` |
//!
//! All structures except [`Anchor`] and [`Jump`] support weights.
//!
//! Each algorithm has a page that names its paper, and gives its guarantees and its costs:
//! [`ring`], [`rendezvous`], [`skeleton`], [`mod@jump`], [`maglev`], [`anchor`], [`bounded`]. The
//! pages [`hash`], [`key`] and [`codec`] describe the formats on which different programs must
//! agree. [`planner`] describes the planner.
//!
//! In the table above, `a` is the number of buckets of an [`Anchor`]. A *random* balance means that
//! the loads of the nodes differ by about `√k` if nodes have `k` keys on average. The command
//! `cargo run --release -p conclave-hashring --example compare` draws the charts in
//! `docs/hashring.svg`.

#![forbid(unsafe_code)]

pub mod anchor;
pub mod bounded;
pub mod codec;
pub mod hash;
pub mod hash_ring;
pub mod jump;
pub mod key;
pub mod lookup;
pub mod maglev;
pub mod node;
pub mod planner;
pub mod rendezvous;
pub mod ring;
#[cfg(feature = "serde")]
mod serial;
pub mod skeleton;
pub mod table;
mod to_key;

#[doc(inline)]
pub use anchor::Anchor;
#[doc(inline)]
pub use bounded::{BoundedRing, Excess};
#[doc(inline)]
pub use codec::DecodeError;
#[doc(inline)]
pub use hash::KeyHash;
#[doc(inline)]
pub use hash_ring::{HashRing, RingDecodeError, RingError};
#[doc(inline)]
pub use jump::{Jump, jump};
#[doc(inline)]
pub use key::{
    KeyError, Keyspace, PREFIX_BYTES_MAX, PREFIXES_MAX, Policy, SLOTS_DEFAULT, SLOTS_MAX, Slot,
    Slots, placement_key,
};
#[doc(inline)]
pub use lookup::{Lookup, TooFewNodes};
#[doc(inline)]
pub use maglev::{MAGLEV_ENTRIES_DEFAULT, MAGLEV_ENTRIES_MAX, Maglev};
#[doc(inline)]
pub use node::{NODES_MAX, Node, NodeId, NodesError, Weight, WeightError};
#[doc(inline)]
pub use planner::{
    Bounds, Cluster, Member, Move, Plan, PlanError, Reason, Slack, Step, Throttle, Vacancy,
};
#[doc(inline)]
pub use rendezvous::Rendezvous;
#[doc(inline)]
pub use ring::{POINTS_DEFAULT, RING_POINTS_MAX, Ring};
#[doc(inline)]
pub use skeleton::{Cluster as SkeletonCluster, Skeleton};
#[doc(inline)]
pub use table::{REPLICAS_MAX, Table, TableError};
pub use to_key::ToKey;
