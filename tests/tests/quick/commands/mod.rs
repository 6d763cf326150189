//! Tests the commands for operators. The tests run the real program against real nodes.

mod access;
mod arrival;
mod check;
mod cluster;
mod compaction;
mod damage;
mod harms;
mod help;
mod host_names;
mod import;
mod init;
mod input;
mod keys;
mod metrics;
mod node;
mod old_folders;
mod progress;
mod report;
mod restore;
mod secrets;
mod secured;
mod shrinking;
mod status;
mod store;
mod top;
mod txn;
