//! Tests that no command locks clients out, although copies of the cluster's folder are old.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_tls::Certificate;
use tokio::time::sleep;

use crate::commands::init::{Made, fails, files, operand, works};

const NEWEST: &str = "use the newest copy";

/// Copies the folder as it is now.
fn copy(made: &Made, name: &str) -> PathBuf {
    let copy = made.dir.with_file_name(name);
    for (file, bytes) in files(&made.dir, "") {
        let new = copy.join(file.strip_prefix(&made.dir).unwrap());
        let mut dirs = fs::DirBuilder::new();
        std::os::unix::fs::DirBuilderExt::mode(&mut dirs, 0o700);
        dirs.recursive(true).create(new.parent().unwrap()).unwrap();
        fs::write(&new, bytes).unwrap();
        fs::set_permissions(new, file.metadata().unwrap().permissions()).unwrap();
    }
    copy
}

fn init(dir: &Path, words: &str) -> String {
    format!("init {words} --dir={}", dir.display())
}

/// The flags of the administrator of a copy.
fn admin(made: &Made, copy: &Path) -> String {
    made.flags("admin").replace(made.dir.to_str().unwrap(), copy.to_str().unwrap())
}

async fn assert_refused(old: &Path) {
    let before = files(old, "");
    let add = format!("add {}", operand("n9"));
    for words in ["renew", "viewer bob", "revoke n2", "remove n2", "rotate begin", "finish", &add] {
        fails(&init(old, words), 1, NEWEST).await;
    }
    assert_eq!(files(old, ""), before);
}

/// The nodes read their files in the folder itself.
async fn rotate(made: &Made, step: &str) {
    works(&made.init(&format!("rotate {step}"))).await;
    sleep(Duration::from_secs(3)).await;
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn a_copy_from_before_a_step_of_a_rotation_writes_nothing() {
    let (made, nodes) = Made::finished().await;
    let mut copies = Vec::new();
    for step in ["begin", "switch", "end"] {
        copies.push(copy(&made, step));
        rotate(&made, step).await;
        for old in &copies {
            assert_refused(old).await;
        }
    }
    fails(&init(&copies[0], "rebuild"), 1, NEWEST).await;
    // This copy has all keys, so it can catch up.
    works(&init(&copies[2], "rotate end")).await;
    works(&init(&copies[2], "renew")).await;

    for node in &nodes {
        node.kill();
    }
    fails(&init(&copies[0], "renew"), 0, "could not check").await;
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn a_copy_that_lacks_a_member_or_a_revocation_writes_nothing() {
    let (made, _nodes) = Made::finished().await;
    let old = copy(&made, "without-n4");
    works(&made.init(&format!("add {}", operand("n4")))).await;
    let _fourth = made.start("n4");
    sleep(Duration::from_secs(10)).await;
    assert_refused(&old).await;
    fs::remove_dir_all(old.join("admin")).unwrap();
    fails(&init(&old, "renew"), 1, NEWEST).await;

    let old = copy(&made, "without-ann");
    works(&made.init("viewer ann")).await;
    works(&made.init("revoke ann")).await;
    works(&made.init("renew --hosts=db.localhost")).await;
    sleep(Duration::from_secs(3)).await;
    works(&init(&old, "renew")).await;
    let renewed = Certificate::read(&old.join("nodes/n1/server.crt")).unwrap();
    assert!(renewed.hosts().unwrap().0.contains(&"db.localhost".to_owned()));
    assert!(fs::read_to_string(old.join("nodes/n1/ca.crt")).unwrap().contains("Revoked key"));

    works(&made.init("revoke admin")).await;
    sleep(Duration::from_secs(3)).await;
    assert_refused(&old).await;
}

#[testbed::test]
async fn a_step_of_a_rotation_names_the_clients_that_it_would_lock_out() {
    let (made, _nodes) = Made::finished().await;
    let home = made.dir.parent().unwrap().display();
    let run = async |line: &str| works(&(made.flags("admin") + line)).await;
    run(&format!("store create early --credentials={home}/early")).await;
    run("store create events --clients-of=early").await;
    run("store create open").await;
    for viewer in ["ann", "bob"] {
        works(&made.init(&format!("viewer {viewer}"))).await;
    }
    fs::remove_dir_all(made.dir.join("viewers/bob")).unwrap();
    let old = copy(&made, "old");
    rotate(&made, "begin").await;
    run(&format!("store create late --credentials={home}/late")).await;
    for line in ["refresh", "create other --credentials", "rotate early --credentials"] {
        let dir = if line == "refresh" { "early" } else { "other" };
        fails(&format!("{} store {line} {home}/{dir}", admin(&made, &old)), 1, NEWEST).await;
    }

    let switch = made.init("rotate switch");
    fails(&switch, 1, "--give-up=early,open,viewers/bob").await;
    fails(&format!("{switch} --give-up=open,viewers/bob"), 1, "lock out early:").await;
    run(&format!("store refresh {home}/early")).await;
    rotate(&made, "switch --give-up=open,viewers/bob").await;
    for tenant in ["../early", "../late", "stores/shop"] {
        works(&(made.flags(tenant) + "put k v")).await;
    }
    assert!(!run("status").await.contains("store refresh"));
    fails(&made.init("rotate end"), 1, "--give-up=open,viewers/bob").await;
    works(&made.init("revoke bob")).await;
    rotate(&made, "end --give-up=open").await;
    works(&(made.flags("viewers/ann") + "store list")).await;
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn a_revoked_key_counts_as_people_write_it() {
    let (made, nodes) = Made::finished().await;
    works(&made.init("viewer ann")).await;
    let key = Certificate::read(&made.dir.join("viewers/ann/tls.crt")).unwrap().key_id();
    let pairs = key.map(|byte| format!("{byte:02X}"));
    let (hex, colons) = (pairs.concat().to_lowercase(), pairs.join(":"));
    let files = ["n1", "n2", "root"].map(|node| made.dir.join(format!("nodes/{node}/ca.crt")));
    let pem = fs::read_to_string(&files[0]).unwrap();
    let list = made.flags("viewers/ann") + "store list";
    let write = async |text: &str| {
        for file in &files {
            fs::write(file, text).unwrap();
        }
        sleep(Duration::from_secs(3)).await;
    };
    for text in [
        format!("Revoked key: {colons}\n{pem}"),
        format!("revoked key:{hex} # ann, 12 May\n{pem}"),
        format!("\u{feff}Revoked key: {hex}\n{pem}").replace('\n', "\r\n"),
        format!("# Revoked keys follow.\n{pem}\t# REVOKED KEY = sha256:{}", pairs.join(" ")),
        format!("{}Revoked key: 0x{hex}\n", pem.trim_end().to_owned() + " "),
    ] {
        write(&pem).await;
        works(&list).await;
        write(&text).await;
        fails(&list, 1, "revoked").await;
    }
    works(&made.init("renew")).await;
    assert!(fs::read_to_string(&files[0]).unwrap().contains(&hex));

    nodes[0].kill();
    let revoked = made.dir.with_file_name("n1").join("REVOKED");
    for (file, rest) in [(&files[0], &*pem), (&revoked, "")] {
        for line in [&hex[1..], &colons[3..], "ann", &format!("{hex} {hex}"), &format!("\n{hex}")] {
            fs::write(file, format!("Revoked key: {line}\n{rest}")).unwrap();
            let node = made.start("n1");
            sleep(Duration::from_secs(5)).await;
            assert!(node.has_ended(), "{file:?} has {line}");
        }
        fs::write(file, rest).unwrap();
    }
}
