#![doc = include_str!("../README.md")]
//!
//! To add a command, define a constant of type `Command` in the command's own file, and add the
//! constant to `COMMANDS`. The parser and `--help` use that constant. A command writes its result
//! with `print`, and returns an error for [`run`] to show.
//!
//! Exit codes: 0 if all is well, 1 if the command failed or found a problem, and 2 if the command
//! line is wrong.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod check;
mod node;
mod snapshot;
mod status;
mod store;
mod top;
mod txn;

use std::error::Error;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::process::ExitCode;

use conclave_admin::{
    Command, Run, advice,
    arguments::{Arguments, UsageError},
    output::{first_cause, notice, print},
    store::credentials,
};
use conclave_datadir::restorer::Restorer;

/// All commands, in the order of the help text.
const COMMANDS: &[Command] = &[
    status::COMMAND,
    top::COMMAND,
    check::COMMAND,
    snapshot::SAVE,
    snapshot::STATUS,
    snapshot::RESTORE,
    conclave_import::COMMAND,
    store::CREATE,
    store::LIST,
    top::STORES,
    store::SHOW,
    store::SET,
    store::apply::COMMAND,
    credentials::LIST,
    credentials::ROTATE,
    credentials::REVOKE,
    credentials::RELEASE,
    conclave_import::PROMOTE,
    store::DELETE,
    store::UNDELETE,
    store::PURGE,
    store::DOMAIN,
    store::CLOSE_DEFAULT,
    store::OPEN_DEFAULT,
    conclave_admin::store::replace::COMMAND,
    conclave_admin::store::restore::COMMAND,
    conclave_restore::LIST,
    conclave_restore::VERIFY,
    conclave_restore::EXPORT,
    conclave_restore::COPY,
    conclave_restore::REWIND,
    conclave_restore::RESTORE,
    conclave_restore::ERASE,
    node::LIST,
    node::DRAIN,
    node::UNDRAIN,
    node::SET_WEIGHT,
    node::SET,
    node::STOP,
    node::RESUME,
    txn::LIST,
];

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
