//! `cargo xtask certs`: creates certificates for a development cluster.
//!
//! The command runs an example program of `conclave-tls`, so that xtask itself needs no
//! cryptography libraries.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::{command, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Common names of users. Each user gets a certificate.
    users: Vec<String>,
    /// Directory for the files. If the directory already contains a certificate authority, this
    /// authority is used again.
    #[arg(long, default_value = ".conclave/certs")]
    dir: PathBuf,
    /// An additional host name or IP address of the servers. The names and addresses of this
    /// machine are always included.
    #[arg(long)]
    host: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    make(&workspace::root().join(&args.dir), &args.host, &args.users)?;
    println!("certificates: {}", args.dir.display());
    Ok(())
}

/// Creates certificates for the servers and for each user. Also creates the certificate authority
/// if it is missing.
pub(crate) fn make(dir: &Path, hosts: &[String], users: &[String]) -> Result<()> {
    let mut program = Command::new(workspace::example("certificates")?);
    program.current_dir(workspace::root());
    program.arg(dir).args(hosts.iter().flat_map(|host| ["--host", host])).args(users);
    command::run(&mut program)
}
