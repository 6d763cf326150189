//! Follows the pages of the manual on which a program gets its store.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use conclave_tests::access::ROOT;
use conclave_tests::trial::{Trial, program};
use xtask::workspace;

use crate::real::output;

/// The first code block in this language on a page.
pub(crate) fn block(page: &str, language: &str) -> Result<String> {
    let text = fs::read_to_string(workspace::root().join(format!("docs/operations/{page}.md")))?;
    let found = text.split("```").skip(1).step_by(2).find_map(|it| it.strip_prefix(language));
    Ok(found.context("the page has no such block")?.replace("\n   ", "\n"))
}

/// Runs a script in `dir` as the administrator, and returns its output.
pub(crate) fn run(trial: &Trial, script: &str, dir: &Path) -> Result<String> {
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("conclave() {{ \"$0\" \"$@\"; }}\n{script}")]);
    shell.arg(program()?).current_dir(dir).envs(trial.certificates()?.variables(ROOT));
    output(shell.env("ETCDCTL_ENDPOINTS", &trial.endpoints()[0]))
}

/// Runs the commands of a page in `dir`, and returns their output. The page, its store and the
/// directory of the credentials have the same name. The store then also gets users.
pub(crate) async fn create_store(trial: &Trial, name: &str, dir: &Path) -> Result<String> {
    let printed = create_store_without_users(trial, name, dir).await?;
    trial.require_users(name).await?;
    Ok(printed)
}

pub(crate) async fn create_store_without_users(
    trial: &Trial,
    name: &str,
    dir: &Path,
) -> Result<String> {
    let printed = run(trial, &block(name, "sh")?, dir)?;
    trial.certificates()?.adopt(name, &dir.join(name))?;
    // The other members learn the store's authority a moment after the first one.
    for node in trial.nodes() {
        testbed::retry("the credentials work", async || trial.status_of(node, name).await).await;
    }
    trial.wait_for_moves().await?;
    Ok(printed)
}
