//! Finds the programs of other projects on the PATH, or installs them in `target/real`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use xtask::{command, workspace};

/// Options of curl: no configuration file, no proxy, and an error for a status from 400 on.
pub(crate) const CURL: [&str; 6] =
    ["--disable", "--silent", "--show-error", "--fail-with-body", "--noproxy", "*"];

/// A program that the user must install.
pub(crate) fn required(name: &str, package: &str) -> Result<PathBuf> {
    workspace::on_path(name).with_context(|| format!("no {name} on the PATH: install {package}"))
}

fn installed(name: &str, install: impl FnOnce(PathBuf) -> Result<()>) -> Result<PathBuf> {
    let prefix = workspace::target().join("real").join(name);
    let program = workspace::on_path(name).unwrap_or_else(|| prefix.join("bin").join(name));
    if !program.exists() {
        println!("installing {name} in {}", prefix.display());
        install(prefix).with_context(|| format!("{name} is not on the PATH, and not installed"))?;
    }
    Ok(program)
}

pub(crate) fn from_conda(name: &str, package: &str) -> Result<PathBuf> {
    installed(name, |prefix| {
        let remedy = format!("micromamba, or the package {package} of conda-forge");
        let mut create = Command::new(required("micromamba", &remedy)?);
        create.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
        command::run(create.arg(prefix).arg(package))
    })
}

pub(crate) fn patroni() -> Result<PathBuf> {
    installed("patroni", |prefix| pip(&prefix, "patroni[etcd3,psycopg2-binary]"))
}

/// Installs packages in a virtual environment of Python. Spaces separate them.
pub(crate) fn pip(prefix: &Path, packages: &str) -> Result<()> {
    let python = required("python3", "Python 3 with the module venv")?;
    command::run(Command::new(python).args(["-m", "venv"]).arg(prefix))?;
    let mut pip = Command::new(prefix.join("bin/pip"));
    command::run(pip.args(["install", "--quiet"]).args(packages.split(' ')))
}

/// Builds the program in `benches/peers/watches`.
pub(crate) fn watches() -> Result<PathBuf> {
    let program = workspace::target().join("real/watches");
    build_go(&program, "./watches")?;
    Ok(program)
}

/// Builds a program with the Go module in `benches/peers`. `source` is a path from there.
pub(crate) fn build_go(program: &Path, source: &str) -> Result<()> {
    let mut build = Command::new(required("go", "Go 1.27 or later")?);
    build.current_dir(workspace::root().join("benches/peers")).env("CGO_ENABLED", "0");
    command::run(build.args(["build", "-trimpath", "-o"]).arg(program).arg(source))
}

pub(crate) fn curl() -> Result<Command> {
    let mut curl = Command::new(required("curl", "curl 7.76 or later")?);
    curl.args(CURL);
    Ok(curl)
}
