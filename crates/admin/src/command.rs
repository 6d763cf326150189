//! Describes a command for the parser and for `--help`.

use std::{error::Error, fmt::Write as _, process::ExitCode};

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

    pub(crate) fn takes_operands(&self, count: usize) -> bool {
        let required = self.operands.iter().filter(|name| !name.starts_with('[')).count();
        let repeats = self.operands.last().is_some_and(|name| name.ends_with("..."));
        count >= required && (repeats || count <= self.operands.len())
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

    pub fn help(&self) -> String {
        let mut text = format!("{}\n\nUsage: conclave {} [flags]\n", self.summary, self.usage());
        for (title, flags) in [("Flags", self.flags)].into_iter().chain(self.common_flags()) {
            if flags.is_empty() {
                continue;
            }
            let _ = write!(text, "\n{title}:\n");
            for flag in flags {
                let _ = writeln!(text, "  {}\n    {}", flag.usage(), flag.help);
            }
        }
        if self.connects {
            text.push_str(
                "\nAs for etcdctl, variables set the flags for output and connection: \
             ETCDCTL_ENDPOINTS sets --endpoints.\n",
            );
        }
        text
    }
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
