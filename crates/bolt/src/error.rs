//! The error type of this crate.

use std::io;

/// Why a file cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file does not start like a bbolt database, or both meta pages are damaged.
    #[error("this is no bbolt database, or its first pages are damaged")]
    Foreign,
    /// The file is shorter than its meta page says.
    #[error("the file is cut off: it has {found} bytes, but its pages need {expected}")]
    CutOff {
        /// The size that the meta page records.
        expected: u64,
        /// The size of the file.
        found: u64,
    },
    /// The contents of a page are invalid.
    #[error("page {page} of the database, at byte {offset}, is damaged: {why}")]
    Damaged {
        /// The number of the page.
        page: u64,
        /// The position of the page in the file.
        offset: u64,
        /// The problem with the page.
        why: &'static str,
    },
    /// The entries are not sorted by key, or the buckets are not sorted by name.
    #[error("keys and names of buckets must be written in ascending order, and only once")]
    Unsorted,
    /// An entry has an empty key, or its key or value is longer than bbolt allows.
    #[error("a key of {key} bytes with a value of {value} bytes does not fit into a database")]
    Size {
        /// The length of the key.
        key: usize,
        /// The length of the value.
        value: usize,
    },
    /// A [`Writer`](crate::Writer) needs the same entries twice, in two passes. The second pass
    /// received different entries than the first pass.
    #[error("the entries have changed while the database was written")]
    Changed,
    /// The file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}
