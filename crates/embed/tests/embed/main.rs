//! Runs groups of nodes over TCP, in one process.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod digests;
mod fixture;
mod founding;
mod members;
mod observing;
mod peers;
mod removals;
mod requests;
mod restarts;
mod saves;
mod starting;
mod tls;
mod upgrades;
