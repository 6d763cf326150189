//! Finds out which member has written a data directory of etcd, and whether two members have the
//! same data.

use std::io::{Read, Seek};

use bytes::Bytes;
use conclave_bolt::Database;
use prost::Message as _;

use super::{
    ImportError, LogPosition,
    schema::{AUTH, AUTH_ROLES, AUTH_USERS, COMPACTION_SCHEDULED, KEY, LEASE, MEMBERS, META},
};

/// The kinds of the log's records that name the member, hold an entry, and mark a snapshot.
const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
const SNAPSHOT: i64 = 5;
/// The type of an entry that changes the members.
const MEMBER_CHANGE: i32 = 1;

/// The first two numbers of a record: the ids of member and cluster, or a snapshot's index and
/// term.
#[derive(Clone, PartialEq, prost::Message)]
struct Pair(#[prost(uint64, tag = "1")] u64, #[prost(uint64, tag = "2")] u64);

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RaftEntry {
    /// The type of the entry: 0 for a request, and other numbers for changes of the members.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberChange {
    #[prost(bytes = "bytes", tag = "4")]
    member: Bytes,
}

/// What etcd's log says about the member that has written it.
#[derive(Clone, Debug, Default)]
pub struct LogOrigin {
    /// etcd's id of the member.
    pub member_id: u64,
    /// etcd's id of the cluster.
    pub cluster_id: u64,
    /// The end of the log.
    pub last: LogPosition,
    /// The members that the first entries of the log add.
    founders: Vec<Bytes>,
    snapshot_index: u64,
}

impl LogOrigin {
    /// Reads the next record of the log.
    pub(super) fn take(&mut self, kind: i64, data: Bytes) -> Result<(), prost::DecodeError> {
        match kind {
            METADATA => Pair(self.member_id, self.cluster_id) = Pair::decode(data)?,
            SNAPSHOT => {
                let Pair(index, term) = Pair::decode(data)?;
                self.snapshot_index = index;
                if index > self.last.index {
                    self.last = LogPosition { index, term };
                }
            }
            ENTRY => {
                let RaftEntry { kind, term, index, data } = RaftEntry::decode(data)?;
                self.last = LogPosition { index, term };
                if (kind, term, index) == (MEMBER_CHANGE, 1, self.founders.len() as u64 + 1) {
                    self.founders.push(MemberChange::decode(data)?.member);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// If `etcdutl snapshot restore` has written the log, and no etcd has added an entry since,
    /// returns the members of the restored cluster, each in etcd's JSON form. Such a log has one
    /// entry for each member, and a snapshot that covers these entries.
    #[must_use]
    pub fn restored_members(&self) -> Option<&[Bytes]> {
        let count = self.founders.len() as u64;
        let is_fresh = count > 0 && self.last.index == count && self.snapshot_index == count;
        is_fresh.then_some(&self.founders[..])
    }
}

/// The members that a database lists, each in etcd's JSON form.
///
/// # Errors
/// See [`ImportError`].
pub fn members<R: Read + Seek>(database: &mut Database<R>) -> Result<Vec<Bytes>, ImportError> {
    let mut members = Vec::new();
    each(database, &[MEMBERS], &mut |[_, _, value]| members.push(Bytes::copy_from_slice(value)))?;
    Ok(members)
}

/// Passes bucket, key and value of each entry that determines the result of an import to `take`.
/// Members with the same data have the same such entries, although their files differ.
///
/// # Errors
/// See [`ImportError`].
pub fn replicated_entries<R: Read + Seek>(
    database: &mut Database<R>,
    take: &mut dyn FnMut([&[u8]; 3]),
) -> Result<(), ImportError> {
    each(database, &[AUTH, AUTH_ROLES, AUTH_USERS, KEY, LEASE, META], &mut |[
        bucket,
        key,
        value,
    ]| {
        if bucket != META.as_bytes() || key == COMPACTION_SCHEDULED.as_bytes() {
            take([bucket, key, value]);
        }
    })
}

fn each<R: Read + Seek>(
    database: &mut Database<R>,
    names: &[&str],
    take: &mut dyn FnMut([&[u8]; 3]),
) -> Result<(), ImportError> {
    for bucket in database.buckets()? {
        if names.iter().any(|name| bucket.name == name.as_bytes()) {
            let mut entries = database.entries(&bucket)?;
            while let Some((key, value)) = entries.next()? {
                take([&bucket.name[..], key, value]);
            }
        }
    }
    Ok(())
}
