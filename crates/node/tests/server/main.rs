//! Tests the client-facing server, `conclave_node::server`. The tests use a real listener, a real
//! HTTP/2 client and the real store. The backend has no consensus and fails on demand.

#![allow(clippy::unwrap_used, reason = "a test's helpers may panic as its tests do")]

mod alarms;
mod auth;
mod backend;
mod bodies;
mod calls;
mod compacted;
mod connections;
mod consistency;
mod console;
mod downgrades;
mod elections;
mod gateway;
mod grpc;
#[path = "../shared/cluster.rs"]
mod harness;
mod hash_check;
mod http;
mod kept;
mod leaderless;
mod leases;
mod locks;
mod logs;
mod members;
mod process;
mod readiness;
mod released;
mod requests;
mod retries;
mod room;
mod scans;
mod snapshot;
mod stores;
mod tls;
mod tolerance;
mod unserved;
mod watch;
mod wire;
