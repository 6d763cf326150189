//! Gives tenants their stores and credentials, on a cluster with TLS and users.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_client::Client;
use conclave_tests::access::{PASSWORD, SERVER};
use conclave_tests::secured::{Certificates, client_of, require_users};
use conclave_tls::Authority;
use serde_json::{Value as Json, json};
use tokio::time::{sleep, timeout};

use crate::commands::cluster::{Cluster, Outcome};
use crate::commands::secured::{FILES, shell};

/// The cluster's authority, and a certificate of it with its key.
const OWN: [&str; 3] = ["the ca.pem", "server.pem", "server.key"];

struct Site {
    cluster: Cluster,
    files: Certificates,
}

impl Site {
    async fn start() -> Self {
        let authority = Authority::new("test").unwrap();
        let files = Certificates::of(&authority).unwrap();
        // No tenant may get the key that these files have.
        for name in ["ca.pem", "the ca.pem"] {
            fs::write(files.path(name), authority.certificate() + &authority.key()).unwrap();
        }
        let cluster = Cluster::advertised(1, |config| files.secure(config)).await;
        let client = files.client(SERVER, [cluster.url(0)]).unwrap();
        require_users(&client, PASSWORD, &[]).await.unwrap();
        Self { cluster, files }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path(name)
    }

    fn tenant(&self, dir: &str) -> Client {
        let files = ["ca.crt", "tls.crt", "tls.key"].map(|name| self.path(dir).join(name));
        client_of(files, [self.cluster.url(0)]).unwrap()
    }

    async fn conclave(&self, line: &str) -> Outcome {
        let endpoint = self.cluster.endpoint(0);
        let line = format!("conclave {line} --endpoints={endpoint} {FILES} --user=root");
        shell(self.files.dir(), &line).await
    }

    async fn run(&self, line: &str) -> Outcome {
        self.conclave(&format!("store {line}")).await
    }

    /// The flags with which a command reads a store of this site. `files` are the authority, the
    /// certificate and the key.
    fn as_source(&self, store: &str, files: [&str; 3]) -> String {
        let [servers, certificate, key] = files.map(|name| self.path(name).display().to_string());
        format!(
            "--from={} --from-store={store} --from-cacert='{servers}' --from-cert={certificate} \
             --from-key={key}",
            self.cluster.endpoint(0)
        )
    }

    /// Copies a source into a new store, and opens this store.
    async fn move_in(&self, name: &str, source: &str) {
        let (create, promote) =
            (format!("create {name} {source}"), format!("promote {name} --force"));
        let promoted = async {
            while self.run(&promote).await.code != 0 {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let both = async { tokio::join!(self.run(&create), promoted) };
        let (created, ()) = timeout(testbed::LIMIT, both).await.unwrap();
        assert_eq!(created.code, 0, "{created:?}");
    }

    /// Whether a certificate of the cluster's authority that no store lists can use the store.
    async fn admits_stranger(&self, store: &str) -> bool {
        let stranger = self.files.client(SERVER, [self.cluster.url(0)]).unwrap();
        stranger.in_store(store).unwrap().get("key").await.is_ok()
    }

    async fn json(&self, line: &str) -> Json {
        let outcome = self.run(&format!("{line} --json")).await;
        serde_json::from_str(&outcome.output).unwrap_or_else(|_| panic!("{line}: {outcome:?}"))
    }

    async fn refuses(&self, line: &str, why: &str) {
        let outcome = self.run(line).await;
        assert!(outcome.code != 0 && outcome.errors.contains(why), "{line}: {outcome:?}");
    }

    /// Applies a list of stores, and returns the action for each store.
    async fn apply(&self, stores: &Json, flags: &str) -> String {
        let file = json!({ "close-default": true, "stores": stores });
        fs::write(self.path("stores.yaml"), file.to_string()).unwrap();
        let result = self.json(&format!("apply -f stores.yaml {flags}")).await;
        let steps = result["stores"].as_array().unwrap().iter();
        let steps = steps.map(|step| format!("{} {}", step["action"], step["store"]));
        steps.collect::<Vec<_>>().join(", ").replace('"', "")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_created_rotated_and_revoked() {
    let site = Site::start().await;
    let created = site.run("create t7 --credentials=\"it's old\"").await;
    assert!(created.output.contains("--etcd-servers=https://127.0.0.1:"), "{created:?}");
    for file in fs::read_dir(site.path("it's old")).unwrap().map(Result::unwrap) {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let has_key = fs::read_to_string(file.path()).unwrap().contains("PRIVATE KEY");
        assert_eq!(has_key, file.file_name() == "tls.key");
    }
    let old = site.tenant("it's old");
    old.put("key", "value").await.unwrap();
    let line =
        ". \"./it's old/etcdctl.env\" && conclave snapshot save t7.db && ! conclave store list";
    let as_tenant = shell(site.files.dir(), line).await;
    assert_eq!(as_tenant.code, 0, "{as_tenant:?}");

    site.refuses("create t7 --credentials=new", "store rotate t7").await;
    site.refuses("rotate t8 --credentials=new", "no store").await;
    site.refuses("rotate t7 --credentials=new --days=0", "--days").await;
    assert!(!site.path("new").exists());
    site.refuses("create t8 --credentials=\"it's old\"", "another directory").await;
    site.refuses("rotate t7 --credentials=\"it's old\"", "a new directory").await;

    site.json("rotate t7 --credentials=new").await;
    for client in [&old, &site.tenant("new")] {
        assert!(client.get("key").await.unwrap().is_some());
    }
    site.refuses("revoke t7 --except='the ca.pem'", "lacks these credentials").await;
    site.refuses("revoke t7 --except=new/authority.crt", "t7 would lose a client at work").await;
    let id = &site.json("credentials").await["credentials"][0]["id"];
    site.json(&format!("revoke t7 --id={id}")).await;
    assert!(old.get("key").await.is_err() && site.tenant("new").get("key").await.is_ok());
    site.refuses("rotate t7 --credentials=\"it's old\"", "revoked").await;
    let listed = &site.json("credentials").await["credentials"];
    assert_eq!([&listed[0]["state"], &listed[1]["state"]], ["valid", "revoked"]);
    site.refuses(&format!("release {}", listed[0]["id"]), "not revoked").await;
    site.json(&format!("release {}", listed[1]["id"])).await;
    assert_eq!(site.json("credentials").await["credentials"], json!([listed[0]]));
    site.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_changes_only_what_differs_and_removes_only_with_prune() {
    let site = Site::start().await;
    let [first, second] = [0, 1].map(|_| Authority::new("etcd-ca").unwrap().certificate());
    let both = json!([
        { "name": "a", "quota-bytes": "2Gi", "credentials": "a", "client-cert-name": ["y", "x"] },
        { "name": "b", "quota-bytes": 123_456_789, "weight": 7, "compaction": "60m", "client-ca": first },
    ]);
    for flags in ["--dry-run", ""] {
        assert!(!site.path("a").exists());
        assert_eq!(site.apply(&both, flags).await, "change default, create a, create b");
    }
    site.tenant("a").put("key", "value").await.unwrap();
    assert_eq!(site.json("show b").await["quota_bytes"], 123_456_789);
    assert_eq!(site.apply(&both, "--prune").await, "keep a, keep b");

    let one = json!([{ "name": "b", "client-ca": second }]);
    assert_eq!(site.apply(&one, "").await, "change b, keep a");
    assert_eq!(site.apply(&one, "").await, "keep b, keep a");
    assert_eq!(site.apply(&one, "--prune").await, "change b, delete a");
    let paxos = json!({ "name": "b", "engine": "paxos" });
    for (store, why) in
        [(&both[0], "store undelete"), (&both[1], "store release"), (&paxos, "engine")]
    {
        let file = json!({ "stores": [{ "name": "c" }, store] });
        fs::write(site.path("old.yaml"), file.to_string()).unwrap();
        site.refuses("apply -f - < old.yaml", why).await;
    }
    assert_eq!(site.apply(&one, "--prune").await, "keep b");
    site.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_leaves_out_a_safeguard_does_not_reset_it() {
    let site = Site::start().await;
    site.json("create a --replicas=1 --archive=off --archive-interval=5s --archive-keep=30d").await;
    assert_eq!(site.apply(&json!([{ "name": "a" }]), "--prune").await, "change default, keep a");
    let reset = json!([{ "name": "a", "archive-keep": "default" }]);
    assert_eq!(site.apply(&reset, "").await, "change a");
    assert_eq!(site.apply(&reset, "").await, "keep a");
    site.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_stays_protected_without_its_last_name() {
    let site = Site::start().await;
    site.json("create open").await;
    site.json("set open --client-cert-name=").await;
    assert!(site.admits_stranger("open").await);
    site.json("create a --client-cert-name=tenant").await;
    site.json("set a --client-cert-name=").await;
    assert!(!site.admits_stranger("a").await);
    site.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_loses_its_store_leaves_a_tombstone_in_any_cluster() {
    for lines in [&["set a --client-cert-name=next"][..], &["delete a", "purge a"]] {
        let site = Site::start().await;
        site.json("create a --client-cert-name=former").await;
        for line in lines {
            site.json(line).await;
        }
        let listed = site.json("credentials").await.to_string();
        assert!(listed.contains("former"), "{lines:?}: {listed}");
        site.cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_moves_in_stays_protected_and_encrypted() {
    let (source, target) = (Site::start().await, Site::start().await);
    source.json("create a --credentials=a").await;
    source.json("create open").await;
    let key = shell(source.files.dir(), "conclave archive keygen key").await.output;
    let encrypted = source.conclave(&format!("archive encrypt {}", key.trim())).await;
    assert_eq!(encrypted.code, 0, "{encrypted:?}");
    let as_root = |store| source.as_source(store, OWN) + " --from-user=root:secret";

    target.move_in("a", &as_root("a")).await;
    target.move_in("open", &as_root("open")).await;
    // The source does not show its settings to a tenant.
    target.move_in("b", &source.as_source("a", ["a/ca.crt", "a/tls.crt", "a/tls.key"])).await;
    for (store, is_open) in [("a", false), ("open", true), ("b", false)] {
        assert_eq!(target.admits_stranger(store).await, is_open, "{store}");
    }
    assert_eq!(target.json("show open").await["archive_recipient"], key.trim());

    let plain = Cluster::advertised(1, |_| {}).await;
    let line =
        format!("conclave store create a {} --endpoints={}", as_root("a"), plain.endpoint(0));
    let refused = timeout(testbed::LIMIT, shell(source.files.dir(), &line)).await.unwrap();
    assert!(refused.code == 1 && refused.errors.contains("its own clients"), "{refused:?}");
    for cluster in [source.cluster, target.cluster, plain] {
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_of_a_protected_store_gives_a_protected_store() {
    let site = Site::start().await;
    site.json("create a --credentials=a").await;
    site.json("create open").await;
    for (name, original, flags, is_open) in
        [("b", "a", "", false), ("c", "open", "", true), ("d", "a", "--unprotected", true)]
    {
        let saved = site.conclave(&format!("snapshot save {name}.db --store={original}")).await;
        assert_eq!(saved.code, 0, "{saved:?}");
        site.json(&format!("create {name} --snapshot={name}.db {flags}")).await;
        assert_eq!(site.admits_stranger(name).await, is_open, "{name}");
    }
    let refused = site.conclave("store replace open b.db").await;
    assert!(refused.code == 1 && refused.errors.contains("open to all"), "{refused:?}");
    site.cluster.shutdown().await;
}
