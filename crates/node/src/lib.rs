#![doc = include_str!("../README.md")]
//!
//! # Modules
//! A module uses only modules that come after it in this list. `cargo xtask tidy` checks this.
//!
//! A node has one data directory, one log, one transport and one set of members. Each store of a
//! node has its own replicated group, with its own keys, leases and waiting requests. The store
//! `default` always exists, and its group determines the members of the cluster.
//! ```text
//! commands                         the commands of the binary for operators
//! run, logging, journal, notify    the process: logs, signals, the service manager
//! node, start, recovery            start and stop of a node; recovery from a lost quorum
//! stores                           all stores other than `default`, and their catalog
//! questions, replicated            answers to other members; the backend of the services
//! restore                          a new data directory from data of etcd
//! store, lease, leadership         a store: its leases, and the leader of its group
//! leader_contact, shared_tokens    a store: its time without a leader; its tokens on all members
//! compaction, backups              a store: automatic compaction of its history, and back-ups
//! comparison                       a store: whether all members have the same data
//! quota                            a store: its maximum size
//! features                         the features that all members support
//! network, durable                 the node: connections to peers; the log, and each group's state
//! error, membership                the node: its errors; the members of the cluster
//! discovery, peering               first members named by DNS; connections to peers
//! front, gateway                   clients: connections and HTTP; JSON for etcd's services
//! console                          the page for operators, and its API
//! service                          clients: etcd's services
//! across                           transactions across stores
//! backend                          the traits behind the services
//! auth                             clients: their users, by token or certificate
//! load                             the requests of clients, as the console shows them
//! group, awaited, metrics          a store: consensus and state; waits for keys; metrics
//! datadir, identity                the node: its directory, its ids
//! snapshot_file                    files of etcd's snapshots
//! config, engine, layout           flags and files → Config; Raft or Paxos; names of files
//! tokens                           text and signatures of users' tokens
//! dns, refusals                    queries to name servers; log lines about refused connections
//! arriving, memory                 memory of the process: for arriving requests, in total
//! turns                            long work, a limited number at a time
//! open_files, thread, utc          other resources of the process; the clock, and times as text
//! ```

#![forbid(unsafe_code)]

mod arriving;
mod auth;
pub mod awaited;
pub mod backend;
mod backup_list;
mod backup_names;
mod backups;
mod boot;
pub mod commands;
mod compaction;
mod comparison;
pub mod config;
mod console;
pub mod datadir;
mod discovery;
mod dns;
mod durable;
pub mod engine;
mod error;
mod features;
pub mod front;
pub mod gateway;
mod group;
pub mod identity;
mod journal;
mod layout;
mod leader_contact;
mod leadership;
mod lease;
mod load;
pub mod logging;
mod membership;
mod memory;
pub mod metrics;
mod network;
mod node;
pub mod notify;
pub mod open_files;
mod peering;
#[cfg(test)]
#[path = "../tests/shared/ports.rs"]
mod ports;
mod questions;
mod quota;
mod recovery;
mod refusals;
mod replicated;
pub mod restore;
mod restorer;
mod run;
mod service;
mod shared_tokens;
pub mod snapshot_file;
mod start;
mod store;
mod stores;
mod thread;
pub mod tokens;
mod turns;
#[cfg(unix)]
mod unix_socket;
mod utc;

pub use backend::Backend;
pub use config::Config;
pub use engine::Engine;
pub use error::NodeError;
pub use membership::JoinError;
pub use node::Node;
pub use run::{RunError, run};
