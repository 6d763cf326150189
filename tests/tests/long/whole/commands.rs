//! Checks that the random operator knows each command of the help.

use std::{collections::BTreeSet, fs};

use anyhow::{Result, ensure};
use conclave_tests::processes::start;

use crate::whole::{
    actions::{Action, Action::*, WEIGHTS},
    cluster::Said,
};

/// The commands that an action runs, and the file that has these calls.
const RUN: &[(Action, &str, &[&str])] = &[
    (Create, "actions", &["store create"]),
    (Delete, "actions", &["store delete"]),
    (UndeleteOrPurge, "actions", &["store undelete", "store purge"]),
    (RotateOrRevoke, "actions", &["store rotate", "store revoke"]),
    (ChangeSetting, "actions", &["store set"]),
    (DrainOrUndrain, "outages", &["node drain", "node undrain"]),
    (StopWhatMayStop, "outages", &["node ok-to-stop"]),
    (ChangeKeys, "actions", &["archive encrypt"]),
    (Rewind, "restores", &["archive rewind"]),
    (CopyStore, "restores", &["archive copy"]),
    (ReplaceBySnapshot, "restores", &["snapshot save", "store replace"]),
    (FollowOrPromote, "restores", &["store promote"]),
    (LoseAndRestore, "restores", &["archive restore"]),
    (LoseAndRestore, "machines", &["init rebuild"]),
    (ReplaceNode, "members", &["init replace", "store refresh"]),
    (GrowAndShrink, "members", &["init add", "init remove"]),
    (RemoveOrReplaceAtOnce, "members", &["node remove"]),
    (LoseKey, "certificates", &["init revoke", "init viewer"]),
    (AgeCertificates, "certificates", &["init renew"]),
    (ChangeAuthorities, "certificates", &["init rotate"]),
    (RestoreFromBackups, "backups", &["snapshot restore", "store restore"]),
    (ChangePlacement, "chores", &["node weight", "node set"]),
    (ChangePlacement, "chores", &["node stop-moves", "node resume-moves"]),
    (ChangePlacement, "chores", &["store export", "store diff"]),
    (HostGuest, "chores", &["store compact"]),
    (EditFile, "stores_file", &["store apply"]),
    (ChangeEntrance, "chores", &["upgrade finish", "store domain"]),
    (ChangeEntrance, "chores", &["store close-default", "store open-default"]),
    (HostGuest, "chores", &["put", "import", "del", "store release", "archive erase"]),
];

/// The commands without an action, after the reason.
const EXEMPT: &[(&str, &[&str])] = &[
    ("each run begins with them", &["init", "init finish"]),
    ("they only read keys", &["get", "watch"]),
    ("they only show the cluster", &["status", "top", "node list", "txn list"]),
    ("they only show stores", &["store list", "store show", "store top", "store credentials"]),
    ("they only read files", &["snapshot status", "archive list", "archive verify"]),
    ("they only write a new local file", &["archive export", "archive keygen", "snapshot export"]),
    ("they concern only the operator's machine", &["check", "completion"]),
    ("it relays the calls of a browser, which tests/tests/long/console drives", &["console"]),
];

async fn commands_of_the_help() -> BTreeSet<String> {
    let help = async |topic: &str| Said::by(&start(&format!("help {topic}"))).await.text;
    let overview = help("").await;
    let rows = overview.rsplit("\n\n").take(1).flat_map(str::lines);
    let mut commands = BTreeSet::new();
    for row in rows {
        let first = row.split_whitespace().next().expect("a row has a command");
        let text = help(first).await;
        if text.contains(&format!("Usage: conclave {first} ")) && !text.contains(" COMMAND ") {
            commands.insert(first.to_owned());
        }
        let below = text.lines().skip_while(|line| *line != "Commands:").skip(1);
        // A summary can continue in a line with a deeper indentation.
        let rows = below.map_while(|line| line.strip_prefix("  "));
        let seconds = rows.filter_map(|row| row.split(' ').next()).filter(|word| !word.is_empty());
        commands.extend(seconds.map(|second| format!("{first} {second}")));
    }
    commands
}

#[testbed::test]
async fn each_command_is_an_action_or_exempt_with_a_reason() -> Result<()> {
    for (action, file, commands) in RUN {
        let is_drawn = WEIGHTS.iter().any(|(other, weight)| other == action && *weight > 0);
        ensure!(is_drawn, "{action:?} has no weight");
        let path = format!("{}/tests/long/whole/{file}.rs", env!("CARGO_MANIFEST_DIR"));
        let source = fs::read_to_string(path)?;
        for command in *commands {
            ensure!(source.contains(&format!("\"{command}")), "{file}.rs does not run {command}");
        }
    }
    let lists = RUN.iter().map(|row| row.2).chain(EXEMPT.iter().map(|row| row.1));
    let known: BTreeSet<String> = lists.flatten().map(|name| (*name).to_owned()).collect();
    let offered = commands_of_the_help().await;
    let odd = Vec::from_iter(offered.symmetric_difference(&known));
    ensure!(odd.is_empty(), "only the help or only the random operator has {odd:?}");
    Ok(())
}
