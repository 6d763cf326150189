//! Checks that the package of every published crate contains the licence texts and a README.
//!
//! Each crate has its own copies of the licence texts, because a package can contain only files
//! from the folder of its manifest. Symbolic links to a common copy are not an option, because Git
//! on Windows may replace them with plain text files.

use std::fs;

use anyhow::{Context, Result};
use xtask::{command, workspace};

use crate::metadata::{Metadata, Package};

const LICENCE_TEXTS: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    let shipped: Vec<&Package> = metadata.members().filter(|package| package.shipped).collect();
    let packed = files(&shipped)?;
    for name in LICENCE_TEXTS.into_iter().chain(["README.md"]) {
        if packed.iter().filter(|file| *file == name).count() == shipped.len() {
            continue;
        }
        for package in &shipped {
            if !files(&[package])?.iter().any(|file| file == name) {
                findings.push(format!("{}: its package lacks {name}", package.name));
            }
        }
    }
    for name in LICENCE_TEXTS {
        let text =
            fs::read(workspace::root().join(name)).with_context(|| format!("reading {name}"))?;
        for package in &shipped {
            if fs::read(package.dir().join(name)).is_ok_and(|copy| copy != text) {
                findings
                    .push(format!("{}: {name} differs from the workspace's copy", package.name));
            }
        }
    }
    Ok(())
}

/// The files that cargo would put into these packages.
fn files(packages: &[&Package]) -> Result<Vec<String>> {
    let mut list =
        command::cargo(["package", "--list", "--no-metadata", "--locked", "--allow-dirty"]);
    for package in packages {
        list.args(["--package", &package.name]);
    }
    Ok(command::output(&mut list)?.lines().map(str::to_owned).collect())
}
