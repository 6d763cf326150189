//! Tests settings as people write them, and that no error quotes a secret.

use std::{ffi::OsString, fs, path::Path, process::Command};

use conclave_client::{Client, Config};
use conclave_config::Invocation;

use crate::commands::cluster::{Cluster, Outcome, conclave, outcome_of};
use crate::commands::init::{fails, works};

/// A flag with which no node starts.
const STOP: &str = "--election-timeout=1";

/// Runs the program in a directory, whose subdirectory `home` is the home of the user.
async fn run_in(dir: &Path, words: &[&str], variables: &[(&str, &str)]) -> Outcome {
    let mut command = Command::new(crate::binary());
    command.args(words).env_clear().current_dir(dir).env("HOME", dir.join("home"));
    command.envs(variables.iter().copied());
    outcome_of(command).await
}

#[tokio::test]
async fn a_tilde_means_the_home_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("home")).unwrap();
    let made = run_in(dir, &["init", "n1=127.0.0.1", "--dir=~/cluster"], &[]).await;
    assert!(dir.join("home/cluster").exists(), "{made:?}");
    let made = run_in(dir, &["archive", "keygen", "~/key"], &[]).await;
    assert!(dir.join("home/key").exists(), "{made:?}");
    fs::write(dir.join("home/stores.yaml"), "stores: [{name: a, client-ca: ~/ca.crt}]").unwrap();
    let refused = run_in(dir, &["store", "apply", "--file=~/stores.yaml"], &[]).await;
    assert!(refused.errors.contains("home/ca.crt"), "{refused:?}");
    let refused = run_in(dir, &["--config-file=~/node.yaml"], &[]).await;
    assert!(refused.errors.contains("home/node.yaml"), "{refused:?}");
    for (flag, home) in [("--dir=~ann/cluster", "home"), ("--dir=~/other", "")] {
        let refused = run_in(dir, &["init", "n1=127.0.0.1", flag], &[("HOME", home)]).await;
        assert!(refused.code == 2 && refused.errors.contains("whole path"), "{refused:?}");
    }
    assert!(!dir.join("~").exists());
}

#[tokio::test]
async fn no_error_quotes_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let pem = "-----BEGIN PRIVATE KEY-----\nHUNTER2\n-----END PRIVATE KEY-----";
    let local = "--endpoints=https://127.0.0.1:1";
    for words in [
        &["status", local, "--cacert", pem][..],
        &["status", local, "--cacert=LS0tLS1CRUdJTiBHUNTER2"],
        &["status", local, pem],
        &["status", local, "-uroot:HUNTER2"],
        &["status", local, "--password HUNTER2"],
        &["snapshot", "status", "file", "--identity=IyBwdWJsaWMga2V5HUNTER2"],
        &["snapshot", "status", "AGE-SECRET-KEY-1HUNTER2"],
        &["--cert-file", pem, "--key-file", pem, STOP],
        &[&format!("--auth-token=jwt,sign-method=RS256,priv-key={pem}"), STOP],
        &["--advertise-client-urls=ftp://ann:HUNTER2@127.0.0.1:1", STOP],
    ] {
        let said = run_in(dir.path(), words, &[]).await;
        assert!(said.code != 0 && !format!("{said:?}").contains("HUNTER2"), "{said:?}");
    }
}

#[tokio::test]
async fn an_empty_file_of_settings_starts_no_node() {
    let dir = tempfile::tempdir().unwrap();
    for (text, is_empty) in
        [("", true), ("# A=b\r\n\n", true), ("A\0=\0b\0", true), ("CONCLAVE_NAME=default", false)]
    {
        fs::write(dir.path().join("conclave.env"), text).unwrap();
        let said = run_in(dir.path(), &[STOP], &[("CONCLAVE_DATA_DIR", "data")]).await;
        assert_eq!(said.errors.contains("conclave.env has no settings"), is_empty, "{said:?}");
    }
}

#[testbed::test]
async fn all_settings_of_a_store_accept_the_same_forms() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let apply = format!("store apply -f {} {at}", file.display());
    let mut keys = [(); 3].map(|()| conclave_encryption::new_key_pair(false).0);
    keys.sort();
    let [ann, bob, former] = keys;
    let both = format!("{ann},{bob}");
    let block = format!("|\n    # Ann, Bob\n    {ann} # Ann\n    # {former}\n    {bob}");
    for (setting, written, expected) in [
        ("archive", "no", "off"),
        ("compaction", "1d", "24h"),
        ("compaction", "No", "off"),
        ("archive-recipient", &block, &both),
        ("archive-recipient", &format!("['{ann} # Ann', {bob}]"), &both),
    ] {
        fs::write(&file, format!("stores:\n- name: a\n  {setting}: {written}\n")).unwrap();
        works(&apply).await;
        let shown = works(&format!("store show a {at}")).await;
        assert!(shown.contains(&format!("{setting}={expected}")) && !shown.contains(&former));
    }
    // YAML has joined the lines, so nobody can tell where the comment ends.
    let folded =
        format!("stores:\n- name: a\n  archive-recipient: >\n    {ann} # Ann\n    {bob}\n");
    fs::write(&file, folded).unwrap();
    fails(&apply, 1, "invalid archive-recipient").await;
    cluster.shutdown().await;
}

/// Reads the flags of a node without starting it. Returns the warnings.
fn node_with(words: &[&str]) -> Result<Vec<String>, String> {
    match conclave_config::parse(words.iter().map(OsString::from), []) {
        Ok(Invocation::Serve { notices, .. }) => Ok(notices),
        Ok(Invocation::Print(text)) => panic!("{text}"),
        Err(error) => Err(error.to_string()),
    }
}

#[testbed::test]
async fn no_flag_of_a_command_takes_another_flag_as_its_value() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    fs::write(&file, "stores: [{name: other}]").unwrap();
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let apply = format!("store apply {at} --prune -f {}", file.display());
    works(&format!("store create a {at}")).await;
    for (line, flag) in [
        (format!("{apply} --password --dry-run"), "password"),
        (format!("{apply} --password --dry-run=true"), "password"),
        (format!("--password --dry-run {apply}"), "password"),
        (format!("{apply} --password -h"), "password"),
        (format!("{apply} --password -wjson"), "password"),
        (format!("{apply} --cacert --password=HUNTER2"), "cacert"),
        (format!("{apply} --cacert -uroot:HUNTER2"), "cacert"),
        (format!("store apply {at} -f --prune"), "file"),
        // The flag of another command counts too.
        (format!("store delete a {at} --password --allow-empty"), "password"),
    ] {
        let said = conclave(&line).await;
        assert!(said.code == 2 && said.errors.contains(&format!("--{flag}=VALUE")), "{said:?}");
        assert_eq!(said.errors.lines().count(), 1, "{said:?}");
        assert!(!said.errors.contains("HUNTER2") && !said.errors.contains("dry-run"), "{said:?}");
    }
    for password in [" -x1", " -1", " -foo", " --ann", " -", "=--dry-run", "=--password"] {
        let plan = works(&format!("{apply} --password{password} --dry-run")).await;
        assert!(plan.contains("1 created, 0 changed, 1 deleted"), "{plan}");
    }
    works(&format!("put {at} -- --password --json")).await;
    cluster.shutdown().await;
}

#[test]
fn no_flag_of_a_node_takes_another_flag_as_its_value() {
    for next in ["--client-cert-auth", "-client-cert-auth", "--data-dir=a", "--force", "-h"] {
        let error = node_with(&["--initial-cluster-token", next]).unwrap_err();
        assert!(error.contains("--initial-cluster-token=VALUE"), "{error}");
        node_with(&[&format!("--initial-cluster-token={next}")]).unwrap();
    }
    node_with(&["--initial-cluster-token", "-x1", "--quota-backend-bytes", "-1"]).unwrap();
    node_with(&["--initial-cluster-token", "name"]).unwrap();
}

#[test]
fn an_empty_configuration_file_starts_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("conclave.yaml");
    let flag = format!("--config-file={}", file.display());
    for text in ["", "\u{feff} \r\n", "# name: a\n", "---\n", "null", "{}", "---\n---\nname: a"] {
        fs::write(&file, text).unwrap();
        let error = node_with(&[&flag, "--name=a"]).unwrap_err();
        assert!(error.contains("has no settings"), "{text:?}: {error}");
    }
    fs::write(&file, "name: default").unwrap();
    node_with(&[&flag]).unwrap();
    for words in [&["--config-file="][..], &["--config-file", " ", "--data-dir=a"]] {
        assert!(node_with(words).unwrap_err().contains("name the file"), "{words:?}");
    }
    let warnings = node_with(&["--config-file=", "--name=a"]).unwrap();
    assert_eq!(warnings, ["--config-file is empty, so the node reads no file"]);
}

#[test]
fn aliases_cannot_fill_the_memory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("conclave.yaml");
    let stores = |text: &str| conclave_cli::names_in_file(text.as_bytes(), dir.path());
    let long = "a".repeat(200_000);
    let aliases = "*a, ".repeat(1_000);
    for text in [
        format!("x-a: &a '{long}'\nx-b: [{aliases}]"),
        format!("x-a: &a [{{'a': '{long}'}}]\nx-b: [{aliases}]"),
        format!("%TAG !t! !{long}\n---\nx-b: [{}]", "!t!a b, ".repeat(1_000)),
        // The loader keeps a copy of each anchor.
        format!("x-a: &a '{long}'\nx-b: &b [&c [&d [{}]]]", "*a, ".repeat(200)),
    ] {
        let error = stores(&format!("{text}\nstores: []")).unwrap_err();
        assert!(error.starts_with("line ") && error.contains("128 MiB"), "{error}");
        fs::write(&file, text).unwrap();
        let error = node_with(&[&format!("--config-file={}", file.display())]).unwrap_err();
        assert!(error.contains("128 MiB"), "{error}");
    }
    let commas = format!("stores: [{{name: a, client-cert-name: '{}'}}]", ",".repeat(1_000));
    assert!(stores(&commas).unwrap_err().contains("at most 64 names"));
    let store = |number| format!("- {{<<: *a, name: s{number}}}\n");
    let many = String::from_iter((0..10_000).map(store));
    let shared = format!("x-a: &a {{quota-bytes: 2GiB, compaction: 1h}}\nstores:\n{many}");
    assert_eq!(stores(&shared).unwrap().len(), 10_000);
}

#[testbed::test]
async fn a_tiny_quota_needs_a_unit() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let apply = format!("store apply -f {} {at}", file.display());
    works(&format!("store create a --quota-bytes=65536 {at}")).await;
    for number in [8, 500, 4096, 5000, 65535] {
        let hint = format!("at least 65536 (64 KiB): add a unit, as in {number}MiB");
        fails(&format!("store create b --quota-bytes={number} {at}"), 2, &hint).await;
        fails(&format!("store set a --quota-bytes={number} {at}"), 2, &hint).await;
        fs::write(&file, format!("stores: [{{name: a, quota-bytes: {number}}}]")).unwrap();
        fails(&apply, 1, &hint).await;
    }
    for bytes in [8, 4096, 5000] {
        works(&format!("store set a --quota-bytes={bytes}B {at}")).await;
        fs::write(&file, works(&format!("store export {at}")).await).unwrap();
        assert!(works(&apply).await.contains("0 changed"));
        works(&format!("store set a --quota-bytes=0 {at}")).await;
        assert!(works(&apply).await.contains("1 changed"));
    }
    assert!(node_with(&["--quota-backend-bytes=8"]).unwrap()[0].contains("8GiB"));
    cluster.shutdown().await;
}

#[tokio::test]
#[ignore = "long: needs the program script"]
async fn only_a_terminal_gets_escapes() {
    if xtask::workspace::on_path("script").is_none() {
        return println!("skipped: the program script is missing");
    }
    let cluster = Cluster::advertised(1, |_| {}).await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let client = Client::new(Config::of([format!("http://{}", cluster.endpoint(0))])).unwrap();
    client.put("a\nb\t\u{202e}", "c\nd").await.unwrap();
    works(&format!("node set {} --zone=x\u{202e}y {at}", cluster.configs[0].name)).await;
    for (words, exact, escaped) in [
        ("get a --prefix", "a\nb\t\u{202e}\nc\nd\n", "a\\nb\\t\\u{202e}\nc\nd\n"),
        ("node list", "x\u{202e}y", "x\\u202ey"),
        ("node list --json", "x\u{202e}y", "x\\u202ey"),
        ("store apply -f x\u{1b}y", "x\u{1b}y", "x\\u001by"),
    ] {
        let piped = conclave(&format!("{words} {at}")).await;
        assert!(piped.output.contains(exact) || piped.errors.contains(exact), "{piped:?}");
        let mut script = Command::new("script");
        script.args(["-qec", &format!("\"$PROGRAM\" {words} {at}"), "/dev/null"]);
        script.env("PROGRAM", crate::binary());
        let shown = outcome_of(script).await.output.replace("\r\n", "\n");
        assert!(shown.contains(escaped), "{words}: {shown:?}");
    }
    cluster.shutdown().await;
}
