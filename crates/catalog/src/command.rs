//! The commands that change the catalog, and their encoding in the log.
//!
//! A replica skips an unknown command, and answers [`Refusal::Invalid`]. If some replicas applied a
//! command and others skipped it, their catalogs would differ. So a node may propose a new kind of
//! command only when all members support it. The feature level of the store `default` shows which
//! commands all members support.

use bytes::Bytes;
use prost::Message as _;

use crate::{
    Engine, NameError, Node, Place, Store,
    clients::{NAME_BYTES_MAX, NAMES_MAX},
};

/// A change of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Adds a node or replaces its entry. To replace an entry, set [`Node::version`] to the version
    /// of the existing entry.
    SetNode(Node),
    /// Removes a node. This command does not move the node's replicas. Move them to other nodes
    /// first, or the cluster loses them.
    RemoveNode {
        /// The node's id.
        id: u64,
    },
    /// Creates a store.
    Create {
        /// The name of the new store.
        name: String,
        /// The consensus engine.
        engine: Engine,
        /// The nodes that get the store's first replicas. See
        /// [`Reader::place`](crate::Reader::place).
        places: Vec<Place>,
        /// The maximum size of the store. See [`Store::quota_bytes`].
        quota_bytes: u64,
        /// The names of the clients that may use the store. See [`Store::client_names`].
        client_names: Vec<String>,
        /// See [`Store::replica_count`].
        replica_count: u32,
        /// The deadline for uploading the store's initial snapshot, or 0 if the store starts empty.
        ///
        /// Until the upload is complete, the store [counts as deleted](Store::awaits_snapshot), and
        /// [`purge_at`](Store::purge_at) holds this deadline. So if the upload never completes, for
        /// example because a node fails, the store can be purged after the deadline.
        snapshot_until: u64,
    },
    /// Changes the quota of a store.
    SetQuota {
        /// The store's group.
        group: u64,
        /// The new maximum size of the store. See [`Store::quota_bytes`].
        quota_bytes: u64,
    },
    /// Changes which clients can use a store.
    SetClients {
        /// The store's group.
        group: u64,
        /// The new value of [`Store::client_names`].
        client_names: Vec<String>,
    },
    /// Changes how many replicas a store should have. The next [`plan`](crate::plan) then adds or
    /// removes replicas.
    SetReplicas {
        /// The store's group.
        group: u64,
        /// See [`Store::replica_count`].
        replica_count: u32,
    },
    /// Deletes a store. Its data stays until `purge_at`.
    Delete {
        /// The store's group.
        group: u64,
        /// The time at which the data of the store can be removed. See [`Store::purge_at`].
        purge_at: u64,
    },
    /// Restores a deleted store.
    Undelete {
        /// The store's group.
        group: u64,
        /// The name that the restored store gets.
        name: String,
    },
    /// Removes the entry of a deleted store. The nodes then remove the data.
    Purge {
        /// The store's group.
        group: u64,
        /// The expected version of the entry. If the entry has another version, the command has no
        /// effect. So a delayed command cannot purge a store that has meanwhile been restored and
        /// deleted again.
        version: u64,
    },
    /// Changes where a store should have its replicas. A replica that stays in its place keeps its
    /// id.
    Move {
        /// The store's group.
        group: u64,
        /// The version of the store's entry that was used to compute `places`.
        version: u64,
        /// The nodes on which the store should have its replicas.
        places: Vec<Place>,
    },
    /// Reports which replicas joined the store's group or left it. Propose this command only after
    /// the group has completed the change of its membership.
    ReportMembers {
        /// The store's group.
        group: u64,
        /// The ids of new replicas that have become voters.
        voting: Vec<u64>,
        /// The ids of the replicas that the group
        /// [has removed](conclave_consensus::Membership::has_removed).
        removed: Vec<u64>,
    },
    /// Reports that a node has destroyed its replica. The group must already have removed the
    /// replica.
    ReportDestroyed {
        /// The store's group.
        group: u64,
        /// The id of the replica.
        replica: u64,
    },
    /// Sets the DNS domain of the stores, so that a client can choose a store with the host name
    /// `STORE.DOMAIN`. An empty domain turns this feature off.
    ///
    /// Once a domain is set, the catalog refuses to change or remove it until all stores are
    /// deleted.
    SetDomain {
        /// The new domain.
        domain: String,
    },
    /// Stops or resumes the moves of replicas. See [`due`](crate::due).
    StopMoves {
        /// Whether the moves stop. If false, they resume.
        is_stopped: bool,
    },
}

/// The result of a command: the updated entry of the store. `None` if the command removed the
/// entry, or was not about a store.
pub type Changed = Option<Store>;

/// Why the catalog refused a command. A refused command has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The name is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// Another store has the name.
    #[error("a store with this name exists already")]
    Exists,
    /// The domain cannot change, because clients may be using host names in the current domain.
    /// After a change, requests to the old host names would go to the store `default`.
    #[error("clients may use the current domain: keep it, or delete the stores first")]
    DomainInUse,
    /// The list of client names for the store is not valid.
    #[error(
        "a store can list at most {NAMES_MAX} names of certificates, with 1 to {NAME_BYTES_MAX} \
         bytes and without control characters"
    )]
    ClientNames,
    /// The number of replicas is not valid.
    #[error(
        "a store can have 1, 3, 5 or 7 replicas: an even number tolerates no more failures than \
         the odd number below it"
    )]
    ReplicaCount,
    /// The store does not exist, or is not in the state that the command needs.
    #[error("there is no such store")]
    NotFound,
    /// The catalog has changed since the command was computed. Compute the command again.
    #[error("the catalog has changed meanwhile")]
    Outdated,
    /// The command would create too many stores, nodes or replicas.
    #[error("the cluster has too many {0}")]
    TooMany(&'static str),
    /// The command is malformed, or it comes from a later version of Conclave.
    #[error("the catalog does not know this command")]
    Invalid,
}

/// The encoded form of every command. Each kind of command uses some of the fields. Each kind and
/// each field has a number. Never change the meaning of these numbers.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(message, optional, tag = "2")]
    node: Option<Node>,
    #[prost(fixed64, tag = "3")]
    id: u64,
    #[prost(uint64, tag = "4")]
    group: u64,
    #[prost(uint64, tag = "5")]
    version: u64,
    #[prost(string, tag = "6")]
    name: String,
    #[prost(enumeration = "Engine", tag = "7")]
    engine: i32,
    #[prost(message, repeated, tag = "8")]
    places: Vec<Place>,
    #[prost(uint64, tag = "9")]
    quota_bytes: u64,
    #[prost(uint64, tag = "10")]
    purge_at: u64,
    #[prost(fixed64, repeated, tag = "11")]
    replicas: Vec<u64>,
    #[prost(string, repeated, tag = "12")]
    client_names: Vec<String>,
    #[prost(fixed64, repeated, tag = "13")]
    voting: Vec<u64>,
    #[prost(bool, tag = "14")]
    is_stopped: bool,
    #[prost(uint32, tag = "15")]
    replica_count: u32,
}

impl Command {
    /// Encodes the command for the log.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let record = |kind| Record { kind, ..Record::default() };
        let record = match self {
            Self::SetNode(node) => Record { node: Some(node), ..record(1) },
            Self::RemoveNode { id } => Record { id, ..record(2) },
            Self::Create {
                name,
                engine,
                places,
                quota_bytes,
                client_names,
                replica_count,
                snapshot_until,
            } => Record {
                name,
                engine: engine.into(),
                places,
                quota_bytes,
                purge_at: snapshot_until,
                client_names,
                replica_count,
                ..record(3)
            },
            Self::SetQuota { group, quota_bytes } => Record { group, quota_bytes, ..record(4) },
            Self::Delete { group, purge_at } => Record { group, purge_at, ..record(5) },
            Self::Undelete { group, name } => Record { group, name, ..record(6) },
            Self::Purge { group, version } => Record { group, version, ..record(7) },
            Self::Move { group, version, places } => Record { group, version, places, ..record(8) },
            Self::ReportMembers { group, voting, removed } => {
                Record { group, voting, replicas: removed, ..record(9) }
            }
            Self::ReportDestroyed { group, replica } => Record { group, id: replica, ..record(10) },
            Self::SetDomain { domain } => Record { name: domain, ..record(11) },
            Self::SetClients { group, client_names } => {
                Record { group, client_names, ..record(12) }
            }
            Self::StopMoves { is_stopped } => Record { is_stopped, ..record(13) },
            Self::SetReplicas { group, replica_count } => {
                Record { group, replica_count, ..record(14) }
            }
        };
        record.encode_to_vec().into()
    }

    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if the bytes are malformed, or if the command comes from a later
    /// version of Conclave.
    pub fn decode(payload: &[u8]) -> Result<Self, Refusal> {
        let record = Record::decode(payload).map_err(|_| Refusal::Invalid)?;
        let Record { node, id, group, version, name, places, quota_bytes, purge_at, .. } = record;
        Ok(match record.kind {
            1 => Self::SetNode(node.ok_or(Refusal::Invalid)?),
            2 => Self::RemoveNode { id },
            3 => {
                let engine = Engine::try_from(record.engine).map_err(|_| Refusal::Invalid)?;
                Self::Create {
                    name,
                    engine,
                    places,
                    quota_bytes,
                    client_names: record.client_names,
                    replica_count: record.replica_count,
                    snapshot_until: purge_at,
                }
            }
            4 => Self::SetQuota { group, quota_bytes },
            5 => Self::Delete { group, purge_at },
            6 => Self::Undelete { group, name },
            7 => Self::Purge { group, version },
            8 => Self::Move { group, version, places },
            9 => Self::ReportMembers { group, voting: record.voting, removed: record.replicas },
            10 => Self::ReportDestroyed { group, replica: id },
            11 => Self::SetDomain { domain: name },
            12 => Self::SetClients { group, client_names: record.client_names },
            13 => Self::StopMoves { is_stopped: record.is_stopped },
            14 => Self::SetReplicas { group, replica_count: record.replica_count },
            _ => return Err(Refusal::Invalid),
        })
    }
}
