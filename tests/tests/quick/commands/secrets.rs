//! Searches the archive, the back-ups and the data directories for what must not be there. The
//! clusters have TLS, users and named stores.

mod checks;
mod expiry;
mod recipients;
mod revocations;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use conclave_client::Client;
use conclave_config::{Archive, Backup, Config};
use conclave_tests::{
    access::{PASSWORD, SERVER},
    secured::{Certificates, require_users},
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::commands::{
    cluster::{Cluster, Outcome, conclave},
    init::works,
};

const SECOND: Duration = Duration::from_secs(1);
/// Nothing in these texts repeats, so compression cannot hide them.
const KEY: &str = "kq7Zx2Wm9Rb4";
const VALUE: &str = "vJ5tY8nC3pL6";
const PASSWORD_HASH: &str = "$04$";

struct Site {
    certificates: Certificates,
    cluster: Cluster,
}

fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flat_map(|entry| files(&entry.unwrap().path())).collect()
}

fn contains(directory: &Path, text: &str) -> bool {
    let has_text = |file| memchr::memmem::find(&fs::read(file).unwrap(), text.as_bytes()).is_some();
    files(directory).into_iter().any(has_text)
}

async fn refused(line: &str, why: &str) {
    let Outcome { code, output, errors } = conclave(line).await;
    let text = output + &errors;
    assert!(code != 0 && text.contains(why) && !text.contains("KEY-1"), "{line}: {text}");
}

/// Returns a public key, and the flag for its private key.
async fn keygen(directory: &TempDir, name: &str) -> (String, String) {
    let path = directory.path().join(name).display().to_string();
    let public = works(&format!("archive keygen {path}")).await;
    refused(&format!("archive keygen {path}"), "choose another file").await;
    (public.trim().to_owned(), format!("--identity={path}"))
}

impl Site {
    async fn start(size: usize, recipients: &str) -> Self {
        Self::start_with(size, |config| recipients.clone_into(&mut config.archive_recipients)).await
    }

    async fn start_with(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let certificates = Certificates::create().unwrap();
        let path = certificates.dir();
        let cluster = Cluster::advertised(size, |config| {
            certificates.secure(config);
            let archive =
                config.archive.insert(Archive::new(format!("file://{}/bucket", path.display())));
            archive.interval = 5 * SECOND;
            config.backup =
                Some(Backup { dir: path.join("backup"), interval: 10 * SECOND, keep: 1 });
            adjust(config);
        })
        .await;
        Self { certificates, cluster }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.certificates.path(name)
    }

    /// Adds the flags for the connection to a command.
    fn at(&self, line: &str) -> String {
        let files = self.certificates.flags("--", SERVER).join(" ");
        format!("{line} --endpoints={} {files} --user=root:{PASSWORD}", self.cluster.url(0))
    }

    fn client(&self) -> Client {
        self.certificates.client(SERVER, [self.cluster.url(0)]).unwrap()
    }

    /// Gives `default` and a new store `a` the secrets.
    async fn fill(&self) {
        let client = self.client();
        works(&self.at("store create a")).await;
        for client in [client.in_store("a").unwrap(), client] {
            require_users(&client, PASSWORD, &[]).await.unwrap();
        }
        works(&self.at(&format!("put {KEY} {VALUE} --store=a"))).await;
    }

    async fn has_value(&self, store: &str) -> bool {
        works(&self.at(&format!("get {KEY} --store={store}"))).await.contains(VALUE)
    }

    /// Waits for the archive and the back-ups, and counts the secrets that each of them shows.
    async fn exposed(&self) -> [usize; 2] {
        sleep(25 * SECOND).await;
        let secrets = [KEY, VALUE, PASSWORD_HASH];
        ["bucket", "backup"]
            .map(|name| secrets.iter().filter(|text| contains(&self.path(name), text)).count())
    }
}

#[testbed::test]
async fn no_secret_leaves_a_cluster_or_its_restores_although_members_lack_the_flag() {
    let keys = tempfile::tempdir().unwrap();
    let (public, identity) = keygen(&keys, "cluster").await;
    let mut site = Site::start(3, &public).await;
    sleep(5 * SECOND).await;
    for at in 0..3 {
        site.cluster.stop(at).await;
        site.cluster.configs[at].archive_recipients.clear();
        site.cluster.start_member(at).await;
    }
    site.fill().await;
    assert_eq!(site.exposed().await, [0, 0]);
    works(&site.at("status")).await;

    let [bucket, backup] = ["bucket", "backup"].map(|name| site.path(name).display().to_string());
    assert!(works(&format!("archive list {bucket}")).await.contains("encrypted"));
    refused(&format!("archive verify {bucket}"), &public).await;
    works(&format!("archive verify {bucket} {identity}")).await;
    for at in 0..3 {
        site.cluster.stop(at).await;
    }
    for line in [format!("archive restore {bucket}"), format!("store restore {backup}")] {
        let new = Site::start(1, "").await;
        refused(&new.at(&line), "--identity").await;
        works(&new.at(&format!("{line} {identity}"))).await;
        assert!(new.has_value("a").await);
        assert_eq!(new.exposed().await, [0, 0]);
        new.cluster.shutdown().await;
    }
    let file = files(&site.path("backup/stores/a.16")).remove(0);
    let (name, data) = (file.display(), site.path("data"));
    for line in [
        format!("snapshot status {name}"),
        format!("snapshot restore {name} --data-dir={}", data.display()),
    ] {
        refused(&line, "is encrypted").await;
        works(&format!("{line} {identity}")).await;
    }
    fs::write(&file, &fs::read(&file).unwrap()[..2_000]).unwrap();
    refused(&format!("snapshot status {name} {identity}"), "cut or changed").await;
}

#[testbed::test]
async fn keys_rotate_and_a_store_with_its_own_key_needs_that_key() {
    let (keys, mut site) = (tempfile::tempdir().unwrap(), Site::start(3, "").await);
    let [old, new, own] =
        [keygen(&keys, "old").await, keygen(&keys, "new").await, keygen(&keys, "own").await];
    site.fill().await;
    assert_eq!(site.exposed().await, [3, 3]);
    let [bucket, file] = ["bucket", "out.db"].map(|name| site.path(name).display().to_string());
    let export =
        |flags: &str| format!("archive export {bucket} {file} --store=a --at=latest {flags}");
    let private = fs::read_to_string(keys.path().join("old")).unwrap();
    let (clear, private) = (
        conclave_archive::Time(conclave_runtime::utc::now_ms() - 5_000),
        private.lines().last().unwrap(),
    );

    let (of_cluster, of_store) = ("archive encrypt ", "store set a --archive-recipient=");
    let mut former = "";
    for (command, (public, identity)) in [(of_cluster, &old), (of_cluster, &new), (of_store, &own)]
    {
        refused(&site.at(&format!("{command}{private}")), "private key").await;
        for _ in 0..2 {
            works(&site.at(&format!("{command}{public}"))).await;
            works(&export(identity)).await;
        }
        refused(&export(former), public).await;
        former = identity;
    }
    assert_eq!(site.exposed().await, [3, 0]);
    let all = format!("{} {} {}", old.1, new.1, own.1);
    works(&format!("archive verify {bucket} {all}")).await;
    let saved = files(&site.path("backup/stores/a.16")).remove(0);
    refused(&format!("snapshot status {} {}", saved.display(), new.1), "is encrypted").await;

    // A copy and a rewind keep the store's key, even for a moment before it.
    works(&site.at(&format!("del {KEY} --store=a"))).await;
    for (command, store) in [(format!("copy {bucket} b"), "b"), (format!("rewind {bucket}"), "a")] {
        works(&site.at(&format!("archive {command} --store=a --at={clear} {all}"))).await;
        assert!(site.has_value(store).await);
        assert!(works(&site.at(&format!("store show {store}"))).await.contains(&own.0));
    }
    fs::write(&file, "stores: [{name: a}, {name: b, archive-recipient: default}]").unwrap();
    works(&site.at(&format!("store apply -f {file}"))).await;
    assert!(works(&site.at("store show a")).await.contains(&own.0));
    assert!(!works(&site.at("store show b")).await.contains(&own.0));

    site.cluster.stop(2).await;
    site.cluster.configs[2].archive_recipients = old.0;
    site.cluster.start_member(2).await;
    sleep(5 * SECOND).await;
    refused(&site.at("status"), "does not use the --archive-recipient of n2").await;
    assert!(works(&site.at("store list")).await.contains(&new.0));
}

#[testbed::test]
async fn the_values_of_a_purged_store_leave_all_data_directories() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let endpoint = cluster.endpoint(0);
    let run = async |line: &str| works(&format!("{line} --endpoints={endpoint}")).await;
    for (store, value) in [("goes", VALUE), ("stays", "other")] {
        run(&format!("store create {store}")).await;
        run(&format!("put {KEY} {value} --store={store}")).await;
    }
    run("store delete goes").await;
    cluster.stop(2).await;
    run("store purge goes").await;
    sleep(5 * SECOND).await;
    // One member misses the purge, and another one restarts before its scrub.
    cluster.start_member(2).await;
    cluster.stop(1).await;
    cluster.start_member(1).await;
    assert!(cluster.configs.iter().all(|config| contains(&config.data_dir, VALUE)));
    sleep(310 * SECOND).await;
    for at in 0..3 {
        assert!(!contains(&cluster.configs[at].data_dir, VALUE), "member {at}");
        cluster.stop(at).await;
    }
    cluster.start_all().await;
    assert!(run(&format!("get {KEY} --store=stays")).await.contains("other"));
}
