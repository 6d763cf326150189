//! `conclave help`: joins the commands to one tree, and suggests one after a typing mistake.

use conclave_admin::{Command, arguments::UsageError, command::page};
use conclave_config::flags::nearest_of;

use crate::{COMMANDS, find};

/// The first words of all commands, each with a summary.
const WORDS: &[(&str, &str)] = &[
    ("init", "Set up a secured cluster, change its nodes and keys"),
    ("check", "Check whether this machine suits a node"),
    ("completion", "Print the completion for bash, zsh or fish"),
    ("get", "Read keys"),
    ("put", "Write a key"),
    ("del", "Delete keys"),
    ("watch", "Print the changes of keys"),
    ("store", "Create, change and delete stores and their credentials"),
    ("node", "List and drain nodes, and control the moves of replicas"),
    ("upgrade", "Turn on the features of a new version"),
    ("status", "Show the problems of the cluster, and their remedies"),
    ("console", "Open the console in a browser"),
    ("top", "Show the members and their load"),
    ("txn", "List unfinished transactions across stores"),
    ("archive", "Rewind, copy and restore stores from the archive"),
    ("snapshot", "Save, inspect and restore snapshots"),
    ("import", "Copy the keys of a running etcd"),
];

const OVERVIEW: &str = "Conclave serves many etcd-compatible stores from one cluster.\n\n\
    Usage: conclave COMMAND [flags]   Run a command; see `conclave help COMMAND`\n       \
    conclave [flags]           Run a node; see `conclave help flags`\n\n{subcommands}";

/// All commands, as the help and the completion show them.
pub(crate) fn tree() -> clap::Command {
    let branch = |&(word, summary): &(&'static str, &'static str)| {
        let group = || page(word, summary, &format!("{word} COMMAND"));
        let first = find(&[word]).map_or_else(group, Command::definition);
        first.about(summary).subcommands(below(word).map(|(_, command)| command.definition()))
    };
    clap::Command::new("conclave")
        .help_template(OVERVIEW)
        .disable_help_subcommand(true)
        .max_term_width(100)
        .subcommands(WORDS.iter().map(branch))
}

/// The help for the words of a command, for its first word, or for no word.
pub(crate) fn of(name: &str) -> String {
    let line = ["conclave"].into_iter().chain(name.split_whitespace()).chain(["--help"]);
    tree().try_get_matches_from(line).err().map(|help| help.to_string()).unwrap_or_default()
}

/// The commands of two words that begin with `first`, each with its second word.
fn below(first: &str) -> impl Iterator<Item = (&'static str, &'static Command)> {
    COMMANDS.iter().filter_map(move |command| {
        Some((command.name.strip_prefix(first)?.strip_prefix(' ')?, command))
    })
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
        return Some(Ok(of(command.name)));
    }
    let Some(&first) = topic.first() else { return Some(Ok(of(""))) };
    if asks && first == "flags" {
        return Some(Ok(conclave_config::help()));
    }
    if WORDS.iter().all(|(word, _)| *word != first) {
        let known = WORDS.iter().map(|(word, _)| *word).chain(["help", "--version"]);
        let meant = if first == "delete" { Some("del") } else { nearest_of(first, known) };
        let is_second = |command: &&Command| command.name.split(' ').nth(1) == Some(first);
        return match meant.or_else(|| Some(COMMANDS.iter().find(is_second)?.name)) {
            Some(meant) => Some(Err(UsageError::MistypedCommand(first.to_owned(), meant))),
            None => asks.then_some(Err(UsageError::UnknownCommand)),
        };
    }
    Some(match topic.get(1).and_then(|second| mistyped(first, second)) {
        Some(error) => Err(error),
        None if asks => Ok(of(first)),
        None => Err(UsageError::Incomplete(below(first).map(|(_, it)| it.name).collect())),
    })
}

/// The error for a second word that resembles the right one.
pub(crate) fn mistyped(first: &str, second: &str) -> Option<UsageError> {
    let meant = find(&[first, nearest_of(second, below(first).map(|(word, _)| word))?])?;
    Some(UsageError::MistypedCommand(format!("{first} {second}"), meant.name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn one_screen_leads_to_all_commands() {
        let known = COMMANDS.iter().flat_map(|command| command.name.split(' ').next());
        let listed: BTreeSet<_> = WORDS.iter().map(|(word, _)| *word).collect();
        assert_eq!(listed, known.collect());
        let text = of("");
        assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
    }
}
