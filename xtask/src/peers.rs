//! `cargo xtask peers`: builds etcd, etcdctl and etcdutl from the Go module in `benches/peers`, for
//! comparisons and tests.

use std::fs;
use std::process::Command;

use anyhow::{Result, bail};
use xtask::{command, workspace};

pub(crate) fn run() -> Result<()> {
    if workspace::on_path("go").is_none() {
        bail!(
            "no Go on the PATH: install Go 1.27 or later, or put etcd's programs of version 3.7 \
             on the PATH"
        );
    }
    let out = workspace::target().join("peers");
    fs::create_dir_all(&out)?;
    let mut build = Command::new("go");
    build.current_dir(workspace::root().join("benches").join("peers")).env("CGO_ENABLED", "0");
    build.args(["build", "-trimpath", "-o"]).arg(&out);
    build.args(["./etcd", "./etcdctl", "go.etcd.io/etcd/etcdutl/v3"]);
    command::run(&mut build)?;
    println!("built etcd, etcdctl and etcdutl in {}", out.display());
    Ok(())
}
