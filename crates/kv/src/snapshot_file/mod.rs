//! Writes a store as an etcd snapshot, and reads etcd snapshots.
//!
//! A snapshot is etcd's database, which is a [bbolt](conclave_bolt) file. Its buckets contain the
//! history of the keys since the last compaction, the leases, and the users with their roles. With
//! such snapshots, operators can move from etcd to Conclave and back. If a snapshot is imported and
//! then exported again, the new snapshot has the same data.
//!
//! [`Reader::export`](crate::Reader::export) reads a store at one moment, and [`Export::write_to`]
//! writes the database. [`import`] fills a new store. In a snapshot file, a SHA-256 hash follows
//! the database. The caller writes and checks this hash.
//!
//! # What is not in a snapshot
//!
//! - The members of the cluster: a restored cluster has new members.
//! - The alarms, and the recorded outcomes of requests that have a request id.

mod contents;
mod continuing;
mod crc32c;
mod export;
mod import;
mod log;
mod origin;
mod schema;
mod sort;
mod summary;
mod users;

pub use contents::{read_changes, read_users};
#[doc(hidden)]
pub use continuing::{revision_after, revision_of_clock};
pub use export::{Export, ExportError, LogPosition};
#[doc(hidden)]
pub use import::import_with_users;
pub use import::{
    ImportError, Imported, LogState, import, import_at_level, log_state, read_compaction,
    read_revision,
};
pub use log::{LogError, LogTail, apply};
pub use origin::{LogOrigin, members, replicated_entries};
pub use sort::Scratch;
pub use summary::{Summary, summarize};
