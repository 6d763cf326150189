#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod archive;
mod base;
mod bucket;
mod encrypted;
mod error;
mod join;
mod locate;
mod manifest;
mod names;
mod object;
mod partners;
mod plan;
mod replay;
mod restore;
pub mod retention;
mod segment;
#[cfg(test)]
mod tests;
mod time;
mod timeline;
pub mod upload;
mod verify;

pub use archive::Archive;
pub(crate) use base::BaseWriter;
pub use bucket::{Bucket, BucketError, Listed, MemoryBucket};
pub use error::Error;
pub use locate::{At, Cut};
pub(crate) use manifest::Claim;
pub(crate) use manifest::Manifest;
pub use names::HistoryId;
pub(crate) use names::Stream;
pub use object::About;
pub(crate) use object::Object;
pub use plan::Tolerance;
pub use restore::Restored;
pub(crate) use segment::Segment;
pub use segment::{Check, Mark};
pub use time::Time;
pub(crate) use timeline::Timeline;
pub use verify::{Span, Summary, Verified};
