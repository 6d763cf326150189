//! Finds the code blocks of the manual, and checks that a test runs each of them.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use xtask::workspace;

use crate::manual::procedures;

/// The blocks that these tests do not run. Docker needs a daemon and a registry, and the settings
/// for S3 need an account.
/// `cargo xtask prove real` runs the blocks for Kubernetes, its platforms and Patroni.
const NOT_RUN: &[&str] = &[
    "docker build",
    "AWS_REGION",
    "store create kubernetes",
    "--etcd-cafile=kubernetes/ca.crt",
    "--clients-of=large",
    "--etcd-servers-overrides",
    "--platform=cluster-api",
    "--platform=hypershift",
    "--credentials=gamma",
    "--clients-of=gamma",
    "store create patroni",
    "etcd3:",
];

/// Reads a file. `path` is relative to the root of the repository.
pub(crate) fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace::root().join(path)).with_context(|| path.to_owned())
}

/// The text of all pages of the manual.
pub(crate) fn manual() -> Result<String> {
    let pages = fs::read_dir(workspace::root().join("docs/operations"))?;
    pages.map(|page| Ok(fs::read_to_string(page?.path())?)).collect()
}

/// All fenced blocks, whatever their language, without the indentation of a list.
fn all() -> Result<Vec<String>> {
    let manual = manual()?;
    let is_fence = |line: &&str| ["```", "~~~"].iter().any(|fence| line.trim().starts_with(fence));
    let (mut lines, mut blocks) = (manual.lines(), Vec::new());
    while let Some(fence) = lines.find(is_fence) {
        let indent = fence.len() - fence.trim_start().len();
        let block = lines.by_ref().take_while(|line| !is_fence(line));
        let block: Vec<_> = block.map(|line| line.get(indent..).unwrap_or_default()).collect();
        blocks.push(block.join("\n"));
    }
    Ok(blocks)
}

/// The only block that contains `words`.
pub(crate) fn with(words: &str) -> Result<String> {
    // The line break lets `words` match the beginning of the first line too.
    let found = all()?.into_iter().filter(|block| format!("\n{block}").contains(words));
    match &found.collect::<Vec<_>>()[..] {
        [block] => Ok(block.clone()),
        found => bail!("{} blocks of the manual contain {words:?}", found.len()),
    }
}

/// Each test fails at its end if it has not run all blocks of its list.
#[test]
fn each_block_is_in_the_list_of_a_test() -> Result<()> {
    let listed = procedures::LISTS.into_iter().chain([NOT_RUN]).flatten();
    let listed = listed.map(|words| with(words)).collect::<Result<Vec<_>>>()?;
    for block in all()? {
        ensure!(listed.contains(&block), "no test in procedures.rs runs this block:\n{block}");
    }
    Ok(())
}

#[test]
fn the_index_links_to_each_page() -> Result<()> {
    let index = read("docs/README.md")?;
    for page in fs::read_dir(workspace::root().join("docs/operations"))? {
        let name = page?.file_name().to_string_lossy().into_owned();
        let is_listed = index.contains(&format!("](operations/{name}"));
        ensure!(is_listed, "the index lacks {name}");
    }
    Ok(())
}

#[test]
fn the_newest_confirmed_back_up_is_chosen_even_if_it_is_encrypted() -> Result<()> {
    let work = tempfile::tempdir()?;
    fs::create_dir_all(work.path().join("lost/n1"))?;
    for (day, mark, chosen) in
        [(1, "", "1"), (2, "-encrypted", "2"), (3, "-encrypted-unconfirmed", "2"), (4, "", "4")]
    {
        let name = format!("lost/n1/backup-0a-2026-12-0{day}T00-00-00.000000Z{mark}.db");
        fs::write(work.path().join(name), day.to_string())?;
        let mut shell = std::process::Command::new("sh");
        xtask::command::output(shell.args(["-ec", &with("newest=")?]).current_dir(&work))?;
        ensure!(fs::read_to_string(work.path().join("backup.db"))? == chosen, "on day {day}");
    }
    Ok(())
}
