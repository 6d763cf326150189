//! Follows the procedures of the manual, and checks their results with `etcdctl`. A test names a
//! block by some words that only this block contains.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_tests::archive::Operator;

use crate::manual::machine::Process;
use crate::manual::site::Site;
use crate::manual::systemd::Service;

const BUILD: &str = "cargo install";
const INIT: &str = "conclave init n1";
const INSTALL_FOLDER: &str = "n1/install";
const FINISH: &str = "init finish";
const USE_ADMINISTRATOR: &str = "admin/etcdctl.env";
const ADD_NODE: &str = "init add";
const RENEW: &str = "init renew";
const ADD_VIEWER: &str = "init viewer";
const SHARE_SETTING: &str = "settings.env";
const REPLACE_NODE: &str = "init replace";
const REMOVE_NODE: &str = "init remove";
const REBUILD: &str = "init rebuild";
const REVOKE_ADMINISTRATOR: &str = "init revoke";
const CHANGE_AUTHORITIES: &str = "init rotate";
const REFRESH: &str = "store refresh";
const FINISH_UPGRADE: &str = "upgrade finish";
const KEYS: &str = "conclave del";
const INSTALL: &str = "useradd";
const START: &str = "\nsudo systemctl enable --now --no-block";
const START_BY_HAND: &str = "--initial-cluster n1=http:";
const START_BY_HAND_WITH_TLS: &str = "--initial-cluster n1=https:";
const INSTALL_CERTIFICATES: &str = "CONCLAVE_CERT_FILE";
const USE_CERTIFICATE: &str = "export ETCDCTL_CACERT";
const ADD_USERS: &str = "role add app";
const USE_ROOT: &str = "export ETCDCTL_USER";
const ADD_STORE: &str = "store create tenant-7";
const CHOOSE_CLIENTS: &str = "store set tenant-7";
const ADD_USERS_OF_STORE: &str = "store domain";
const ADD_STORE_FROM_SNAPSHOT: &str = "store create tenant-8";
const TOP: &str = "conclave top";
const COMPACT: &str = "conclave store compact";
const ADD_MEMBER: &str = "member add";
const REMOVE_MEMBER: &str = "member remove";
const REJOIN: &str = "CONCLAVE_REJOIN";
const SAVE: &str = "snapshot status";
const SAVE_STORE: &str = "tenant-7.db";
const SET_DATA_ASIDE: &str = "/var/lib/conclave/data-";
const RESTORE: &str = "conclave snapshot restore backup.db";
const SAVE_ETCD: &str = "etcdctl snapshot save";
const RESTORE_TO_ETCD: &str = "--name=e1";
const SAVE_REGULARLY: &str = "CONCLAVE_BACKUP_DIR";
const COLLECT_BACKUPS: &str = "mkdir -p lost";
const CHOOSE_BACKUP: &str = "newest=";
const RESTORE_STORES: &str = "store restore";
const READ_ARCHIVE: &str = "archive export";
const COPY: &str = "archive copy";
const REWIND: &str = "archive rewind";
const ERASE: &str = "archive erase";
const RESTORE_ARCHIVE: &str = "archive restore";
const ENCRYPT: &str = "archive encrypt";
const OWN_KEY: &str = "keygen tenant-7.age";
const IMPORT: &str = "conclave import";
const FOLLOW: &str = "store create moved";
const PROMOTE: &str = "store promote moved";
const SAVE_MOVED: &str = "--store=moved";
const ADD_TENANT: &str = "store create shop";
const ROTATE: &str = "store rotate shop";
const REVOKE: &str = "store revoke shop";
const APPLY: &str = "store apply -f";
const FIND_DRIFT: &str = "store diff -f";
const MOVE_LOG: &str = "CONCLAVE_WAL_DIR";
const UPGRADE: &str = "/usr/local/bin/\nconclave node ok-to-stop";
const RESTART: &str = "ok-to-stop n1 --wait &&\n";
const WAIT_UNTIL_READY: &str = "/readyz";

/// The blocks that each test must run.
pub(crate) const LISTS: [&[&str]; 8] =
    [FIRST, BY_HAND, SET_UP, TENANTS, UPKEEP, LOSS, ARCHIVE, ETCD];
const FIRST: &[&str] = &[
    INIT,
    INSTALL_FOLDER,
    FINISH,
    USE_ADMINISTRATOR,
    KEYS,
    ADD_VIEWER,
    ADD_NODE,
    RENEW,
    SHARE_SETTING,
    REPLACE_NODE,
    REMOVE_NODE,
    REBUILD,
    REVOKE_ADMINISTRATOR,
    CHANGE_AUTHORITIES,
];
const BY_HAND: &[&str] = &[BUILD, START_BY_HAND, START_BY_HAND_WITH_TLS, USE_CERTIFICATE];
const SET_UP: &[&str] = &[
    INSTALL,
    INSTALL_CERTIFICATES,
    START,
    WAIT_UNTIL_READY,
    ADD_USERS,
    USE_ROOT,
    ADD_STORE,
    CHOOSE_CLIENTS,
    ADD_USERS_OF_STORE,
];
const TENANTS: &[&str] = &[ADD_TENANT, ROTATE, REVOKE, FINISH_UPGRADE, REFRESH, APPLY, FIND_DRIFT];
const UPKEEP: &[&str] =
    &[COMPACT, ADD_MEMBER, SAVE_STORE, MOVE_LOG, RESTART, UPGRADE, REJOIN, REMOVE_MEMBER, TOP];
const LOSS: &[&str] =
    &[SAVE_REGULARLY, SET_DATA_ASIDE, COLLECT_BACKUPS, CHOOSE_BACKUP, RESTORE, RESTORE_STORES];
const ARCHIVE: &[&str] = &[READ_ARCHIVE, COPY, REWIND, ERASE, RESTORE_ARCHIVE, ENCRYPT, OWN_KEY];
const ETCD: &[&str] = &[
    SAVE_ETCD,
    ADD_STORE_FROM_SNAPSHOT,
    IMPORT,
    FOLLOW,
    PROMOTE,
    SAVE_MOVED,
    SAVE,
    RESTORE_TO_ETCD,
];

const FOUNDERS: [usize; 3] = [1, 2, 3];
/// The machine of etcd.
const OLD: usize = 9;
const SERVES: &str = "ready to serve client requests";

// Variables for `etcdctl`. Each address leads to the machine on which the command runs.
const IN_DEFAULT: &str = "ETCDCTL_ENDPOINTS=https://10.0.0.1:2379";
const IN_7: &str = "ETCDCTL_ENDPOINTS=https://tenant-7.stores.example:2379";
const IN_8: &str = "ETCDCTL_ENDPOINTS=https://tenant-8.stores.example:2379";
const AS_APP: &str = "ETCDCTL_USER=app ETCDCTL_PASSWORD='a b'";
const AS_TENANT: &str = "ETCDCTL_CERT=tenant-7.pem ETCDCTL_KEY=tenant-7.key ETCDCTL_PASSWORD=t";

fn on_founders(site: &mut Site, block: &str) -> Result<()> {
    FOUNDERS.into_iter().try_for_each(|on| site.follow(on, block).map(drop))
}

/// Installs the service with TLS, but does not start it.
fn install(site: &mut Site, on: usize) -> Result<()> {
    site.follow(on, BUILD)?;
    site.follow(on, INSTALL)?;
    // The operator sets the name and the addresses.
    let machine = &site.machines[on];
    let settings = machine.path("/etc/conclave/conclave.env");
    fs::write(&settings, machine.adapt(&fs::read_to_string(&settings)?)?)?;
    site.follow(on, INSTALL_CERTIFICATES).map(drop)
}

/// Starts three members with TLS and the store `tenant-7`. Both stores have users and a key.
fn set_up(site: &mut Site) -> Result<()> {
    FOUNDERS.into_iter().try_for_each(|on| install(site, on))?;
    on_founders(site, START)?;
    site.follow(1, USE_CERTIFICATE)?;
    on_founders(site, WAIT_UNTIL_READY)?;
    for block in [ADD_USERS, USE_ROOT, ADD_STORE, CHOOSE_CLIENTS, ADD_USERS_OF_STORE] {
        site.follow(1, block)?;
    }
    site.run(1, &format!("{AS_APP} etcdctl put /app/k of-default"))?;
    site.run(1, &format!("{IN_7} {AS_TENANT} etcdctl put k of-tenant")).map(drop)
}

/// Checks that a member serves the keys of both stores.
fn check_data(site: &mut Site, on: usize) -> Result<()> {
    site.expect(on, &format!("{IN_DEFAULT} {AS_APP} etcdctl get /app/k"), "of-default")?;
    site.expect(on, &format!("{IN_7} {AS_TENANT} etcdctl get k"), "of-tenant")
}

/// Checks that the users of both stores and the list of clients keep others out.
fn check_refusals(site: &mut Site, on: usize) -> Result<()> {
    for variables in [
        format!("{IN_DEFAULT} {AS_APP}"),
        format!("{IN_7} ETCDCTL_PASSWORD=t"),
        format!("{IN_7} {AS_TENANT} ETCDCTL_USER= ETCDCTL_PASSWORD="),
    ] {
        site.expect(on, &format!("! {variables} etcdctl get k"), "PermissionDenied")?;
    }
    // The tenant's certificate leads to its store. Even root's password does not open `default`.
    site.expect(on, &format!("{IN_DEFAULT} {AS_TENANT} etcdctl get k"), "of-tenant")?;
    let as_root = format!("! {IN_DEFAULT} {AS_TENANT} ETCDCTL_PASSWORD=r");
    site.expect(on, &format!("{as_root} etcdctl get k"), "authentication failed")?;
    site.expect(on, &format!("{as_root} conclave store list"), "permission denied")
}

#[test]
fn five_commands_give_a_secured_cluster_that_grows_and_is_renewed() -> Result<()> {
    fn install(site: &mut Site, on: usize) -> Result<()> {
        site.run(on, "install ~/.cargo/bin/conclave /usr/local/bin/")?;
        site.deliver(on)?;
        site.follow(on, INSTALL_FOLDER).map(drop)
    }
    Site::test(FIRST, |site| {
        site.follow(1, BUILD)?;
        site.follow(1, INIT)?;
        FOUNDERS.into_iter().try_for_each(|on| install(site, on))?;
        site.follow(1, FINISH)?;
        site.follow(1, USE_ADMINISTRATOR)?;
        site.expect(1, "etcdctl auth status", "Status: true")?;
        site.follow(1, KEYS)?;
        site.follow(1, ADD_VIEWER)?;
        site.run(
            1,
            r"(. cluster/stores/shop/etcdctl.env
            printf '\377\0\n' | conclave put ' a '
            if conclave put ' a '; then exit 1; fi
            cmp <(etcdctl get ' a ') <(printf ' a \n\377\0\n\n')
            for flag in --limit=1 --keys-only --print-value-only --rev=2; do
              cmp <(conclave get '' --prefix $flag) <(etcdctl get '' --prefix $flag)
            done)",
        )?;

        site.follow(1, ADD_NODE)?;
        install(site, 4)?;
        site.follow(4, WAIT_UNTIL_READY)?;
        site.follow(1, SHARE_SETTING)?;
        site.follow(1, RENEW)?;
        for on in 1..=4 {
            site.run(on, "echo CONCLAVE_LOG_LEVEL=info >> /etc/conclave/conclave.env")?;
            install(site, on)?;
            site.run(on, "grep LOG_LEVEL /etc/conclave/conclave.env")?;
            site.run(on, "grep AUTO_COMPACTION /etc/conclave/conclave.env")?;
            let get = format!("{IN_DEFAULT} conclave get k --store=shop");
            site.until(on, &format!("{get} && grep 'certificates have changed' /journal"))?;
        }

        site.services[3] = Service::default();
        site.follow(1, REPLACE_NODE)?;
        install(site, 5)?;
        site.follow(5, WAIT_UNTIL_READY)?;
        for block in [REMOVE_NODE, REVOKE_ADMINISTRATOR, CHANGE_AUTHORITIES, USE_ADMINISTRATOR] {
            site.follow(1, block)?;
        }
        site.run(1, "etcdctl member list && (. cluster/stores/shop/etcdctl.env && etcdctl get k)")?;
        site.services.fill_with(Service::default);
        site.follow(1, REBUILD)?;
        install(site, 5)?;
        site.run(5, "grep STATE=new /etc/conclave/conclave.env")?;
        site.expect(1, "cp n2/*.key n1 && ! sudo n1/install", "belongs to another node")
    })
}

#[test]
fn three_nodes_start_without_systemd() -> Result<()> {
    Site::test(BY_HAND, |site| {
        site.follow(1, BUILD)?;
        for words in [START_BY_HAND, START_BY_HAND_WITH_TLS] {
            let block = format!("exec {}", site.block(words)?);
            let nodes = FOUNDERS.into_iter().map(|on| site.start(on, &block));
            let mut nodes = nodes.collect::<Result<Vec<_>>>()?;
            nodes.iter_mut().try_for_each(|node| node.prints(SERVES))?;
            if words == START_BY_HAND_WITH_TLS {
                site.follow(1, USE_CERTIFICATE)?;
            }
            site.until(1, "conclave status --endpoints=10.0.0.1:2379")?;
            drop(nodes);
            for on in FOUNDERS {
                fs::remove_dir_all(site.machines[on].path("/var/lib/conclave"))?;
            }
        }
        Ok(())
    })
}

#[test]
fn a_secured_cluster_is_upgraded_and_its_members_are_replaced() -> Result<()> {
    Site::test(&[SET_UP, UPKEEP].concat(), |site| {
        set_up(site)?;
        site.follow(1, COMPACT)?;
        site.expect(1, "! etcdctl get k --rev=1", "has been compacted")?;

        // From here on, one of the four members has no replica of the store.
        install(site, 4)?;
        site.follow(4, ADD_MEMBER)?;
        site.follow(4, WAIT_UNTIL_READY)?;
        check_refusals(site, 4)?;
        site.follow(4, SAVE_STORE)?;
        site.run(4, "etcdutl snapshot status tenant-7.db && grep -q of-tenant tenant-7.db")?;

        site.follow(1, MOVE_LOG)?;
        site.follow(1, WAIT_UNTIL_READY)?;
        for on in 1..=4 {
            site.follow(on, RESTART)?;
        }
        for on in 1..=4 {
            site.follow(on, UPGRADE)?;
            site.follow(on, WAIT_UNTIL_READY)?;
            check_data(site, on)?;
        }

        site.services[2] = Service::default();
        fs::remove_dir_all(site.machines[2].path("/var/lib/conclave"))?;
        site.follow(2, REJOIN)?;
        site.follow(2, WAIT_UNTIL_READY)?;
        check_data(site, 2)?;

        site.follow(1, REMOVE_MEMBER)?;
        let mut removed = site.services[3].process.take().context("n3 has no service")?;
        removed.prints("removed from the cluster")?;
        site.until(1, "conclave status --endpoints=10.0.0.1:2379")?;
        // The command also counts a slow disk as a problem, which depends on the test's machine.
        let top = site.block(TOP)?;
        let view = site.run(1, &format!("{top} || [ $? = 1 ]"))?;
        let mut problems = view
            .lines()
            .filter(|line| line.starts_with("warning: ") || line.starts_with("critical: "));
        ensure!(problems.all(|line| line.contains("slow disk")), "{view}");
        ensure!(view.contains("n4") && !view.contains("n3"), "{view}");

        // The two new members form a quorum, and have all data.
        site.run(1, "systemctl stop conclave")?;
        check_data(site, 4)
    })
}

#[test]
fn a_lost_cluster_comes_back_with_its_users_and_its_lists_of_clients() -> Result<()> {
    Site::test(LOSS, |site| {
        set_up(site)?;
        site.run(1, "conclave store set tenant-7 --client-cert-name=tenant-7,former")?;
        for on in FOUNDERS {
            site.follow(on, SAVE_REGULARLY)?;
            site.follow(on, WAIT_UNTIL_READY)?;
        }
        site.until(1, "ls /backup/*.db /backup/stores/tenant-7.*/*.db")?;
        // The next back-up is due in an hour, but the restore must know this change.
        site.follow(1, CHOOSE_CLIENTS)?;
        site.services.fill_with(Service::default);

        on_founders(site, SET_DATA_ASIDE)?;
        on_founders(site, COLLECT_BACKUPS)?;
        site.follow(1, CHOOSE_BACKUP)?;
        on_founders(site, RESTORE)?;
        on_founders(site, WAIT_UNTIL_READY)?;
        site.follow(1, RESTORE_STORES)?;
        let store = site.run(1, "conclave store show tenant-7 --json")?;
        ensure!(store.contains("1073741824") && !store.contains("former"), "{store}");
        FOUNDERS.into_iter().try_for_each(|on| check_data(site, on))?;
        check_refusals(site, 2)
    })
}

#[test]
fn a_store_and_then_the_whole_cluster_come_back_from_the_archive() -> Result<()> {
    const URL: &str = "file://$HOME/archive";
    /// Waits until the archive has the catalog and the tenant as they are now.
    fn uploaded(site: &mut Site) -> Result<()> {
        let is_later = "$1 ~ \"catalog|tenant-7\" && $3 == \"active\" && $NF > now {n++} \
                        END {exit n < 2}";
        let now = Operator::now();
        site.until(1, &format!("conclave archive list {URL} | awk -v now={now} '{is_later}'"))
    }
    Site::test(ARCHIVE, |site| {
        set_up(site)?;
        site.run(1, "mkdir -m 777 archive")?;
        for on in FOUNDERS {
            let lines = format!("CONCLAVE_ARCHIVE_URL={URL}\nCONCLAVE_ARCHIVE_INTERVAL=1s");
            site.run(on, &format!("echo \"{lines}\" >> /etc/conclave/conclave.env"))?;
            site.run(on, "systemctl restart conclave")?;
            site.follow(on, WAIT_UNTIL_READY)?;
        }
        uploaded(site)?;
        let time = Operator::now().to_string();
        let follow = |site: &mut Site, words| {
            let block = site.block(words)?.replace("10m ago", &time);
            site.run(1, &format!("ARCHIVE={URL}\n{block}"))
        };
        site.run(1, &format!("{IN_7} {AS_TENANT} etcdctl del k"))?;
        uploaded(site)?;
        follow(site, READ_ARCHIVE)?;
        site.expect(1, "etcdutl snapshot status earlier.db -w json", "\"revision\":2")?;
        follow(site, COPY)?;
        site.expect(1, "(. earlier-7/etcdctl.env && etcdctl get k)", "of-tenant")?;
        follow(site, REWIND)?;
        check_data(site, 2)?;
        site.run(1, "conclave store delete earlier-7")?;
        // A purge is refused until the last upload of the store has ended.
        site.until(1, "conclave store purge earlier-7")?;
        uploaded(site)?;
        follow(site, ERASE)?;

        site.services.fill_with(Service::default);
        for block in [SET_DATA_ASIDE, START, WAIT_UNTIL_READY] {
            on_founders(site, block)?;
        }
        for block in [RESTORE_ARCHIVE, ENCRYPT, OWN_KEY] {
            follow(site, block)?;
        }
        check_data(site, 3)?;
        check_refusals(site, 2)
    })
}

#[test]
fn tenants_arrive_and_their_credentials_are_replaced() -> Result<()> {
    Site::test(TENANTS, |site| {
        set_up(site)?;
        let get = |folder| format!("(. {folder}/etcdctl.env && etcdctl get hello -w fields)");
        site.follow(1, ADD_TENANT)?;
        site.follow(1, ROTATE)?;
        site.expect(1, &get("shop"), "world")?;
        site.follow(1, REVOKE)?;
        site.follow(1, FINISH_UPGRADE)?;
        site.follow(1, REFRESH)?;
        site.expect(1, &get("shop-new"), "world")?;
        let old = "--cacert ca.pem --cert shop/tls.crt --key shop/tls.key";
        let range = r#"--data '{"key":"aGVsbG8="}' https://10.0.0.1:2379/v3/kv/range"#;
        site.run(1, &format!("curl --fail {} {range}", old.replace("shop", "shop-new")))?;
        site.until(1, &format!("! curl --fail {old} {range}"))?;
        site.follow(1, APPLY)?;
        site.follow(1, FIND_DRIFT)?;
        site.expect(1, &get("secrets/billing"), "\"Count\" : 0")?;
        site.until(1, &format!("! {AS_APP} etcdctl get /app/k"))
    })
}

fn start_etcd(site: &mut Site) -> Result<Process> {
    let script = "exec etcd --name=e1 --data-dir=/var/lib/etcd \
        --listen-client-urls=https://10.0.0.9:2379 --advertise-client-urls=https://10.0.0.9:2379 \
        --cert-file=server.pem --key-file=server.key --client-cert-auth --trusted-ca-file=ca.pem \
        --listen-peer-urls=https://10.0.0.9:2380 --peer-auto-tls \
        --initial-advertise-peer-urls=https://10.0.0.9:2380 \
        --initial-cluster=e1=https://10.0.0.9:2380";
    let mut etcd = site.start(OLD, script)?;
    etcd.prints(SERVES)?;
    Ok(etcd)
}

#[test]
fn data_and_users_move_from_etcd_and_back() -> Result<()> {
    Site::test(ETCD, |site| {
        let etcd = start_etcd(site)?;
        site.follow(OLD, USE_CERTIFICATE)?;
        site.run(OLD, &format!("export {IN_DEFAULT}"))?;
        site.follow(OLD, ADD_USERS)?;
        site.follow(OLD, USE_ROOT)?;
        site.run(OLD, "etcdctl put /app/k of-etcd")?;
        site.follow(1, BUILD)?;
        site.expect(OLD, "! conclave del /app/k --store=shop", "has no stores")?;

        site.follow(1, USE_CERTIFICATE)?;
        site.follow(1, SAVE_ETCD)?;
        FOUNDERS.into_iter().try_for_each(|on| install(site, on))?;
        on_founders(site, RESTORE)?;
        on_founders(site, WAIT_UNTIL_READY)?;
        site.expect(1, &format!("{AS_APP} etcdctl get /app/k"), "of-etcd")?;

        // A named store takes over from the running etcd, with the same revisions.
        site.run(1, "conclave store domain stores.example")?;
        site.follow(1, ADD_STORE_FROM_SNAPSHOT)?;
        site.run(OLD, &format!("{IN_DEFAULT} etcdctl put /app/k later"))?;
        let import = site.block(IMPORT)?;
        let mut import = site.start(1, &format!("trap : INT\n{import}"))?;
        import.prints("lag 0")?;
        import.end("INT")?;
        site.expect(2, &format!("{IN_8} {AS_APP} etcdctl get /app/k --rev=3"), "later")?;
        site.expect(2, &format!("! {IN_8} {AS_APP} etcdctl get k"), "PermissionDenied")?;

        let follow = site.block(FOLLOW)?;
        let mut follow = site.start(1, &follow)?;
        follow.prints("lag 0")?;
        site.run(OLD, &format!("{IN_DEFAULT} etcdctl user add late:l"))?;
        site.run(OLD, &format!("{IN_DEFAULT} etcdctl user grant-role late app"))?;
        site.run(OLD, &format!("{IN_DEFAULT} etcdctl put /app/k last"))?;
        let as_late = format!("{IN_DEFAULT} ETCDCTL_USER=late ETCDCTL_PASSWORD=l");
        let in_moved = format!("{as_late} ETCDCTL_CERT=moved/tls.crt ETCDCTL_KEY=moved/tls.key");
        site.until(2, &format!("{in_moved} etcdctl get /app/k --rev=4"))?;
        site.expect(2, &format!("! {in_moved} etcdctl put /app/k early"), "read-only")?;
        site.follow(1, PROMOTE)?;
        follow.prints("promoted")?;
        site.run(2, &format!("{in_moved} etcdctl put /app/k of-store"))?;

        drop(etcd);
        fs::remove_dir_all(site.machines[OLD].path("/var/lib/etcd"))?;
        site.follow(1, SAVE_MOVED)?;
        site.follow(OLD, RESTORE_TO_ETCD)?;
        let etcd = start_etcd(site)?;
        site.expect(OLD, &format!("{as_late} etcdctl get /app/k --rev=4"), "last")?;
        site.expect(OLD, &format!("{as_late} etcdctl get /app/k --rev=5"), "of-store")?;

        drop(etcd);
        fs::remove_dir_all(site.machines[OLD].path("/var/lib/etcd"))?;
        site.run(1, &format!("{IN_DEFAULT} etcdctl put /app/k of-conclave"))?;
        site.follow(1, SAVE)?;
        site.follow(OLD, RESTORE_TO_ETCD)?;
        let _etcd = start_etcd(site)?;
        site.expect(OLD, &format!("{IN_DEFAULT} {AS_APP} etcdctl get /app/k"), "of-conclave")?;
        site.expect(OLD, &format!("! {IN_DEFAULT} {AS_APP} etcdctl get k"), "PermissionDenied")
    })
}
