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
pub use base::BaseWriter;
pub use bucket::{Bucket, BucketError, Listed, MemoryBucket};
pub use error::Error;
pub use locate::{At, Cut};
pub use manifest::{Claim, Manifest};
pub use names::{HistoryId, Stream};
pub use object::{About, Object};
pub use plan::Tolerance;
pub use restore::Restored;
pub use segment::{Check, Mark, Segment};
pub use time::Time;
pub use timeline::Timeline;
pub use verify::{Span, Summary, Verified};
