//! Takes encrypted data to clusters and members that have no flag for it.

use std::{ffi::OsString, fs, path::Path};

use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_config::Config;
use tokio::time::sleep;

use super::{SECOND, SERVER, Site, checks::saved, files, keygen, refused, works};

fn has_only_encrypted_back_ups(site: &Site) -> bool {
    let mut all = files(&site.path("backup"));
    all.retain(|file| file.extension().is_some_and(|ending| ending == "db"));
    !all.is_empty() && all.iter().all(|file| fs::read(file).unwrap().starts_with(b"age-"))
}

fn keep_all(config: &mut Config) {
    config.backup.as_mut().unwrap().keep = 100;
}

#[testbed::test]
async fn a_member_without_the_flag_saves_no_clear_text() {
    let keys = tempfile::tempdir().unwrap();
    let (public, _) = keygen(&keys, "cluster").await;
    let mut site = Site::start_with(3, |config| {
        keep_all(config);
        config.archive = None;
        if config.name == "n0" {
            config.archive_recipients.clone_from(&public);
        }
    })
    .await;
    site.fill().await;
    sleep(25 * SECOND).await;
    assert!(has_only_encrypted_back_ups(&site));

    site.cluster.stop(2).await;
    site.cluster.configs[2].archive_recipients = keygen(&keys, "other").await.0;
    site.cluster.start_all().await;
    sleep(5 * SECOND).await;
    refused(&site.at("status"), "does not use the --archive-recipient of n2").await;
}

#[testbed::test]
async fn a_member_that_has_not_reached_its_cluster_saves_no_clear_text() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = crate::commands::cluster::Cluster::advertised(3, |_| {}).await;
    for at in 0..3 {
        cluster.stop(at).await;
    }
    let (dir, interval) = (directory.path().to_owned(), 10 * SECOND);
    cluster.configs[0].backup = Some(conclave_config::Backup { dir, interval, keep: 1 });
    cluster.start_member(0).await;
    sleep(200 * SECOND).await;
    assert_eq!(files(directory.path()), [""; 0].map(Path::new));
    cluster.start_all().await;
    sleep(80 * SECOND).await;
    assert!(!files(directory.path()).is_empty());
}

#[testbed::test]
async fn the_clear_back_ups_of_an_idle_store_expire_after_the_encryption_has_begun() {
    let keys = tempfile::tempdir().unwrap();
    let site = Site::start_with(1, |config| config.backup.as_mut().unwrap().keep = 3).await;
    site.fill().await;
    sleep(25 * SECOND).await;
    works(&site.at(&format!("archive encrypt {}", keygen(&keys, "cluster").await.0))).await;
    sleep(65 * SECOND).await;
    assert!(has_only_encrypted_back_ups(&site));
}

#[testbed::test]
async fn recipients_stay_with_a_store_in_a_cluster_that_has_none() {
    let keys = tempfile::tempdir().unwrap();
    let [(first, identity), (second, _)] = [keygen(&keys, "1").await, keygen(&keys, "2").await];
    let mut site = Site::start(1, &format!("{first},{second}")).await;
    site.fill().await;
    sleep(25 * SECOND).await;
    let [bucket, backup, clear, file, former] = [
        site.path("bucket"),
        site.path("backup"),
        site.path("clear.db"),
        site.path("a.db"),
        site.path("former.db"),
    ]
    .map(|path| path.display().to_string());
    fs::copy(&saved(&site, "backup/stores/a.16")[0], &file).unwrap();
    works(&site.at(&format!("snapshot save {clear} --store=a"))).await;
    works(&format!("archive export {bucket} {clear}2 --store=a --at=latest {identity}")).await;
    site.cluster.stop(0).await;
    let data_dir = site.cluster.configs[0].data_dir.display();
    works(&format!("snapshot export {data_dir} a {clear}3")).await;

    let new = Site::start(1, "").await;
    works(&new.at("store create replaced")).await;
    // The back-up of an earlier version does not name its recipients.
    works(&new.at(&format!("snapshot save {former} --store=replaced"))).await;
    let bytes = fs::read(&former).unwrap();
    let recipients: conclave_encryption::Recipients = first.parse().unwrap();
    let mut out = recipients.encrypt(fs::File::create(&former).unwrap()).unwrap();
    std::io::Write::write_all(&mut out, &bytes).unwrap();
    out.finish().unwrap();
    for (store, line) in [
        ("created", format!("store create created --snapshot={file} {identity}")),
        ("saved", format!("store create saved --snapshot={clear}")),
        ("exported", format!("store create exported --snapshot={clear}2")),
        ("rescued", format!("store create rescued --snapshot={clear}3")),
        ("replaced", format!("store replace replaced {file} {identity}")),
        ("a", format!("store restore {backup} {identity}")),
        ("copied", format!("archive copy {bucket} copied --store=a --at=latest {identity}")),
        ("former", format!("store create former --snapshot={former} {identity}")),
    ] {
        works(&new.at(&line)).await;
        let shown = works(&new.at(&format!("store show {store}"))).await;
        assert!(shown.contains(&first) && shown.contains(&second) != (store == "former"), "{line}");
    }
    assert_eq!(new.exposed().await, [0, 0]);

    works(&new.at("store create open")).await;
    let from = new.certificates.flags("--from-", SERVER).join(" ");
    let url = new.cluster.url(0);
    let import = new.at(&format!("import --from={url} {from} --from-store=former --store=open"));
    let remedy = format!("store set open --archive-recipient={first}");
    refused(&import, &remedy).await;
    works(&new.at(&remedy)).await;
    works(&import).await;
}

#[testbed::test]
async fn a_restored_snapshot_keeps_its_recipients_and_its_revocations() {
    let keys = tempfile::tempdir().unwrap();
    let (public, identity) = keygen(&keys, "cluster").await;
    let mut site = Site::start_with(3, |config| {
        config.backup.as_mut().unwrap().interval = 1_000_000 * SECOND;
        config.archive_recipients.clone_from(&public);
    })
    .await;
    sleep(5 * SECOND).await;
    // The certificate `app` belongs to a former operator.
    let former = site.at("get k").replace("/server.", "/app.");
    let key = conclave_tls::Certificate::read(&site.path("app.pem")).unwrap().key_id();
    works(&former).await;
    let mut change = conclave_catalog::ClusterChange::default();
    change.restore.push(conclave_catalog::revocation(key));
    let set = |way, request| async move { TenantsClient::new(way).set_cluster(request).await };
    site.client().ask_once(change, set).await.unwrap();
    sleep(5 * SECOND).await;
    for at in 0..3 {
        site.cluster.stop(at).await;
    }
    let file = site.path("default.db");
    fs::copy(&saved(&site, "backup")[0], &file).unwrap();
    for name in ["backup", "bucket"] {
        fs::remove_dir_all(site.path(name)).unwrap();
    }
    for config in &mut site.cluster.configs {
        fs::remove_dir_all(&config.data_dir).unwrap();
        config.archive_recipients.clear();
        keep_all(config);
        let members = config.initial_cluster.iter();
        let members = Vec::from_iter(members.map(|(name, urls)| format!("{name}={}", urls[0])));
        works(&format!(
            "snapshot restore {} {identity} --name={} --data-dir={} --initial-cluster={} \
             --initial-advertise-peer-urls={}",
            file.display(),
            config.name,
            config.data_dir.display(),
            members.join(","),
            config.initial_advertise_peer_urls[0],
        ))
        .await;
    }
    // Without its third member, the cluster cannot change its catalog.
    for members in [0..2, 2..3] {
        for at in members {
            site.cluster.start_member(at).await;
        }
        sleep(30 * SECOND).await;
        assert!(has_only_encrypted_back_ups(&site));
        works(&site.at("get k")).await;
        refused(&former, "").await;
    }
    assert!(works(&site.at("store list")).await.contains(&public));
}

#[test]
fn a_misspelled_protection_is_refused() {
    let parse = |name: &str, value: &str| {
        let variable = (OsString::from(name), OsString::from(value));
        conclave_config::parse([], [variable]).map(drop).map_err(|error| error.to_string())
    };
    for (name, meant) in [
        ("CONCLAVE_ARCHIVE_RECIPIENTS", "CONCLAVE_ARCHIVE_RECIPIENT?"),
        ("CONCLAVE_BACKUP_RECIPIENT", "CONCLAVE_ARCHIVE_RECIPIENT?"),
        ("CONCLAV_ARCHIVE_RECIPIENT", "CONCLAVE_ARCHIVE_RECIPIENT?"),
        ("conclave_archive_recipient", "CONCLAVE_ARCHIVE_RECIPIENT?"),
        ("ETCD_ARCHIVE_RECIPENT", "ETCD_ARCHIVE_RECIPIENT?"),
        ("ETCD_CLIENT_CERT_AUHT", "ETCD_CLIENT_CERT_AUTH?"),
        ("CONCLAVE_ZOEN", "CONCLAVE_ZONE?"),
        ("CONCLAVE_ENCRYPT", "see conclave --help"),
    ] {
        let error = parse(name, "x").unwrap_err();
        assert!(error.contains(name) && error.contains(meant), "{error}");
    }
    for name in "CONCLAVE_PORT CONCLAVE_SERVICE_HOST CONCLAVE_SERVICE_PORT_CLIENT CONCLAVE_SEED \
                 CONCLAVE_PORT_2379_TCP_ADDR CONCLAVE_CLIENT_PORT CONCLAVE_TEST_DISK CONCLAVE_BIN \
                 ETCD_UNSUPPORTED_ARCH ETCD_ROOT_PASSWORD ETCD_CONF_FILE ETCD_CA_FILE \
                 ETCD_PEER_CA_FILE ETCD_CERT_DIR ETCD_SERVICE_HOST ETCDCTL_KEY_FILE PATH"
        .split_whitespace()
    {
        assert_eq!(parse(name, "x"), Ok(()), "{name}");
    }

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("conclave.yaml");
    for (text, meant) in [
        ("archive-recipients: x", Some("archive-recipient?")),
        ("archive: {recipient: x}", Some("archive-recipient?")),
        ("backup_dir: x", Some("backup-dir?")),
        ("client-transport-securty: {cert-file: x}", Some("client-transport-security?")),
        ("peer-transport-security: {client-cert-auht: true}", Some("security.client-cert-auth?")),
        ("peer-transport-security: {ca-file: x}\nnonsense: 1", None),
    ] {
        fs::write(&file, text).unwrap();
        let error = parse("CONCLAVE_CONFIG_FILE", file.to_str().unwrap()).err();
        assert_eq!(error.is_some(), meant.is_some(), "{text}: {error:?}");
        assert!(error.zip(meant).is_none_or(|(error, meant)| error.contains(meant)), "{text}");
    }
    let flags = [format!("--config-file={}", file.display()), "--backup-dir=/backup".to_owned()];
    let error = conclave_config::parse(flags.map(OsString::from), []).unwrap_err();
    assert!(error.to_string().contains("write backup-dir into"), "{error}");
}

#[testbed::test]
async fn a_misspelled_setting_reaches_no_node_of_a_folder() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join("cluster");
    let [client, peer] = [testbed::free_port(), testbed::free_port()];
    works(&format!("init --dir={} n1=127.0.0.1:{client}:{peer}", folder.display())).await;
    fs::write(folder.join("settings.env"), "CONCLAVE_ARCHIVE_RECIPIENTS=x\n").unwrap();
    let renew = format!("init renew --dir={}", folder.display());
    refused(&renew, "(did you mean CONCLAVE_ARCHIVE_RECIPIENT?)").await;
}
