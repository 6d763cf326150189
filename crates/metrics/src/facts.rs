//! Describes what one member knows about a store. Members send these facts to each other, and
//! derive the health of the store from them.

/// Whether a store uses more than 80 % of its quota. `size_bytes` is the size on which the quota is
/// enforced, as in [`ReplicaFacts::size_bytes`].
#[must_use]
pub fn is_almost_full(size_bytes: u64, quota_bytes: u64) -> bool {
    size_bytes > quota_bytes / 5 * 4
}

/// What one member knows about a store. The member need not have a replica.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct StoreFacts {
    /// The id of the store.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The name of the store.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The number of voting replicas.
    #[prost(uint32, tag = "3")]
    pub voters: u32,
    /// The nodes of the voting replicas that are lost, or that this member cannot reach.
    #[prost(uint64, repeated, tag = "4")]
    pub unreachable: Vec<u64>,
    /// This member's replica, if it runs.
    #[prost(message, optional, tag = "5")]
    pub replica: Option<ReplicaFacts>,
    /// Why this member's replica is damaged.
    #[prost(string, optional, tag = "6")]
    pub damage: Option<String>,
    /// Why this member's last back-up of the store has failed.
    #[prost(string, optional, tag = "7")]
    pub backup_error: Option<String>,
    /// The earliest expiry of the store's authorities, in seconds since 1970.
    #[prost(uint64, optional, tag = "8")]
    pub credentials_expire_at: Option<u64>,
    /// Whether the store waits for the snapshot from which it is created.
    #[prost(bool, tag = "9")]
    pub awaits_snapshot: bool,
    /// The seconds since this member last found damage in its replica, even if it is rebuilt.
    #[prost(uint64, optional, tag = "10")]
    pub damage_age_seconds: Option<u64>,
    /// The archive of the store, if this member has a replica and archives it.
    #[prost(message, optional, tag = "20")]
    pub archive: Option<ArchiveFacts>,
    /// Whether the store has lost all its replicas, and no other store has replaced it.
    #[prost(bool, tag = "30")]
    pub is_lost: bool,
    /// Whether the store has its data, but gave its name up for a successor that is not active.
    #[prost(bool, tag = "32")]
    pub is_displaced: bool,
    /// Whether the replica on this member votes, but has not caught up since the member's start.
    #[prost(bool, tag = "31")]
    pub is_catching_up: bool,
    /// Why the replica on this member has been unfit for some seconds.
    #[prost(string, optional, tag = "40")]
    pub sickness: Option<String>,
    /// Whether this member makes back-ups. `None` for a lost store.
    #[prost(bool, optional, tag = "50")]
    pub makes_backups: Option<bool>,
    /// The age of this member's newest back-up of the store.
    #[prost(uint64, optional, tag = "51")]
    pub backup_age_seconds: Option<u64>,
    /// Whether credentials of the store have lost all their addresses, or all but one.
    #[prost(bool, tag = "52")]
    pub has_outdated_credentials: bool,
    /// Whether this member refuses new data for the store, to keep its disk for the other stores.
    #[prost(bool, tag = "53")]
    pub outgrows_disk: bool,
    /// The name of the store's pool, if a node outside this pool has a replica.
    #[prost(string, optional, tag = "54")]
    pub outside_pool: Option<String>,
    /// Whether that pool has too few usable nodes.
    #[prost(bool, tag = "55")]
    pub pool_lacks_nodes: bool,
    /// The name of the store's pool, if it has too few usable nodes for the store's replicas.
    #[prost(string, optional, tag = "56")]
    pub short_pool: Option<String>,
    /// When this member has last read its newest back-up of the store, in seconds since 1970.
    #[prost(uint64, optional, tag = "70")]
    pub backup_checked_at: Option<u64>,
    /// Whether the member's flag names other recipients than the cluster has. Only for `default`.
    #[prost(bool, tag = "71")]
    pub has_other_recipients: bool,
    /// The number of back-ups in this member's `--backup-dir` that are in clear text, although
    /// encryption is on. Members that share the directory count the same files. Only for `default`.
    #[prost(uint64, tag = "90")]
    pub clear_backup_count: u64,
    /// The first directories that have such files.
    #[prost(string, repeated, tag = "91")]
    pub clear_backup_directories: Vec<String>,
}

/// What one member knows about disk space.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct DiskFacts {
    /// The used space on the file system of the data directory.
    #[prost(uint64, tag = "1")]
    pub used_bytes: u64,
    /// The free space. Both are 0 if the member does not know them.
    #[prost(uint64, tag = "2")]
    pub free_bytes: u64,
    /// For each member that the others could not replace, the size of the replicas that would find
    /// no room. Only the leader of the catalog knows this.
    #[prost(btree_map = "uint64, uint64", tag = "3")]
    pub shortages: std::collections::BTreeMap<u64, u64>,
}

/// The state of a running replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct ReplicaFacts {
    /// The node of the leader that the replica knows.
    #[prost(uint64, optional, tag = "1")]
    pub leader: Option<u64>,
    /// The number of replicas that the store lacks. Only the leader knows it.
    #[prost(uint64, tag = "2")]
    pub missing_replicas: u64,
    /// Number of existing keys.
    #[prost(uint64, tag = "3")]
    pub keys: u64,
    /// The size that counts against the quota: the files, and the changes that they still lack.
    #[prost(uint64, tag = "4")]
    pub size_bytes: u64,
    /// The maximum size. `None` if there is no limit.
    #[prost(uint64, optional, tag = "5")]
    pub quota_bytes: Option<u64>,
    /// Whether the store has the alarm NOSPACE.
    #[prost(bool, tag = "6")]
    pub is_full: bool,
    /// Whether the store has the alarm CORRUPT.
    #[prost(bool, tag = "7")]
    pub is_corrupt: bool,
    /// If the store follows another cluster: the last contact with it, in seconds since 1970.
    #[prost(uint64, optional, tag = "8")]
    pub followed_at: Option<u64>,
    /// For how many seconds the disk of the log has not answered.
    #[prost(uint64, tag = "9")]
    pub disk_stall_seconds: u64,
    /// Whether the store follows a source that now has another past.
    #[prost(bool, tag = "10")]
    pub has_diverged: bool,
}

/// What a replica knows about the archive of its store. The number 8 is reserved.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[non_exhaustive]
pub struct ArchiveFacts {
    /// The age of the oldest change that the archive lacks. `None` if the replica cannot know it.
    #[prost(uint64, optional, tag = "1")]
    pub lag_seconds: Option<u64>,
    /// The time between two uploads.
    #[prost(uint64, tag = "2")]
    pub interval_seconds: u64,
    /// Why the last work on the store's archive has failed.
    #[prost(string, optional, tag = "3")]
    pub error: Option<String>,
    /// The time since the replica last dropped changes that the archive lacks.
    #[prost(uint64, optional, tag = "4")]
    pub gap_age_seconds: Option<u64>,
    /// The running members that leave no trace in this member's archive. Only for `default`.
    #[prost(uint64, repeated, tag = "5")]
    pub unseen_members: Vec<u64>,
    /// Why this member cannot use the archive at all. Only for `default`.
    #[prost(string, optional, tag = "6")]
    pub probe_error: Option<String>,
    /// Whether `lag_seconds` is only the time since the replica has started.
    #[prost(bool, tag = "7")]
    pub is_lag_guessed: bool,
    /// When this member has last read the objects that a restore needs, in seconds since 1970.
    #[prost(uint64, optional, tag = "50")]
    pub checked_at: Option<u64>,
}

/// The work of a member for the archive, since the member started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveMetrics {
    /// Number of requests to the bucket.
    pub requests: u64,
    /// Number of requests that have failed.
    pub failures: u64,
    /// The size of all uploaded objects.
    pub uploaded_bytes: u64,
    /// The size of the changes that the member keeps until they are archived.
    pub kept_bytes: u64,
}
