//! The binary `conclave`.

#![forbid(unsafe_code)]

use std::{env, process::ExitCode};

fn main() -> ExitCode {
    conclave_node::program(&Vec::from_iter(env::args_os().skip(1)), &Vec::from_iter(env::vars_os()))
}
