//! Tests whole nodes with the store `default`. The nodes run in this process, or as programs.

mod compacted;
mod hash_check;
#[path = "../../../../crates/server/tests/shared/http_client.rs"]
mod http_client;
mod kept;
#[path = "../../../../crates/server/tests/shared/logs.rs"]
mod logs;
mod members;
mod process;
mod readiness;
