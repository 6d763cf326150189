//! `cargo xtask tidy`: checks rules that the compiler does not check.
//!
//! - [`edges`]: no package has a dependency that the architecture forbids;
//! - [`errors`]: no error shows the same cause twice;
//! - [`links`]: each relative link in Markdown leads to a tracked file and to a heading;
//! - [`manifests`]: the manifests have all fields that publishing needs;
//! - [`packages`]: the package of every published crate contains the licence texts and a README;
//! - [`readmes`]: the map lists every published crate. The crate's README shows how to depend on it
//!   or says that it is a part of the node, and is also the start of the crate's documentation;
//! - [`rules`]: the numbered rules of the protocols name existing tests;
//! - [`rustdoc_links`]: the documentation of a library has no links to files, and the files that it
//!   names exist;
//! - [`sources`]: files have no unfinished code, no tests that are ignored without a stated reason,
//!   no paths that exist only on one machine, and no comments that are too wide. The console never
//!   interprets text as HTML. Only two crates have unsafe code;
//! - [`test_features`]: `cargo build` enables no feature that is meant for tests;
//! - [`twice`]: xtask and the node use the same features of each shared dependency, so that cargo
//!   compiles this dependency only once.
//!
//! One run shows all findings. Two kinds of findings are only warnings: files that are too long,
//! and crates that are compiled twice.

mod edges;
mod errors;
pub(crate) mod links;
mod manifests;
mod packages;
mod readmes;
mod rules;
mod rustdoc_links;
pub(crate) mod sources;
mod stories;
mod test_features;
mod twice;

use anyhow::{Result, bail};

use crate::metadata::Metadata;

pub(crate) fn run() -> Result<()> {
    let metadata = Metadata::read()?;
    let mut findings = Vec::new();
    edges::check(&metadata, &mut findings)?;
    errors::check(&mut findings)?;
    links::check(&mut findings)?;
    manifests::check(&metadata, &mut findings);
    packages::check(&metadata, &mut findings)?;
    readmes::check(&metadata, &mut findings)?;
    sources::check(&metadata, &mut findings)?;
    stories::check(&mut findings)?;
    rules::check(&mut findings)?;
    rustdoc_links::check(&metadata, &mut findings)?;
    test_features::check(&mut findings)?;
    twice::check()?;
    if findings.is_empty() {
        println!("tidy: no findings in {} packages", metadata.members().count());
        return Ok(());
    }
    for finding in &findings {
        eprintln!("tidy: {finding}");
    }
    bail!("{} findings", findings.len())
}
