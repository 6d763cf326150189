//! Tests help texts, suggestions and completion.

use std::fs;
use std::process::Command;

use testbed::Process;
use xtask::{command, skipped, workspace};

use crate::commands::cluster::{Cluster, Outcome, conclave};
use crate::commands::init::{fails, works};

#[testbed::test]
async fn each_way_to_ask_gets_help() {
    assert!(works("--help").await.starts_with(&works("help").await));
    for (lines, text) in [
        (["store --help", "help store"], "  rotate  "),
        (["store create -h", "help store create"], "-w, --write-out <FORMAT>"),
        (["init --help", "help init"], "  renew  "),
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

/// Runs the program in the testbed, with variables.
async fn run_with(words: &[&str], variables: &[(&str, &str)]) -> Outcome {
    let mut command = Command::new("conclave");
    command.args(words).envs(variables.iter().copied());
    let process = Process::of_command("operator", conclave_node::program, &command);
    let code = process.wait().await.unwrap().into();
    Outcome { code, output: process.output(), errors: process.errors() }
}

#[testbed::test]
async fn no_help_and_no_error_shows_a_password() {
    let closed = format!("127.0.0.1:{}", testbed::free_port());
    let variables = [
        ("ETCDCTL_ENDPOINTS", &*closed),
        ("ETCDCTL_USER", "ann:HUNTER2"),
        ("ETCDCTL_PASSWORD", "HUNTER2"),
        ("ETCDCTL_FROM_PASSWORD", "HUNTER2"),
    ];
    for line in [
        "import --help",
        "help store create",
        "status --password=HUNTER2 --password=HUNTER2",
        "status --pasword=HUNTER2",
        "status --user ann HUNTER2",
        "status --cacert --password=HUNTER2",
        "--user ann HUNTER2 status --json",
        "store --password HUNTER2",
        "store list",
        "status --cacert --password\tHUNTER2",
        "get --cacert -uroot:HUNTER2 k",
        "store compact --user --password HUNTER2",
    ] {
        // A tab stands for a space inside a word.
        let words = Vec::from_iter(line.split(' ').map(|word| word.replace('\t', " ")));
        let said = run_with(&Vec::from_iter(words.iter().map(String::as_str)), &variables).await;
        let shown = said.output + &said.errors;
        assert!(!shown.is_empty() && !shown.contains("HUNTER2"), "{line}: {shown}");
    }
}

#[testbed::test]
async fn with_json_each_error_is_json() {
    for (line, code, text) in [
        ("status --nonsense --json", 2, "unknown flag --nonsense"),
        ("-w json store craete a", 2, "did you mean conclave store create?"),
        ("store --write-out=json", 2, "use one of"),
        ("nonsense --json", 2, "unknown command"),
        ("-wjson get", 2, "expected: conclave get KEY"),
        ("get --json", 2, "expected: conclave get KEY"),
        ("get k --rev=1 --rev=2 -wjson", 2, "--rev is given twice"),
        ("get k --rev=x --json", 2, "invalid value \"x\""),
        ("snapshot status no-such-file --json", 1, "no-such-file"),
    ] {
        let said = conclave(line).await;
        let error: serde_json::Value = serde_json::from_str(&said.errors).expect(line);
        assert_eq!((said.code, &error["exit_code"], &*said.output), (code, &code.into(), ""));
        assert!(error["error"].as_str().unwrap().contains(text), "{line}: {error}");
    }
    assert!(run_with(&["get"], &[("ETCDCTL_WRITE_OUT", "json")]).await.errors.starts_with('{'));
    fails("get --json=false", 2, "conclave: expected").await;
    fails("put a b -- --json", 2, "conclave: expected").await;
}

#[testbed::test]
async fn the_completion_knows_stores_and_nodes_and_gives_up_silently() {
    let cluster = Cluster::advertised(2, |_| {}).await;
    let at = cluster.endpoint(0);
    for line in ["store create shop", "store create gone", "store delete gone"] {
        works(&format!("{line} --endpoints={at}")).await;
    }
    let complete = async |line: &str, endpoints: &str| {
        let words = Vec::from_iter(["--", "conclave"].into_iter().chain(line.split(' ')));
        let variables = [("_CONCLAVE_COMPLETE", "bash"), ("ETCDCTL_ENDPOINTS", endpoints)];
        let said = run_with(&words, &variables).await;
        assert_eq!((said.code, &*said.errors), (0, ""), "{line}");
        Vec::from_iter(said.output.lines().filter(|word| !word.starts_with('-'))).join(" ")
    };
    for (line, expected) in [
        ("store show ", "default shop"),
        ("store compact s", "shop"),
        ("store undelete ", "gone"),
        ("store create s", ""),
        ("--json node drain ", "n0 n1"),
        ("node ok-to-stop n0 n", "n0 n1"),
        ("get key --store = sh", "shop"),
        ("get key --store =", "default shop"),
        ("store ex", "export"),
    ] {
        assert_eq!(complete(line, &at).await, expected, "{line}");
    }
    // This listener accepts connections but never answers.
    let listener = testbed::listen(0);
    let silent = listener.local_addr().unwrap().to_string();
    let typed = format!("store show --endpoints = {} s", at.replace(':', " : "));
    assert_eq!(complete(&typed, &silent).await, "shop");
    let began = testbed::elapsed();
    assert_eq!(complete("store show s", &silent).await, "");
    assert!((testbed::elapsed() - began).as_millis() < 1_100);
    cluster.shutdown().await;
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
#[ignore = "long: needs bash, zsh and fish"]
fn the_shells_load_the_completion() {
    let bash = "source <(\"$PROGRAM\" completion bash); COMP_WORDS=(conclave store rot); \
                COMP_CWORD=2; _clap_complete_conclave conclave rot store; echo $COMPREPLY";
    // The real `_describe` works only in an interactive shell.
    let zsh = "autoload compinit; compinit -uD; source <($PROGRAM completion zsh); \
               _describe() { echo ${(P)3} }; words=(conclave node undr); CURRENT=3; \
               $_comps[conclave]";
    let fish = "$PROGRAM completion fish | source; complete -C 'conclave store set --quo'";
    for (shell, script, expected) in
        [("bash", bash, "rotate"), ("zsh", zsh, "undrain:"), ("fish", fish, "--quota-bytes")]
    {
        if workspace::on_path(shell).is_none() {
            skipped::record(&format!("a completion was not tested, because {shell} is missing"));
            continue;
        }
        let (mut run, home) = (Command::new(shell), tempfile::tempdir().unwrap());
        run.env("PROGRAM", crate::binary()).env("HOME", home.path());
        let output = command::output(run.args(["-c", script])).unwrap();
        assert!(output.starts_with(expected), "{shell}: {output}");
    }
}
