//! `conclave help`: lists the commands, and suggests one after a typing mistake.

use std::fmt::Write as _;

use conclave_admin::{Command, arguments::UsageError, output::table};
use conclave_config::flags::nearest_of;

use crate::{COMMANDS, find};

/// The first words of all commands, each with a summary. A title begins a group.
pub(crate) const WORDS: &[[&str; 3]] = &[
    ["Set up", "init", "Set up a secured cluster, change its nodes and keys"],
    ["", "check", "Check whether this machine suits a node"],
    ["", "completion", "Print the completion for bash, zsh or fish"],
    ["Keys", "get", "Read keys"],
    ["", "put", "Write a key"],
    ["", "del", "Delete keys"],
    ["", "watch", "Print the changes of keys"],
    ["Manage", "store", "Create, change and delete stores and their credentials"],
    ["", "node", "List and drain nodes, and control the moves of replicas"],
    ["", "upgrade", "Turn on the features of a new version"],
    ["Observe", "status", "Show the problems of the cluster, and their remedies"],
    ["", "console", "Open the console in a browser"],
    ["", "top", "Show the members and their load"],
    ["", "txn", "List unfinished transactions across stores"],
    ["Recover", "archive", "Rewind, copy and restore stores from the archive"],
    ["", "snapshot", "Save, inspect and restore snapshots"],
    ["", "import", "Copy the keys of a running etcd"],
];

pub(crate) fn overview() -> String {
    let rows: Vec<_> = WORDS.iter().map(|row| row.map(str::to_owned)).collect();
    format!(
        "Conclave serves many etcd-compatible stores from one cluster.\n\n\
         Usage: conclave COMMAND [flags]   Run a command; see `conclave help COMMAND`\n       \
         conclave [flags]           Run a node; see `conclave help flags`\n\n{}",
        table(&rows)
    )
}

/// The commands of two words that begin with `first`, each with its second word.
pub(crate) fn below(first: &str) -> impl Iterator<Item = (&'static str, &'static Command)> {
    COMMANDS
        .iter()
        .filter_map(move |it| Some((it.name.strip_prefix(first)?.strip_prefix(' ')?, it)))
}

pub(crate) fn first_sentence(text: &str) -> &str {
    text.split(". ").next().unwrap_or(text).trim_end_matches('.')
}

pub(crate) fn of_command(command: &Command) -> String {
    command.help() + &list_below(command.name)
}

fn list_below(first: &str) -> String {
    let row = |it: &Command| [format!("  {}", it.usage()), first_sentence(it.summary).to_owned()];
    let rows: Vec<_> = below(first).map(|(_, command)| row(command)).collect();
    let mut text = String::new();
    if !rows.is_empty() {
        let _ = write!(text, "\nCommands; each has its own --help:\n{}", table(&rows));
    }
    text
}

/// Answers words that name no command. Returns `None` if they can be for a node.
pub(crate) fn instead_of(words: &[&str]) -> Option<Result<String, UsageError>> {
    let is_help = |word: &&str| ["help", "--help", "-h"].contains(word);
    if words.first()?.starts_with('-') {
        return None;
    }
    let topic: Vec<_> = words.iter().copied().filter(|word| !is_help(word)).collect();
    let asks = topic.len() < words.len();
    if let Some(command) = find(&topic) {
        return Some(Ok(of_command(command)));
    }
    let Some(&first) = topic.first() else { return Some(Ok(overview())) };
    if asks && first == "flags" {
        return Some(Ok(conclave_config::help()));
    }
    let Some([.., summary]) = WORDS.iter().find(|[_, word, _]| *word == first) else {
        let known = WORDS.iter().map(|[_, word, _]| *word).chain(["help", "--version"]);
        let meant = if first == "delete" { Some("del") } else { nearest_of(first, known) };
        let is_second = |command: &&Command| command.name.split(' ').nth(1) == Some(first);
        let meant = meant.or_else(|| Some(COMMANDS.iter().find(is_second)?.name));
        let error = UsageError::UnknownCommand(first.to_owned(), meant);
        return (asks || meant.is_some()).then_some(Err(error));
    };
    Some(match topic.get(1).and_then(|second| mistyped(first, second)) {
        Some(error) => Err(error),
        None if asks => Ok(format!("{summary}.\n{}", list_below(first))),
        None => Err(UsageError::Incomplete(below(first).map(|(_, it)| it.name).collect())),
    })
}

/// The error for a second word that resembles the right one.
pub(crate) fn mistyped(first: &str, second: &str) -> Option<UsageError> {
    let meant = find(&[first, nearest_of(second, below(first).map(|(word, _)| word))?])?;
    Some(UsageError::UnknownCommand(format!("{first} {second}"), Some(meant.name)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn one_screen_leads_to_all_commands() {
        let known = COMMANDS.iter().flat_map(|command| command.name.split(' ').next());
        let listed: BTreeSet<_> = WORDS.iter().map(|[_, word, _]| *word).collect();
        assert_eq!(listed, known.collect());
        let text = overview();
        assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
    }
}
