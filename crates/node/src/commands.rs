//! The commands of the binary `conclave`, for operators. They are in the crate [`conclave_cli`].

use std::{ffi::OsString, process::ExitCode};

pub use conclave_cli::list;

use crate::restore::NodeRestorer;

/// Runs a command if the first argument names one. Returns `None` if the arguments are for a node.
pub fn run(
    arguments: &[OsString],
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Option<ExitCode> {
    conclave_cli::run(arguments, environment, &NodeRestorer)
}
