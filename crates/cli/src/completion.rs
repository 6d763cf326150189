//! `conclave completion`: lets a shell complete commands, flags, and the names in a cluster.
//!
//! The script of `clap_complete` runs this program at each Tab, with the variable [`ASKING`] and
//! the words of the line. So the completion always fits the installed version.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ValueHint};
use clap_complete::engine::{self, ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{Bash, Fish, Shells, Zsh};
use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, PATHS, UsageError},
    command::first_sentence,
    connection::block_on,
    members::member_list,
    output::print,
    store::{calls, client},
};
use conclave_config::flags::{FLAGS, Kind, Served};

use crate::{help, node, status};

pub(super) const COMMAND: Command = Command {
    name: "completion",
    operands: &["SHELL"],
    summary: "Print the completion for bash, zsh or fish. Load it with `source <(conclave \
              completion bash)`, or with `conclave completion fish | source`.",
    connects: false,
    flags: &[],
    run: Run::Plain(run),
};

const SHELLS: Shells<'static> = Shells(&[&Bash, &Zsh, &Fish]);
/// The variable with the name of the shell that asks.
const ASKING: &str = "_CONCLAVE_COMPLETE";
/// The shell takes no keys while it waits. After this time, it gets no names.
const PATIENCE: Duration = Duration::from_secs(1);

/// The names that only a cluster knows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    Stores,
    DeletedStores,
    Nodes,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let name = &arguments.operands()[0];
    let unknown = || UsageError::InvalidOperand(name.clone(), "expected bash, zsh or fish");
    let shell = SHELLS.completer(name).ok_or_else(unknown)?;
    let mut program = std::env::args_os().next().unwrap_or_else(|| "conclave".into());
    // `./conclave` must still be found after a change of the directory.
    if Path::new(&program).components().count() > 1 {
        program = std::path::absolute(&program)?.into();
    }
    let program = program.to_string_lossy();
    let mut script = Vec::new();
    shell.write_registration(ASKING, "conclave", "conclave", &program, &mut script)?;
    print(str::from_utf8(&script)?)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the candidates if a shell asks for them. Never prints an error, because it would land in
/// the middle of the line.
pub(crate) fn answer(
    arguments: &[OsString],
    environment: &[(OsString, OsString)],
) -> Option<ExitCode> {
    let variable = |name: &str| environment.iter().find(|(own, _)| own == name)?.1.to_str();
    let shell = SHELLS.completer(variable(ASKING)?)?;
    let mut words = arguments.strip_prefix(&[OsString::from("--")])?.to_vec();
    let cursor = variable("_CLAP_COMPLETE_INDEX").and_then(|index| index.parse().ok());
    let mut cursor = cursor.unwrap_or(words.len().saturating_sub(1));
    if shell.is("bash") {
        (words, cursor) = rejoin(words, cursor);
    }
    // The word at the cursor can be half of an address or of a password.
    let mut finished = words.clone();
    if cursor < finished.len() {
        finished.remove(cursor);
    }
    let mut tree = tree(&Arc::new(Arguments::salvage(&node::LIST, &finished, environment)));
    let directory = std::env::current_dir().ok();
    let mut text = Vec::new();
    if shell.is("bash") {
        let found = engine::complete(&mut tree, words, cursor, directory.as_deref());
        let values =
            found.iter().flatten().map(|candidate| candidate.get_value().as_encoded_bytes());
        let between = variable("_CLAP_IFS").unwrap_or("\n");
        text = Vec::from_iter(values).join(between.as_bytes());
    } else {
        let _ = shell.write_complete(&mut tree, words, directory.as_deref(), &mut text);
    }
    let _ = print(&String::from_utf8_lossy(&text));
    Some(ExitCode::SUCCESS)
}

/// Bash splits `--endpoints=a:1` into five words. This makes them the two words `--endpoints` and
/// `a:1`, and returns the new position of the cursor.
fn rejoin(pieces: Vec<OsString>, cursor: usize) -> (Vec<OsString>, usize) {
    let mut words: Vec<OsString> = Vec::new();
    let mut new_cursor = 0;
    let mut is_open = false;
    for (index, piece) in pieces.into_iter().enumerate() {
        let is_sign = piece == "=" || piece == ":";
        match words.last_mut() {
            Some(flag) if piece == "=" && flag.as_encoded_bytes().starts_with(b"--") => {
                words.push(OsString::new());
            }
            Some(word) if is_sign || is_open => word.push(piece),
            _ => words.push(piece),
        }
        is_open = is_sign;
        if index == cursor {
            new_cursor = words.len() - 1;
        }
    }
    (words, new_cursor)
}

/// The commands and the flags of a node, with the candidates for their values.
fn tree(connection: &Arc<Arguments>) -> clap::Command {
    let of_node = FLAGS.iter().filter(|flag| flag.served == Served::Yes).map(|flag| {
        let argument = Arg::new(flag.name).long(flag.name).help(flag.help);
        match flag.kind {
            Kind::Bool => argument.action(ArgAction::SetTrue),
            _ => argument.value_hint(ValueHint::AnyPath),
        }
    });
    let leading = status::COMMAND.all_flags().map(|flag| flag.definition());
    let root = help::tree().args(of_node).args(leading).disable_help_subcommand(false);
    with_candidates(root, "", connection)
}

/// `group` is the word before the command, such as `store`.
fn with_candidates(
    command: clap::Command,
    group: &str,
    connection: &Arc<Arguments>,
) -> clap::Command {
    let word = command.get_name().to_owned();
    let complete = |argument: Arg| {
        let id = argument.get_id().to_string();
        let value = argument.get_value_names().and_then(<[_]>::first);
        let value = value.map_or(id.clone(), ToString::to_string);
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let argument = argument.help(first_sentence(&help).to_owned());
        let names = match (group, &*word, &*id) {
            ("store", "undelete" | "purge", "NAME") => Names::DeletedStores,
            ("store", _, "NAME") if word != "create" => Names::Stores,
            (.., "store" | "clients-of") => Names::Stores,
            (.., "NODE" | "OLD") | ("init", "remove", "NAME") => Names::Nodes,
            _ => return with_fixed_candidates(argument, &value),
        };
        let connection = Arc::clone(connection);
        argument.add(ArgValueCandidates::new(move || ask(names, &connection)))
    };
    command.mut_args(complete).mut_subcommands(|below| with_candidates(below, &word, connection))
}

/// `value` is the word that stands for the value in the help text.
fn with_fixed_candidates(argument: Arg, value: &str) -> Arg {
    match value {
        "FORMAT" => argument.value_parser(["table", "json"]),
        "ENGINE" => argument.value_parser(["raft", "paxos"]),
        "SHELL" => argument.value_parser(Vec::from_iter(SHELLS.names())),
        _ if PATHS.contains(&value.trim_end_matches(",...")) => {
            argument.value_hint(ValueHint::AnyPath)
        }
        _ => argument,
    }
}

/// Only reads. Returns nothing if the cluster refuses, or does not answer in time.
fn ask(names: Names, connection: &Arguments) -> Vec<CompletionCandidate> {
    let list = async {
        let client = client(connection).await?;
        if names == Names::Nodes {
            let members = member_list(&client).await?.members;
            return Ok(members.into_iter().map(|member| member.name).collect());
        }
        let stores =
            calls::list(&client, "").await?.tenants.into_iter().flat_map(|tenant| tenant.store);
        let wants_deleted = names == Names::DeletedStores;
        let stores = stores.filter(|store| (store.state == "deleted") == wants_deleted);
        Ok(stores.map(|store| store.name).collect())
    };
    let found = block_on(async { tokio::time::timeout(PATIENCE, list).await? });
    let mut found: Vec<String> = found.unwrap_or_default();
    // Bash inserts a candidate without quotes, and the name of a member can be `$(reboot)`.
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    found.retain(|name| !name.is_empty() && name.chars().all(is_plain));
    found.sort();
    found.into_iter().map(CompletionCandidate::new).collect()
}
