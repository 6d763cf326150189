//! Provides the reads that a person needs to browse a store: folders of keys, the history of one
//! key, and the sizes of prefixes.
//!
//! These reads return only excerpts of the values, because the whole values in one list can take
//! many megabytes.

mod folders;
mod past;
mod sizes;

use bytes::Bytes;
use conclave_api::mvccpb::KeyValue;

pub use self::{
    folders::{Folder, Listing, Row, Rows},
    past::Past,
    sizes::{Size, SizeCount, Sizes, prefix_of},
};

/// Maximum size of the values that one call reads, in bytes. A call that reaches this size returns
/// fewer rows than requested.
const READ_BYTES_MAX: usize = 16 << 20;

/// A key with the first bytes of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// The key with its revisions, version and lease, and the first bytes of its value. Version 0
    /// means a deletion.
    pub kv: KeyValue,
    /// The length of the whole value.
    pub value_bytes: usize,
}

impl Excerpt {
    fn new(mut kv: KeyValue, excerpt_bytes_max: usize) -> Self {
        let value_bytes = kv.value.len();
        // Copy the bytes, because a slice would keep the whole value in memory.
        kv.value = Bytes::copy_from_slice(&kv.value[..value_bytes.min(excerpt_bytes_max)]);
        Self { kv, value_bytes }
    }
}
