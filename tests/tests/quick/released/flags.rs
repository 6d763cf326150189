//! Checks that this version accepts every flag of 0.2.0.

use std::path::Path;

use anyhow::{Result, ensure};
use conclave_tests::{
    solo::{Solo, Written},
    trial::program,
};

use crate::released::run;

/// Flags of the node, with harmless values. Some flags have no value, because [`Solo`] sets them
/// itself.
const FLAGS: &str = include_str!("../../../released/flags.txt");
/// The names of the node's other flags.
const OTHER_FLAGS: &str = include_str!("../../../released/other-flags.txt");
/// Each line has a command and the names of its flags.
const COMMANDS: &str = include_str!("../../../released/commands.txt");

/// Checks that the help of a command names these flags.
fn check_help<'a>(command: &str, flags: impl Iterator<Item = &'a str>) -> Result<()> {
    let help = run(&program()?, Path::new("."), &format!("{command} --help"))?;
    let is_known = |flag: &&str| help.split([' ', ',', '\n']).any(|word| word == *flag);
    let unknown: Vec<&str> = flags.filter(|flag| !is_known(flag)).collect();
    ensure!(unknown.is_empty(), "`conclave {command} --help` lacks {unknown:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_with_the_flags_of_the_kept_release() -> Result<()> {
    let names = FLAGS.lines().filter_map(|flag| flag.split('=').next());
    check_help("", names.chain(OTHER_FLAGS.lines()))?;

    let flags = FLAGS.lines().filter(|flag| flag.contains('=')).map(str::to_owned);
    let directory = tempfile::tempdir()?;
    let solo = Solo::launch(directory.path(), &flags.collect::<Vec<_>>())?.ready()?;
    let written = Written::keys(&mut solo.client()?, 10).await?;
    written.check(&mut solo.client()?).await
}

#[test]
fn the_commands_of_the_kept_release_have_their_flags() -> Result<()> {
    for line in COMMANDS.lines() {
        let (command, flags) = line.split_at(line.find(" --").unwrap_or(line.len()));
        check_help(command, flags.split_whitespace())?;
    }
    Ok(())
}
