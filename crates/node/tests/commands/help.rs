//! Tests help texts, suggestions and completion.

use std::fs;
use std::process::Command;

use xtask::{command, skipped, workspace};

use crate::init::{fails, works};

#[testbed::test]
async fn each_way_to_ask_gets_help() {
    assert!(works("--help").await.starts_with(&works("help").await));
    for (lines, text) in [
        (["store --help", "help store"], "store rotate NAME"),
        (["store create -h", "help store create"], "-w, --write-out FORMAT"),
        (["init --help", "help init"], "init renew"),
        (["--help", "help flags"], "--data-dir"),
    ] {
        for line in lines {
            assert!(works(line).await.contains(text), "{line}");
        }
    }
    assert!(!works("--version").await.contains("status"));
}

#[testbed::test]
async fn a_typing_mistake_gets_a_suggestion() {
    for (line, meant) in [
        ("gte k", "conclave get"),
        ("help stores", "conclave store"),
        ("store craete a", "conclave store create"),
        ("init renwe", "conclave init renew"),
        ("drain n1", "conclave node drain"),
        ("get k --perfix", "--prefix"),
    ] {
        fails(line, 2, &format!("(did you mean {meant}?)")).await;
    }
}

#[testbed::test]
async fn a_refused_start_names_the_ignored_setting() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("conclave.yaml");
    fs::write(&file, "peer-transport-security:\n  peer-cert-file: a\n  key-file: b\n").unwrap();
    let hint = "peer-cert-file (did you mean peer-transport-security.cert-file?)";
    fails(&format!("--config-file={}", file.display()), 1, hint).await;
}

#[test]
#[ignore = "gate: needs bash, zsh and fish"]
fn the_shells_load_the_completion() {
    let bash = "source <(\"$PROGRAM\" completion bash); COMP_WORDS=(conclave store rot); \
                COMP_CWORD=2; _conclave conclave rot store; echo $COMPREPLY";
    let zsh = "autoload compinit; compinit -uD; source <($PROGRAM completion zsh) && \
               echo $_comps[conclave]";
    let fish = "$PROGRAM completion fish | source; complete -C 'conclave store set --quo'";
    for (shell, script, expected) in
        [("bash", bash, "rotate"), ("zsh", zsh, "_conclave"), ("fish", fish, "--quota-bytes")]
    {
        if workspace::on_path(shell).is_none() {
            skipped::record(&format!("a completion was not tested, because {shell} is missing"));
            continue;
        }
        let (mut run, home) = (Command::new(shell), tempfile::tempdir().unwrap());
        run.env("PROGRAM", env!("CARGO_BIN_EXE_conclave")).env("HOME", home.path());
        let output = command::output(run.args(["-c", script])).unwrap();
        assert!(output.starts_with(expected), "{shell}: {output}");
    }
}
