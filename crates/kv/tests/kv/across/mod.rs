//! Tests what a single store does in transactions across stores. Each rule of
//! [`conclave_kv::across`] has a test that would fail without the rule.

mod bad_input;
pub(crate) mod deciding;
mod history;
mod leases;
mod locking;
#[cfg(feature = "mutants")]
mod mutants;
mod preparing;
mod random;
mod reading;
mod restarting;
pub(crate) mod store;
