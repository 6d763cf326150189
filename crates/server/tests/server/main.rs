//! Tests the client-facing server without a node. The tests use a real listener, a real HTTP/2
//! client and the real store. The backend has no consensus and fails on demand.
//!
//! The tests of `conclave-node` also include the files in `../shared`.

#![allow(clippy::unwrap_used, reason = "a test's helpers may panic as its tests do")]

mod alarms;
mod auth;
mod backend;
mod bodies;
mod calls;
mod connections;
mod consistency;
mod console;
mod downgrades;
mod elections;
mod foreign;
mod gateway;
mod grpc;
mod http;
#[path = "../shared/http_client.rs"]
mod http_client;
mod leaderless;
mod leases;
mod locks;
#[path = "../shared/logs.rs"]
mod logs;
#[path = "../shared/office.rs"]
mod office;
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
