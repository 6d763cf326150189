//! Contains the parts of xtask that other programs of the workspace also use. These parts find
//! paths and run commands. They also start [our servers](server), [PostgreSQL](postgres) and a
//! [browser] as processes on this machine.

#![forbid(unsafe_code)]

pub mod browser;
pub mod command;
pub mod engine;
pub mod gateway;
pub mod postgres;
pub mod real_clients;
pub mod server;
pub mod skipped;
pub mod workspace;
