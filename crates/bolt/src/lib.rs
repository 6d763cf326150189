#![doc = include_str!("../README.md")]
//!
//! # The format
//!
//! A file consists of *pages* of equal size. If a page is too small for its contents, the contents
//! continue in the following pages.
//!
//! ```text
//! 0, 1    meta pages: the page size, the root page, the number of pages, a checksum. A transaction
//!         of bbolt overwrites the older page, so after a crash the other page is still valid
//! others  the list of free pages, and the pages of B+ trees: branches and leaves
//! ```
//!
//! A *bucket* is a B+ tree with its own keys. The root tree has one entry for each bucket. The
//! entry contains the bucket's name and the number of its root page. If a bucket is small, its
//! entry contains the whole bucket instead.
//!
//! Only the meta pages have checksums. So the reader notices a broken structure, but not a changed
//! byte in a value. etcd's snapshots end with a SHA-256 hash of the whole file, so that such a
//! change can be detected.

#![forbid(unsafe_code)]

mod entries;
mod error;
mod node;
mod page;
mod reader;
mod writer;

pub use entries::{Entries, Entry};
pub use error::Error;
pub use reader::{BUCKETS_MAX, Bucket, Database, PAGE_BYTES_MAX};
pub use writer::{KEY_BYTES_MAX, Layout, PAGE_BYTES, VALUE_BYTES_MAX, Writer};
