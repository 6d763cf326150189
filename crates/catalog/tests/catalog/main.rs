//! Tests the catalog, the placement of stores, and the steward, which decides what a node must do.

#![allow(clippy::unwrap_used, reason = "a helper that fails is a test that fails")]

mod bad_input;
mod balance;
mod changes;
mod checkpoints;
mod clients;
mod commands;
mod harness;
mod largest;
mod moves;
mod places;
mod room;
mod safety;
mod settings;
mod size;
mod steward;
mod world;
