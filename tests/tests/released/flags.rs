//! Checks that this version accepts every flag of the released versions.

use std::{
    collections::BTreeSet,
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    solo::{Solo, Written},
    trial::program,
};

/// All flags of the first released version, with harmless values. Some flags have no value in
/// `flags.txt`, because [`Solo`] sets them itself.
const FLAGS: &str = include_str!("../../released/flags.txt");
/// The names of the further flags that 0.1.2 accepts.
const LATER_FLAGS: &str = include_str!("../../released/later-flags.txt");

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_with_all_flags_of_the_released_version() -> Result<()> {
    let help = Command::new(program()?).arg("--help").stdin(Stdio::null()).output()?;
    let help = String::from_utf8(help.stdout)?;
    let known: BTreeSet<&str> = help.split_whitespace().collect();
    let names = FLAGS.lines().filter_map(|flag| flag.split('=').next()).chain(LATER_FLAGS.lines());
    let unknown: Vec<&str> = names.filter(|name| !known.contains(name)).collect();
    ensure!(unknown.is_empty(), "--help lacks {unknown:?}");

    let flags = FLAGS.lines().filter(|flag| flag.contains('=')).map(str::to_owned);
    let directory = tempfile::tempdir()?;
    let solo = Solo::launch(directory.path(), &flags.collect::<Vec<_>>())?.ready()?;
    let written = Written::keys(&mut solo.client()?, 10).await?;
    written.check(&mut solo.client()?).await
}
