//! Checks that the store gives the same answers as a very simple model, and that the store behaves
//! like etcd.

#![allow(clippy::unwrap_used, reason = "tests")]

mod across;
mod alarms;
mod answers;
mod auth;
mod browse;
mod checkpoints;
mod durability;
mod facts;
mod feature;
mod following;
mod garbage;
mod harness;
mod history_cost;
mod install;
mod keeper;
mod leases;
mod lessor;
mod lists;
mod marks;
mod memory;
mod model;
mod properties;
mod queue;
mod quota;
mod read_txn;
mod registry;
mod removal;
mod retries;
mod sizes;
mod snapshot_file;
mod stored_once;
mod stores;
mod unloading;
mod watch;
mod watch_model;
