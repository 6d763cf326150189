#![doc = include_str!("../README.md")]
//!
//! To add a command, define a constant of type `Command` in the command's own file, and add the
//! constant to `COMMANDS`. The parser and `--help` use that constant. A command writes its result
//! with `print`, and returns an error for [`run`] to show.
//!
//! Exit codes: 0 if all is well, 1 if the command failed or found a problem, and 2 if the command
//! line is wrong.

#![forbid(unsafe_code)]

mod advice;
mod archive;
mod arguments;
mod check;
mod connection;
mod import;
mod members;
mod node;
mod output;
mod snapshot;
mod status;
mod store;
mod top;
mod txn;
mod uploads;

use std::error::Error;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::process::ExitCode;

use conclave_datadir::restorer::Restorer;

use arguments::{Arguments, Flag, UsageError};
use output::{first_cause, notice, print};

/// All commands, in the order of the help text.
const COMMANDS: &[Command] = &[
    status::COMMAND,
    top::COMMAND,
    check::COMMAND,
    snapshot::SAVE,
    snapshot::STATUS,
    snapshot::RESTORE,
    import::COMMAND,
    store::CREATE,
    store::LIST,
    top::STORES,
    store::SHOW,
    store::SET,
    store::apply::COMMAND,
    store::credentials::LIST,
    store::credentials::ROTATE,
    store::credentials::REVOKE,
    store::credentials::RELEASE,
    import::PROMOTE,
    store::DELETE,
    store::UNDELETE,
    store::PURGE,
    store::DOMAIN,
    store::CLOSE_DEFAULT,
    store::OPEN_DEFAULT,
    store::replace::COMMAND,
    store::RESTORE,
    archive::LIST,
    archive::VERIFY,
    archive::EXPORT,
    archive::COPY,
    archive::REWIND,
    archive::RESTORE,
    archive::ERASE,
    node::LIST,
    node::DRAIN,
    node::UNDRAIN,
    node::SET_WEIGHT,
    node::SET,
    node::STOP,
    node::RESUME,
    txn::LIST,
];

struct Command {
    /// The name of the command: one or two words, such as `status` or `snapshot save`.
    name: &'static str,
    /// The names of the command's operands, such as `FILE`. All of them are required.
    operands: &'static [&'static str],
    /// One line for the help text.
    summary: &'static str,
    /// Whether the command has the flags for a connection to a cluster.
    connects: bool,
    /// The flags that only this command has.
    flags: &'static [Flag],
    run: Run,
}

/// The function that runs a command.
enum Run {
    Plain(fn(&Arguments) -> Result<ExitCode, Failure>),
    /// The command creates a data directory, so it needs the node's [`Restorer`].
    WithRestorer(fn(&Arguments, &dyn Restorer) -> Result<ExitCode, Failure>),
}

/// Why a command failed. For a [`UsageError`], the exit code is 2.
type Failure = Box<dyn Error + Send + Sync>;

/// Runs a command if the first argument names one. Returns `None` if the arguments are for a node.
pub fn run(
    arguments: &[OsString],
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    restorer: &dyn Restorer,
) -> Option<ExitCode> {
    let words: Vec<&str> = arguments.iter().map_while(|argument| argument.to_str()).collect();
    let command = match find(&words)? {
        Ok(command) => command,
        Err(error) => return Some(fail(&error, &Arguments::default())),
    };
    let rest = &arguments[command.name.split(' ').count()..];
    let parsed = match Arguments::parse(command, rest, environment) {
        Ok(Some(parsed)) => parsed,
        Ok(None) => {
            return Some(print(&command.help()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS));
        }
        Err(error) => return Some(fail(&error, &Arguments::default())),
    };
    let outcome = match command.run {
        Run::Plain(run) => run(&parsed),
        Run::WithRestorer(run) => run(&parsed, restorer),
    };
    Some(outcome.unwrap_or_else(|error| fail(&*error, &parsed)))
}

/// Finds the command whose name is at the start of `words`. Returns `None` if no command matches.
/// Returns an error if only the first word of a two-word name matches.
fn find(words: &[&str]) -> Option<Result<&'static Command, UsageError>> {
    let (first, second) = (words.first()?, words.get(1));
    let mut known = Vec::new();
    for command in COMMANDS {
        match command.name.split_once(' ') {
            None if command.name == *first => return Some(Ok(command)),
            Some((group, name)) if group == *first => {
                if second == Some(&name) {
                    return Some(Ok(command));
                }
                known.push(command.name);
            }
            _ => {}
        }
    }
    (!known.is_empty()).then_some(Err(UsageError::Incomplete(known)))
}

#[doc(hidden)]
pub use store::apply::names_in_file;

/// The list of commands at the end of the help text of `conclave --help`.
#[must_use]
pub fn list() -> String {
    let mut text = "\nCommands; `conclave COMMAND --help` describes one:\n".to_owned();
    for command in COMMANDS {
        let _ = writeln!(text, "  {}\n    {}", command.usage(), command.summary);
    }
    text
}

impl Command {
    /// The name and the operands.
    fn usage(&self) -> String {
        [&[self.name][..], self.operands].concat().join(" ")
    }

    /// The flags that several commands have, in groups with a title. Environment variables can also
    /// set these flags.
    fn common_flags(&self) -> [(&'static str, &'static [Flag]); 4] {
        let connection = if self.connects { connection::FLAGS } else { &[] };
        // These commands always connect to the store `default`, whose users administer the cluster.
        let administers = ["store ", "node ", "txn ", "top", "archive "]
            .iter()
            .any(|group| self.name.starts_with(group));
        let uses_store = self.connects && !administers;
        let store = if uses_store { connection::STORE_FLAGS } else { &[] };
        let copies = [import::COMMAND.name, import::PROMOTE.name, store::CREATE.name];
        let source = if copies.contains(&self.name) { import::SOURCE_FLAGS } else { &[] };
        [
            ("Output", output::FLAGS),
            ("Connection", connection),
            ("Store", store),
            ("Source", source),
        ]
    }

    fn all_flags(&self) -> impl Iterator<Item = &'static Flag> {
        self.flags.iter().chain(self.common_flags().into_iter().flat_map(|(_, flags)| flags))
    }

    fn help(&self) -> String {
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
        text.push_str(
            "\nAs for etcdctl, variables set the flags for output and connection: \
             ETCDCTL_ENDPOINTS sets --endpoints.\n",
        );
        text
    }
}

/// Shows an error and its first cause as one line on standard error.
fn fail(error: &(dyn Error + 'static), arguments: &Arguments) -> ExitCode {
    let (text, cause) = (error.to_string(), first_cause(error));
    // Do not repeat the cause if the text of the error already contains it.
    let cause = if text.contains(&cause) { String::new() } else { format!(": {cause}") };
    notice(&advice::with_connection(&format!("{text}{cause}"), arguments));
    ExitCode::from(if error.is::<UsageError>() { 2 } else { 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_flags_of_commands_are_unique() {
        for (at, command) in COMMANDS.iter().enumerate() {
            let others = &COMMANDS[..at];
            let is_same = |other: &Command| {
                other.name == command.name
                    || command.name.split(' ').next() == Some(other.name)
                    || other.name.split(' ').next() == Some(command.name)
            };
            assert!(!others.iter().any(is_same), "{}", command.name);
            let mut names: Vec<_> = command.all_flags().map(|flag| flag.name).collect();
            names.sort_unstable();
            let all = names.len();
            names.dedup();
            assert_eq!(names.len(), all, "{}", command.name);
        }
    }

    #[test]
    fn arguments_for_a_node_are_no_command() {
        for words in [&[][..], &["--name", "status"], &["gateway"], &["--help"]] {
            assert!(find(words).is_none(), "{words:?}");
        }
        assert!(
            matches!(find(&["status", "--json"]), Some(Ok(command)) if command.name == "status")
        );
    }
}
