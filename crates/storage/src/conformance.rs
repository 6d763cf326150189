//! Test suites for implementations of this crate's traits. The suites are public, so that
//! implementations in other crates can use them too.
//!
//! A suite panics at the first violation and reports the expected result.

mod state_machine;
mod state_store;

pub use conclave_wal::conformance::{LogBoot, LogContents, log_contents, log_store};
pub use state_machine::{OpenedMachine, state_machine};
pub use state_store::state_store;
