//! Shared code for tests with real processes:
//!
//! - the set-up of a secured cluster;
//! - clusters whose network links a test can cut;
//! - clients that record their requests and answers, and checks of these records;
//! - the fuzz targets of all decoders.

#![forbid(unsafe_code)]

pub mod access;
pub mod archive;
pub mod decoders;
pub mod load;
pub mod processes;
pub mod proxy;
pub mod requests;
pub mod secured;
pub mod small_disk;
pub mod solo;
pub mod trial;
pub mod watcher;
