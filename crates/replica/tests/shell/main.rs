//! Tests shells in one process, with real threads and real consensus engines. The log and the
//! network are in memory.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[macro_use]
#[path = "../support/machines.rs"]
mod machines;

mod backlog;
mod calls;
mod checkpoints;
mod fixture;
mod group_clients;
mod groups;
mod isolation;
mod joining;
mod large_commands;
mod lifecycle;
mod lost_logs;
mod membership;
mod neighbours;
mod room;
mod serving;
mod setups;
mod snapshots;
mod unloading;
