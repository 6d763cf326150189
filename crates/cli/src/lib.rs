#![doc = include_str!("../README.md")]
//!
//! To add a command, define a constant of type `Command` in the command's own file, and add the
//! constant to `COMMANDS`. `clap` parses, explains and completes the command from that constant. A
//! new first word also needs a line in `help.rs`. A command writes its result with `print`, and
//! returns an error for [`run`] to show.
//!
//! Exit codes: 0 if all is well, 1 if the command failed or found a problem, 2 if the command line
//! is wrong, and 3 if `store diff` has found a difference.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod check;
mod completion;
mod console;
mod encryption;
mod help;
mod init;
mod keys;
mod node;
#[cfg(test)]
mod remedies;
mod snapshot;
mod status;
mod store;
mod top;
mod txn;
mod upgrade;

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run, advice,
    arguments::{Arguments, UsageError},
    connection::{Connection, block_on},
    output::{Format, first_cause, print, print_error},
    progress::Reporter,
    store::credentials,
};
use conclave_datadir::restorer::Restorer;

/// All commands, in the order of the help text.
const COMMANDS: &[Command] = &[
    init::COMMAND,
    init::FINISH,
    init::ADD,
    init::REPLACE,
    init::REMOVE,
    init::REBUILD,
    init::RENEW,
    init::VIEWER,
    init::REVOKE,
    init::ROTATE,
    keys::GET,
    keys::PUT,
    keys::DEL,
    keys::WATCH,
    console::COMMAND,
    completion::COMMAND,
    status::COMMAND,
    top::COMMAND,
    check::COMMAND,
    snapshot::SAVE,
    snapshot::EXPORT,
    snapshot::STATUS,
    snapshot::RESTORE,
    conclave_import::COMMAND,
    store::CREATE,
    store::LIST,
    top::STORES,
    store::SHOW,
    store::SET,
    store::compact::COMMAND,
    store::apply::COMMAND,
    store::apply::DIFF,
    store::apply::EXPORT,
    credentials::LIST,
    credentials::ROTATE,
    credentials::REFRESH,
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
    encryption::KEYGEN,
    encryption::ENCRYPT,
    node::LIST,
    node::OK_TO_STOP,
    node::DRAIN,
    node::UNDRAIN,
    node::SET_WEIGHT,
    node::SET,
    node::STOP,
    node::RESUME,
    node::REMOVE,
    txn::LIST,
    upgrade::FINISH,
];

/// Runs a command if the first argument names one. Returns `None` if the arguments are for a node.
pub fn run(
    arguments: &[OsString],
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    restorer: &dyn Restorer,
) -> Option<ExitCode> {
    let environment = Vec::from_iter(environment);
    if let Some(code) = completion::answer(arguments, &environment) {
        return Some(code);
    }
    let words: Vec<&str> = arguments.iter().map_while(|argument| argument.to_str()).collect();
    let start = leading_flags(&words);
    let words = words.get(start..)?;
    // A wrong line can still ask for errors in JSON.
    let salvaged = || Arguments::salvage(&node::LIST, arguments, &environment);
    let show = |text: Result<String, UsageError>| match text {
        Ok(text) => print(&text).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
        Err(error) => fail(&error, &salvaged()),
    };
    let Some(command) = find(words) else {
        // A node has no `--json`, so a line with it is meant for a command.
        let wants_json = || {
            let typed = Arguments::salvage(&node::LIST, arguments, &[]);
            Format::of(&typed).is_ok_and(|format| format == Format::Json)
        };
        let unknown = || wants_json().then_some(Err(UsageError::UnknownCommand));
        return help::instead_of(words).or_else(unknown).map(show);
    };
    let end = start + command.name.split(' ').count();
    let rest = [&arguments[..start], &arguments[end..]].concat();
    let parsed = match Arguments::parse_among(COMMANDS, command, &rest, environment.clone()) {
        Ok(Some(parsed)) => parsed,
        other => return Some(show(other.map(|_| help::of(command.name)))),
    };
    let reporter = Reporter::start();
    let outcome = match command.run {
        Run::Plain(run) => run(&parsed),
        Run::WithRestorer(run) => run(&parsed, restorer),
    };
    drop(reporter);
    Some(outcome.unwrap_or_else(|error| fail(&*explained(error, &parsed), &parsed)))
}

/// Explains a broken connection, if the reason is that the cluster refuses the certificate.
fn explained(error: Failure, arguments: &Arguments) -> Failure {
    use conclave_client::Error::{NoAnswer, OutcomeUnknown, Unavailable};
    let is_open = match error.downcast_ref() {
        Some(NoAnswer { .. } | Unavailable { .. }) => false,
        Some(OutcomeUnknown { .. }) => true,
        _ => return error,
    };
    match block_on(async { Ok(Connection::of(arguments)?.refusal().await) }) {
        // The revocation may have come during the request.
        Ok(Some(refusal)) if is_open => format!("{refusal}; {error}").into(),
        Ok(Some(refusal)) => refusal.into(),
        _ => error,
    }
}

/// Counts the words before the command. As in `etcdctl`, the flags for the connection and the
/// output can come first. A node has no flags with these names.
fn leading_flags(words: &[&str]) -> usize {
    let mut count = 0;
    while let Some(word) = words.get(count) {
        // `-wal-dir` is a flag of a node.
        if word.strip_prefix("-w").is_some_and(|rest| rest.parse::<Format>().is_ok()) {
            count += 1;
            continue;
        }
        let name = word.split('=').next().unwrap_or_default();
        let name = if name == "-w" { Some("write-out") } else { name.strip_prefix("--") };
        let Some(flag) = status::COMMAND.all_flags().find(|it| Some(it.name) == name) else {
            break;
        };
        count += if word.contains('=') || flag.value.is_empty() { 1 } else { 2 };
    }
    count
}

/// Finds the command with the longest name at the start of `words`.
fn find(words: &[&str]) -> Option<&'static Command> {
    let fits = |command: &&Command| words.starts_with(&Vec::from_iter(command.name.split(' ')));
    COMMANDS.iter().filter(fits).max_by_key(|command| command.name.len())
}

pub use store::apply::names_in_file;

/// The list of commands, as `conclave help` shows it.
#[must_use]
pub fn list() -> String {
    help::of("")
}

/// Shows an error and its first cause as one line on standard error.
fn fail(error: &(dyn Error + 'static), arguments: &Arguments) -> ExitCode {
    let (text, cause) = (error.to_string(), first_cause(error));
    // Do not repeat the cause if the text of the error already contains it.
    let cause = if text.contains(&cause) { String::new() } else { format!(": {cause}") };
    let code = if error.is::<UsageError>() { 2 } else { 1 };
    let format = if arguments.is_on("json") { Ok(Format::Json) } else { Format::of(arguments) };
    let text = advice::with_connection(&format!("{text}{cause}"), arguments);
    print_error(&text, code, format.unwrap_or_default());
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_accepts_the_definitions_of_all_commands() {
        help::tree().debug_assert();
        for command in COMMANDS {
            let asked = Arguments::parse(command, &["--help".into()], []);
            assert!(matches!(asked, Ok(None)), "{}", command.name);
        }
    }

    #[test]
    fn arguments_for_a_node_are_no_command() {
        for words in [&[][..], &["--name", "status"], &["gateway"], &["--help"]] {
            assert!(find(words).is_none() && help::instead_of(words).is_none(), "{words:?}");
        }
        assert!(matches!(find(&["status", "--json"]), Some(command) if command.name == "status"));
    }
}
