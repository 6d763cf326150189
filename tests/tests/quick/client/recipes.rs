//! Runs each of the client's examples twice. The second run starts with the data of the first run.
//! Both runs must succeed.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use xtask::{command, workspace};

use crate::client::servers::Servers;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: needs the build of the examples"]
async fn every_example_succeeds_twice() -> Result<()> {
    let servers = Servers::one()?;
    let endpoints = servers.cluster.endpoints();
    let mut examples = names(&workspace::root().join("crates/client/examples"))?;
    // If the server is etcd, skip the example `multi_txn`, because etcd does not support multiple
    // stores.
    examples.retain(|name| servers.is_conclave || name != "multi_txn");
    ensure!(examples.len() >= 10, "only {examples:?}");
    for name in examples.iter().chain(&examples) {
        let program = workspace::example(name)?;
        let mut example = Command::new(&program);
        let ran =
            tokio::task::block_in_place(|| command::run_within(example.args(&endpoints), LIMIT));
        ran.with_context(|| format!("example {name}"))?;
    }
    Ok(())
}

/// The names of the source files in a folder, without extensions.
fn names(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for file in folder.read_dir()? {
        names.extend(file?.path().file_stem().map(|name| name.to_string_lossy().into_owned()));
    }
    names.sort();
    Ok(names)
}
