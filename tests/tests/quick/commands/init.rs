//! Tests `conclave init`. The tests of the manual also run its scripts.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_tests::secured;
use tempfile::TempDir;
use testbed::{Process, until};
use tokio::time::sleep;
use xtask::server::Ports;

use crate::commands::cluster::{conclave, start};

pub(crate) async fn works(line: &str) -> String {
    let outcome = conclave(line).await;
    assert_eq!(outcome.code, 0, "{line}: {outcome:?}");
    outcome.output
}

pub(crate) async fn fails(line: &str, code: i32, text: &str) {
    let outcome = conclave(line).await;
    assert!(outcome.code == code && outcome.errors.contains(text), "{line}: {outcome:?}");
}

pub(crate) fn operand(name: &str) -> String {
    secured::operand(name, Ports::free(1)[0])
}

/// All files below `dir` whose names end with `end`. Checks that they are private.
pub(crate) fn files(dir: &Path, end: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o77, 0, "{path:?}");
        if path.is_dir() {
            found.extend(files(&path, end));
        } else if path.to_str().unwrap().ends_with(end) {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

/// The folder of a cluster. One node has the name of the user `root`.
pub(crate) struct Made {
    home: TempDir,
    pub(crate) dir: PathBuf,
    nodes: String,
}

const NAMES: [&str; 3] = ["n1", "n2", "root"];

impl Made {
    async fn of(nodes: String) -> Self {
        let home = tempfile::tempdir().unwrap();
        let made = Self { dir: home.path().join("cluster"), home, nodes };
        works(&made.init(&made.nodes)).await;
        made
    }

    async fn new() -> Self {
        Self::of(NAMES.map(operand).join(" ")).await
    }

    /// A running cluster with the store `shop`.
    pub(crate) async fn finished() -> (Self, [Process; 3]) {
        let made = Self::new().await;
        let nodes = NAMES.map(|name| made.start(name));
        works(&made.init("finish --store=shop")).await;
        (made, nodes)
    }

    pub(crate) fn init(&self, words: &str) -> String {
        format!("init {words} --dir={}", self.dir.display())
    }

    pub(crate) fn start(&self, name: &str) -> Process {
        secured::start_node(
            name,
            &self.dir.join("nodes").join(name),
            &self.home.path().join(name),
            "",
        )
    }

    /// The variables in a folder with credentials, as flags.
    pub(crate) fn flags(&self, folder: &str) -> String {
        let text = fs::read_to_string(self.dir.join(folder).join("etcdctl.env")).unwrap();
        let pairs =
            text.lines().filter_map(|it| it.strip_prefix("export ETCDCTL_")?.split_once('='));
        pairs.map(|(name, value)| format!("--{}={value} ", name.to_lowercase())).collect()
    }
}

#[testbed::test]
async fn a_new_cluster_is_never_open_and_an_interrupted_set_up_continues() {
    let made = Made::new().await;
    let (admin, finish) = (made.flags("admin"), made.init("finish --store=shop"));
    let _two = ["n1", "n2"].map(|name| made.start(name));
    fails(&finish, 1, "has not started; start all nodes").await;
    works(&format!("{admin} put k v")).await;
    fails(&made.init("viewer ann"), 1, "init finish").await;
    let (stranger, _) = admin.split_once("--cert=").unwrap();
    fails(&format!("{stranger} get k --cert= --key="), 1, "").await;
    for file in ["nodes/root/server", "nodes/root/peer"] {
        fails(&format!("{} get k", admin.replace("admin/tls", file)), 1, "").await;
    }

    let _third = made.start("root");
    for step in 1.. {
        let attempt = start(&finish);
        sleep(Duration::from_millis(10 * step)).await;
        if attempt.has_ended() {
            break;
        }
        attempt.kill();
    }
    assert!(works(&finish).await.contains("keep these folders offline"));
    let tenant = made.flags("stores/shop");
    assert_eq!(works(&format!("{tenant} get k")).await, "");
    fails(&format!("{tenant} get k --store=default"), 1, "permission denied").await;
    // Without users, the cluster would ignore this login.
    fails(&format!("{admin} get k --user=ann:a"), 1, "is closed to all but").await;

    let other = Made::of(made.nodes.clone()).await;
    fails(&other.init(&format!("add {}", operand("n4"))), 1, "check --dir").await;
    assert!(!other.dir.join("nodes/n4").exists());
}

#[testbed::test]
async fn a_node_joins_and_renewed_certificates_need_no_restart() {
    let (made, _nodes) = Made::finished().await;
    let add = made.init(&format!("add {}", operand("n4")));
    works(&add).await;
    let keys = files(&made.dir, ".key");
    works(&add).await;
    fails(&made.init(&format!("add {}", operand("n5"))), 1, "start it first").await;
    fails(&add.replace("add n4=", "add n5="), 1, "has this address").await;
    let _fourth = made.start("n4");
    until("the start", async || works(&add).await.contains("is a member already")).await;
    fails(&made.init(&format!("add {}", operand("n2"))), 1, "has the name n2").await;
    fs::create_dir(made.dir.join("nodes/n6")).unwrap();
    fails(&made.init(&format!("add {}", operand("n6"))), 1, "keys of an earlier node").await;
    fs::remove_dir(made.dir.join("nodes/n6")).unwrap();

    // The tenant keeps its old copy of the authority. Only new certificates have this name.
    let put = made.flags("stores/shop").replace("127.0.0.1", "db.localhost") + "put k v";
    fails(&put, 1, "db.localhost").await;
    let old = files(&made.dir.join("nodes"), ".crt");
    works(&made.init("renew --days=700 --hosts=db.localhost")).await;
    assert!(works(&made.init("renew --hosts=other.localhost")).await.contains("700 days"));
    works(&put).await;
    assert!(old.iter().all(|(path, text)| fs::read(path).unwrap() != *text));
    assert_eq!(files(&made.dir, ".key"), keys);
    let status = format!("{} status", made.flags("admin"));
    until("health", async || conclave(&status).await.code == 0).await;
}

#[testbed::test]
async fn repetitions_and_mistakes_change_no_file() {
    let (made, other) = (Made::new().await, Made::new().await);
    let before = files(made.home.path(), "");
    works(&made.init(&made.nodes)).await;
    fails(&made.init(&other.nodes), 1, "choose another --dir").await;
    fails(&made.init("a=h.example A=i.example"), 2, "has this name").await;
    fails(&made.init("a=h.example b=h.example:2380"), 2, "has this address").await;
    fails(&made.init("renew --days=0"), 2, "from 1 to 3650").await;
    for file in ["authorities/peer-ca.key", "nodes/n2/peer.key", "admin/tls.key"] {
        let (own, offline) = (made.dir.join(file), made.home.path().join("offline"));
        fs::rename(&own, &offline).unwrap();
        fails(&made.init("renew"), 1, "from your offline copy").await;
        fs::copy(other.dir.join(file), &own).unwrap();
        fails(&made.init("renew"), 1, "belongs to another cluster").await;
        fs::rename(offline, own).unwrap();
    }
    assert_eq!(files(made.home.path(), ""), before);
}

/// Removes what a folder of 0.1.2 lacks.
fn make_old(made: &Made) {
    let file = made.dir.join("cluster.json");
    let mut plan: serde_json::Map<_, _> =
        serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    plan.retain(|field, _| ["authorities", "engine", "days", "hosts", "nodes"].contains(&&**field));
    fs::write(file, serde_json::to_vec(&plan).unwrap()).unwrap();
    fs::remove_file(made.dir.join("settings.env")).unwrap();
    for (file, text) in files(&made.dir, "conclave.env") {
        fs::write(file, text.splitn(3, |byte| *byte == b'\n').last().unwrap()).unwrap();
    }
}

#[testbed::test]
async fn an_old_folder_passes_its_edits_to_a_successor_and_updates_its_tenants() {
    let (made, nodes) = Made::finished().await;
    make_old(&made);
    for (file, text) in files(&made.dir, "conclave.env") {
        let edits = b"CONCLAVE_ZONE=east\nCONCLAVE_CLIENT_CRL_FILE=./own.crl\n";
        fs::write(&file, [&text[..], edits].concat()).unwrap();
    }
    fs::write(made.dir.join("nodes/n2/own.crl"), "list").unwrap();
    fails(&made.init("revoke n1"), 1, "n1 is a member").await;
    fails(&made.init("rebuild"), 1, "the cluster of this folder runs").await;
    nodes[0].kill();
    let before = made.flags("stores/shop");
    works(&made.init(&format!("replace n1 {}", operand("n4")))).await;
    let settings = fs::read_to_string(made.dir.join("nodes/n4/conclave.env")).unwrap();
    assert!(settings.contains("own.crl") && !settings.contains("east"), "{settings}");
    assert!(made.dir.join("nodes/n4/own.crl").exists());
    assert_ne!(made.flags("stores/shop"), before);
    works(&format!("{} put k v", made.flags("stores/shop"))).await;
}

#[testbed::test]
async fn an_old_folder_admits_that_it_cannot_revoke_a_lost_key_without_its_certificate() {
    let (made, _nodes) = Made::finished().await;
    make_old(&made);
    let list = format!("{} store list", made.flags("admin").replace("/admin/", "/lost/"));
    fs::rename(made.dir.join("admin"), made.dir.join("lost")).unwrap();
    fails(&made.init("revoke admin"), 1, "still works").await;
    works(&list).await;
    let revoke = |file: &str| made.init(&format!("revoke {}", made.dir.join(file).display()));
    fails(&revoke("admin/tls.crt"), 1, "belongs to admin").await;
    fails(&revoke("admin/ca.crt"), 1, "is an authority").await;
    fails(&revoke("stores/shop/tls.crt"), 1, "have not signed").await;
    works(&revoke("lost/tls.crt")).await;
    sleep(Duration::from_secs(1)).await;
    fails(&list, 1, "revoked certificate").await;
    works(&made.init("revoke admin")).await;
}

#[testbed::test]
async fn a_cluster_on_other_machines_refuses_revoked_keys_before_any_restore() {
    let made = Made::new().await;
    fails(&made.init("revoke admin"), 1, "may still accept revoked keys").await;
    let rebuild = made.init(&format!("rebuild {}", operand("n7")));
    for (file, text) in files(&made.dir, "conclave.env") {
        fs::write(file, [&text[..], b"ETCD_UNSUPPORTED_ARCH=arm64\n"].concat()).unwrap();
    }
    let before = files(&made.dir, "");
    let planned = works(&format!("{rebuild} --dry-run")).await;
    assert!(planned.contains("revoke the keys of n1") && planned.contains("make n7"), "{planned}");
    assert_eq!(files(&made.dir, ""), before);
    works(&rebuild).await;
    let _node = made.start("n7");
    let list = format!("{} store list", made.flags("admin"));
    works(&list).await;
    fails(&list.replace("/admin/", "/retired/admin-1/"), 1, "revoked certificate").await;
    works(&made.init("finish")).await;
    let listed = works(&list.replace("store list", "store credentials")).await;
    assert_eq!(listed.matches("revoked").count(), 1 + 2 * NAMES.len(), "{listed}");
}

#[testbed::test]
async fn an_old_copy_without_settings_keeps_the_back_ups_and_node_remove_names_its_sequel() {
    let made = Made::new().await;
    let old = files(&made.dir, "conclave.env");
    let shared = made.dir.join("settings.env");
    let line = format!("CONCLAVE_BACKUP_DIR={}/saved\n", made.home.path().display());
    fs::write(&shared, line.replace("CONCLAVE", "conclave").replace("UP_DIR", "UPDIR")).unwrap();
    fails(&made.init("renew"), 1, "(did you mean CONCLAVE_BACKUP_DIR?)").await;
    fs::write(&shared, &line).unwrap();
    works(&made.init("renew")).await;
    let _nodes = NAMES.map(|name| made.start(name));
    works(&made.init("finish")).await;

    let go_back = || old.iter().for_each(|(file, text)| fs::write(file, text).unwrap());
    go_back();
    fs::write(&shared, "").unwrap();
    fails(&made.init("renew"), 0, "which this copy of the folder lacks").await;
    go_back();
    fs::remove_file(&shared).unwrap();
    fails(&made.init("renew"), 0, "settings.env now has CONCLAVE_BACKUP_DIR").await;
    for file in old.keys().chain([&shared]) {
        assert!(fs::read_to_string(file).unwrap().contains(&line), "{file:?}");
    }
    // The operator can still end the back-ups.
    fs::write(&shared, "").unwrap();
    fails(&made.init("renew"), 0, "").await;
    assert!(old.keys().all(|file| !fs::read_to_string(file).unwrap().contains(&line)));

    fails(&format!("{} node remove n2", made.flags("admin")), 0, "`conclave init remove n2`").await;
    assert!(works(&made.init("remove n2")).await.contains("Its keys are revoked"));
}
