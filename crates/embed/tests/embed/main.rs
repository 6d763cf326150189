//! Runs groups of nodes over TCP, in one process, or in the testbed.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod digests;
#[path = "../../examples/sqlite.rs"]
#[expect(dead_code, reason = "the tests do not call `main`")]
mod example;
mod fixture;
mod founding;
mod leaders;
mod members;
mod non_voters;
mod observing;
mod on_disk;
mod once;
mod peers;
mod removals;
mod requests;
mod restarts;
mod saves;
mod sqlite;
mod starting;
mod tls;
mod upgrades;
mod waiting;
