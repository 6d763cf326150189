//! Describes a command to `clap`, which parses it, and writes its help and its completion.

use std::{error::Error, process::ExitCode};

use clap::{Arg, ArgAction};
use conclave_datadir::restorer::Restorer;

use crate::{
    arguments::{Arguments, Flag},
    connection, output,
};

pub struct Command {
    /// The name of the command: one or two words, such as `status` or `snapshot save`.
    pub name: &'static str,
    /// The names of the command's operands, such as `FILE`. `[FILE]` is optional, and `FILE...`
    /// can be repeated.
    pub operands: &'static [&'static str],
    /// One line for the help text.
    pub summary: &'static str,
    /// Whether the command has the flags for a connection to a cluster.
    pub connects: bool,
    /// The flags that only this command has.
    pub flags: &'static [Flag],
    pub run: Run,
}

/// The function that runs a command.
pub enum Run {
    Plain(fn(&Arguments) -> Result<ExitCode, Failure>),
    /// The command creates a data directory, so it needs the node's [`Restorer`].
    WithRestorer(fn(&Arguments, &dyn Restorer) -> Result<ExitCode, Failure>),
}

/// Why a command failed. For a `UsageError`, the exit code is 2.
pub type Failure = Box<dyn Error + Send + Sync>;

impl Command {
    /// The name and the operands.
    pub fn usage(&self) -> String {
        [&[self.name][..], self.operands].concat().join(" ")
    }

    /// The flags that several commands have, in groups with a title. Environment variables can also
    /// set these flags.
    pub(crate) fn common_flags(&self) -> [(&'static str, &'static [Flag]); 4] {
        let connection = if self.connects { connection::FLAGS } else { &[] };
        // These commands always connect to the store `default`, whose users administer the cluster.
        let administers = ["store ", "node ", "txn ", "top", "archive ", "upgrade "]
            .iter()
            .any(|group| self.name.starts_with(group));
        let uses_store = self.connects && !administers;
        let store = if uses_store { connection::STORE_FLAGS } else { &[] };
        let copies = ["import", "store promote", "store create"];
        let source = if copies.contains(&self.name) { connection::SOURCE_FLAGS } else { &[] };
        [
            ("Output", output::FLAGS),
            ("Connection", connection),
            ("Store", store),
            ("Source", source),
        ]
    }

    pub fn all_flags(&self) -> impl Iterator<Item = &'static Flag> {
        self.flags.iter().chain(self.common_flags().into_iter().flat_map(|(_, flags)| flags))
    }

    /// The command as the help and the completion show it, under the last word of its name.
    pub fn definition(&self) -> clap::Command {
        let word = self.name.rsplit(' ').next().unwrap_or(self.name);
        let mut command = page(word, self.summary, &self.usage());
        for (title, flags) in [("Flags", self.flags)].into_iter().chain(self.common_flags()) {
            command = command.args(flags.iter().map(|flag| flag.definition().help_heading(title)));
        }
        for word in self.operands {
            // The line of usage shows the operands.
            let operand = Arg::new(bare(word)).required(!word.starts_with('[')).hide(true);
            // `NAME,...` is one operand with commas.
            let repeats = word.ends_with("...") && !word.ends_with(",...");
            command = match repeats {
                true => command.arg(operand.num_args(1..).action(ArgAction::Append)),
                false => command.arg(operand),
            };
        }
        if self.connects {
            command = command.after_help(
                "As for etcdctl, variables set the flags for output and connection: \
                 ETCDCTL_ENDPOINTS sets --endpoints.",
            );
        }
        command
    }
}

/// A command without flags, in the layout that all help texts have.
pub fn page(word: &'static str, summary: &'static str, usage: &str) -> clap::Command {
    let help = Arg::new("help").short('h').long("help").action(ArgAction::Help);
    clap::Command::new(word)
        .about(first_sentence(summary))
        .before_help(summary)
        .override_usage(format!("conclave {usage} [flags]"))
        .help_template("{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}")
        .disable_help_subcommand(true)
        .disable_help_flag(true)
        .arg(help.help("Print this help.").help_heading("Flags").display_order(usize::MAX))
}

/// The beginning of a text, for a list with one line for each item.
pub fn first_sentence(text: &str) -> &str {
    text.split(". ").next().unwrap_or(text).trim_end_matches('.')
}

/// The word for an operand, without the signs that make it optional or repeatable.
pub(crate) fn bare(word: &str) -> &str {
    word.trim_matches(['[', ']', '.', ','])
}

/// A command for the tests of the flags that all commands have.
#[cfg(test)]
pub(crate) const STATUS: Command = Command {
    name: "status",
    operands: &[],
    summary: "",
    connects: true,
    flags: &[],
    run: Run::Plain(|_| Ok(ExitCode::SUCCESS)),
};
