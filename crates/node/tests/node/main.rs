//! Tests whole nodes with the store `default`. The nodes run in this process, or as programs.

#![allow(clippy::unwrap_used, reason = "a test's helpers may panic as its tests do")]

mod compacted;
#[path = "../shared/cluster.rs"]
mod harness;
mod hash_check;
#[path = "../../../server/tests/shared/http_client.rs"]
mod http_client;
mod kept;
#[path = "../../../server/tests/shared/logs.rs"]
mod logs;
mod members;
#[path = "../../../server/tests/shared/office.rs"]
mod office;
mod process;
mod readiness;
