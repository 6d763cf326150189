//! Keys and values, and the requests that read and change them.

use std::{
    fmt,
    str::{self, Utf8Error},
};

use bytes::Bytes;
use conclave_api::{
    end_of_prefix,
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader, range_request,
    },
    mvccpb,
};

use crate::error::Error;

/// A revision of the whole store. The first revision is 1. Each transaction that changes something
/// creates the next revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Revision(pub i64);

impl Revision {
    /// The next revision.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A lease's id.
///
/// JavaScript rounds numbers above 2⁵³, and most ids are larger. Pass an id to it as a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LeaseId(pub i64);

/// Writes the id as a hexadecimal number, as etcd's tools do.
impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A key with its value and its revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. Empty if only keys were requested, or if the key was deleted.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision of the last put.
    pub mod_revision: Revision,
    /// Number of puts since the key was created.
    pub version: i64,
    /// The lease to which the key is attached. When the lease ends, the key is deleted.
    pub lease: Option<LeaseId>,
}

impl KeyValue {
    /// The key as text.
    ///
    /// # Errors
    /// If the key is not valid UTF-8.
    pub fn key_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.key)
    }

    /// The value as text.
    ///
    /// # Errors
    /// If the value is not valid UTF-8.
    pub fn value_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }
}

impl From<mvccpb::KeyValue> for KeyValue {
    fn from(kv: mvccpb::KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: Revision(kv.create_revision),
            mod_revision: Revision(kv.mod_revision),
            version: kv.version,
            lease: (kv.lease != 0).then_some(LeaseId(kv.lease)),
        }
    }
}

/// One key, or a range of keys.
///
/// Any bytes can be a key: `"a"`, a `String`, a `Vec<u8>`, [`Bytes`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Keys {
    pub(crate) from: Bytes,
    /// The end of the range. Empty for a single key, as in the protocol.
    pub(crate) to: Bytes,
}

/// The value that the protocol uses for a range without an end.
const NO_END: Bytes = Bytes::from_static(&[0]);

impl Keys {
    /// One key.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self { from: key.into(), to: Bytes::new() }
    }

    /// All keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        if prefix.is_empty() {
            return Self::all();
        }
        let to = end_of_prefix(&prefix);
        Self { from: prefix, to }
    }

    /// The keys in the half-open range `from..to`. The end `to` must not be empty.
    pub fn between(from: impl Into<Bytes>, to: impl Into<Bytes>) -> Self {
        Self { from: from.into(), to: to.into() }
    }

    /// The key `from` and all keys after it.
    pub fn starting_at(from: impl Into<Bytes>) -> Self {
        Self { from: from.into(), to: NO_END }
    }

    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self { from: NO_END, to: NO_END }
    }
}

macro_rules! keys_from {
    ($($bytes:ty),*) => {$(
        impl From<$bytes> for Keys {
            fn from(key: $bytes) -> Self {
                Self::one(key)
            }
        }
    )*};
}
keys_from!(Bytes, String, Vec<u8>, &'static str, &'static [u8]);

/// The criterion by which a read sorts its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// Sort by the key.
    Key,
    /// Sort by the version, which is the number of puts since the key was created.
    Version,
    /// Sort by the revision that created the key.
    Created,
    /// Sort by the revision of the last put.
    Modified,
    /// Sort by the value.
    Value,
}

/// A request that reads keys.
///
/// ```
/// use conclave_client::{By, Get, Keys};
///
/// let latest = Get::new(Keys::prefix("orders/")).sorted(By::Modified).backwards().limit(10);
/// # let _ = latest;
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Get(RangeRequest);

impl Get {
    /// Creates a request that reads one key or several keys.
    pub fn new(keys: impl Into<Keys>) -> Self {
        let Keys { from, to } = keys.into();
        Self(RangeRequest { key: from, range_end: to, ..RangeRequest::default() })
    }

    /// Sets the maximum number of keys to return. 0 means no limit.
    #[must_use]
    pub fn limit(mut self, keys: u32) -> Self {
        self.0.limit = keys.into();
        self
    }

    /// Sets the revision at which the request reads. This revision must not be compacted. The
    /// default is the latest revision.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.0.revision = revision.0;
        self
    }

    /// Lets the contacted member answer from its local state without asking the leader, so the
    /// result can be old. By default, a read sees every write that was acknowledged before the read
    /// began.
    #[must_use]
    pub fn stale(mut self) -> Self {
        self.0.serializable = true;
        self
    }

    /// Omits the values: the answer has only the keys.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.0.keys_only = true;
        self
    }

    /// Omits the keys and values: the answer has only the number of keys.
    #[must_use]
    pub fn count_only(mut self) -> Self {
        self.0.count_only = true;
        self
    }

    /// Sorts the answer by this criterion in ascending order.
    #[must_use]
    pub fn sorted(mut self, by: By) -> Self {
        let target = match by {
            By::Key => range_request::SortTarget::Key,
            By::Version => range_request::SortTarget::Version,
            By::Created => range_request::SortTarget::Create,
            By::Modified => range_request::SortTarget::Mod,
            By::Value => range_request::SortTarget::Value,
        };
        self.0.sort_target = target as i32;
        self.0.sort_order = range_request::SortOrder::Ascend as i32;
        self
    }

    /// Sorts the answer in descending order.
    #[must_use]
    pub fn backwards(mut self) -> Self {
        self.0.sort_order = range_request::SortOrder::Descend as i32;
        self
    }

    pub(crate) fn into_request(self) -> RangeRequest {
        self.0
    }
}

/// A request that writes one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Put(PutRequest);

impl Put {
    /// Creates a request that puts this value under this key.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
    }

    /// Attaches the key to this lease.
    #[must_use]
    pub fn with_lease(mut self, lease: LeaseId) -> Self {
        self.0.lease = lease.0;
        self
    }

    /// Lets the key keep its current lease. The key must exist.
    #[must_use]
    pub fn keep_lease(mut self) -> Self {
        self.0.ignore_lease = true;
        self
    }

    /// Adds the previous value to the answer.
    #[must_use]
    pub fn previous(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    pub(crate) fn into_request(self) -> PutRequest {
        self.0
    }
}

/// A request that deletes keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Delete(DeleteRangeRequest);

impl Delete {
    /// Creates a request that deletes one key or several keys.
    pub fn new(keys: impl Into<Keys>) -> Self {
        let Keys { from, to } = keys.into();
        Self(DeleteRangeRequest { key: from, range_end: to, ..DeleteRangeRequest::default() })
    }

    /// Adds the deleted keys and values to the answer.
    #[must_use]
    pub fn previous(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    pub(crate) fn into_request(self) -> DeleteRangeRequest {
        self.0
    }
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The store's revision at the time of the read.
    pub revision: Revision,
    /// The keys in the requested order. The default order is ascending.
    pub kvs: Vec<KeyValue>,
    /// Whether the range has more keys than the limit allows.
    pub more: bool,
    /// Number of keys in the range, regardless of the limit.
    pub count: i64,
}

/// The result of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The revision of this write.
    pub revision: Revision,
    /// The previous key and value, if requested.
    pub previous: Option<KeyValue>,
}

/// The result of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The store's revision after the deletion. It increases only if a key was deleted.
    pub revision: Revision,
    /// Number of deleted keys.
    pub count: i64,
    /// The deleted keys and values, if requested.
    pub previous: Vec<KeyValue>,
}

pub(crate) fn revision_of(header: Option<ResponseHeader>) -> Result<Revision, Error> {
    header
        .map(|header| Revision(header.revision))
        .ok_or(Error::Malformed("an answer without a header"))
}

/// Converts the answer of a read into `Found`. The caller provides the revision, because the answer
/// can lack its header if the read was part of a transaction.
pub(crate) fn found(answer: RangeResponse, revision: Revision) -> Found {
    let kvs = answer.kvs.into_iter().map(Into::into).collect();
    Found { revision, kvs, more: answer.more, count: answer.count }
}

pub(crate) fn written(answer: PutResponse, revision: Revision) -> Written {
    Written { revision, previous: answer.prev_kv.map(Into::into) }
}

pub(crate) fn deleted(answer: DeleteRangeResponse, revision: Revision) -> Deleted {
    Deleted {
        revision,
        count: answer.deleted,
        previous: answer.prev_kvs.into_iter().map(Into::into).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_selects_exactly_its_keys() {
        for (prefix, end) in [
            (&b"a"[..], &b"b"[..]),
            (b"a/", b"a0"),
            (b"a\xff", b"b"),
            (b"\xff\xff", b"\0"),
            (b"a\xff\xffz", b"a\xff\xff{"),
        ] {
            assert_eq!(Keys::prefix(prefix.to_vec()).to, end, "{prefix:?}");
        }
        assert_eq!(Keys::prefix(""), Keys::all());
    }

    #[test]
    fn keys_and_values_are_text_only_if_they_are_valid_utf8() {
        let kv =
            mvccpb::KeyValue { key: "ü".into(), value: b"\xff"[..].into(), ..Default::default() };
        let kv = KeyValue::from(kv);
        assert_eq!(kv.key_str(), Ok("ü"));
        assert!(kv.value_str().is_err());
    }

    #[test]
    fn strings_and_bytes_are_keys() {
        let keys = [
            Keys::from("k"),
            Keys::from("k".to_owned()),
            Keys::from(b"k".to_vec()),
            Keys::from(&b"k"[..]),
        ];
        assert!(keys.iter().all(|key| *key == Keys::one("k")));
    }
}
