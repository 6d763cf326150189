//! Tests settings as people write them, and that no error quotes a secret.

use std::{fs, path::Path, process::Command};

use crate::commands::cluster::{Cluster, Outcome, outcome_of};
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
