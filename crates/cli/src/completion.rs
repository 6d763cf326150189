//! `conclave completion`: describes the commands to `clap`, which writes the script for a shell.

use std::process::ExitCode;

use clap::{Arg, ArgAction, ValueHint};
use clap_complete::Shell;
use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, UsageError},
    output::print,
};
use conclave_config::flags::{FLAGS, Kind, Served};

use crate::find;
use crate::help::{WORDS, below, first_sentence};

pub(super) const COMMAND: Command = Command {
    name: "completion",
    operands: &["SHELL"],
    summary: "Print the completion for bash, zsh or fish. Load it with `source <(conclave \
              completion bash)`, or with `conclave completion fish | source`.",
    connects: false,
    flags: &[],
    run: Run::Plain(run),
};

const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let name = &arguments.operands()[0];
    if !SHELLS.contains(&name.as_str()) {
        return Err(UsageError::InvalidOperand(name.clone(), "expected bash, zsh or fish").into());
    }
    let commands = WORDS.iter().map(|&[_, word, summary]| {
        let first = find(&[word]).map_or(clap::Command::new(word), |it| describe(word, it));
        first.about(summary).subcommands(below(word).map(|(second, it)| describe(second, it)))
    });
    let of_node = FLAGS
        .iter()
        .filter(|it| it.served == Served::Yes)
        .map(|it| flag(it.name, if matches!(it.kind, Kind::Bool) { "" } else { "FILE" }, it.help));
    let mut all = clap::Command::new("conclave").args(of_node).subcommands(commands);
    let mut script = Vec::new();
    clap_complete::generate(name.parse::<Shell>()?, &mut all, "conclave", &mut script);
    print(str::from_utf8(&script)?)?;
    Ok(ExitCode::SUCCESS)
}

fn describe(word: &'static str, command: &Command) -> clap::Command {
    let flags = command.all_flags().map(|it| flag(it.name, it.value, it.help).short(it.short()));
    // With an operand, zsh would expect the second word of `init add` in the third place.
    let operands = command.operands.iter().filter(|_| below(command.name).next().is_none());
    let operands = operands.map(|name| name.trim_matches(['[', ']', '.']));
    let operands = operands.map(|name| with_value(Arg::new(name), name));
    clap::Command::new(word).about(first_sentence(command.summary)).args(flags).args(operands)
}

fn flag(name: &'static str, value: &str, help: &'static str) -> Arg {
    with_value(Arg::new(name).long(name).help(first_sentence(help)), value)
}

/// `value` is the word that stands for the value in the help text.
fn with_value(argument: Arg, value: &str) -> Arg {
    match value {
        "" => argument.action(ArgAction::SetTrue),
        "FILE" | "DIR" => argument.value_hint(ValueHint::AnyPath),
        "FORMAT" => argument.value_parser(["table", "json"]),
        "ENGINE" => argument.value_parser(["raft", "paxos"]),
        "SHELL" => argument.value_parser(SHELLS),
        _ => argument.value_hint(ValueHint::Other),
    }
}
