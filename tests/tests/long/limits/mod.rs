//! Tests clients that use up the resources of a node: file descriptors, memory and connections. The
//! node must continue to serve requests. It must also keep enough resources for its log, its state
//! and its peers.
//!
//! The tests run the real program. The variable `CONCLAVE_BIN` contains the path of the program.
//! The default is a debug build of the workspace.

mod answers;
mod crowds;
mod listening;
mod memory;
mod stores;
