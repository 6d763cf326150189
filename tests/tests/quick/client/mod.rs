//! Tests the Rust client against real servers. Each test starts one server, or three servers if one
//! of them must fail.
//!
//! Most tests run in virtual time. `cargo xtask cluster conclave-client` runs all of them with real
//! processes of the program that `CONCLAVE_BIN` names, which can also be etcd.

mod compactor;
mod consistency;
mod data_below_locks;
mod disarming;
mod elections;
mod failover;
mod keys;
mod leases;
mod lock_all;
mod locks;
mod quota;
mod recipes;
mod servers;
mod space;
mod stores;
mod tls;
mod users;
mod watches;
