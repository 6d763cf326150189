//! Tests the stored identity, and the errors for directories that a node cannot use.

use conclave_config::{engine::Engine, url::parse_members};
use conclave_consensus::Quorums;

use super::*;
use crate::identity;

fn config(name: &str, token: &str) -> Config {
    Config {
        name: name.to_owned(),
        initial_cluster: parse_members("m1=http://h:1,m2=http://h:2").unwrap(),
        initial_cluster_token: token.to_owned(),
        ..Config::default()
    }
}

/// Opens the directory in the same way as a node.
fn open(path: &Path, config: &Config) -> Result<DataDir, DataDirError> {
    let bootstrap = match stored_bootstrap(path, config)? {
        Some(bootstrap) => bootstrap,
        None => identity::bootstrap(config)?,
    };
    DataDir::open(path, &bootstrap, config)
}

fn refusal(path: &Path, config: &Config) -> String {
    let error = open(path, config).expect_err("refused").to_string();
    error.replace(&path.display().to_string(), "DIR")
}

#[test]
fn later_starts_find_the_identity_of_the_first_start() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("a/b");
    let me = config("m1", "t");
    assert!(stored_bootstrap(&path, &me).unwrap().is_none());
    let bootstrap = identity::bootstrap(&me).unwrap();
    drop(DataDir::open(&path, &bootstrap, &me).unwrap());
    // The list of members matters only at the first start.
    let later = Config { initial_cluster: parse_members("m1=http://h:9").unwrap(), ..me };
    assert_eq!(stored_bootstrap(&path, &later).unwrap(), Some(bootstrap));
    drop(open(&path, &later).unwrap());
}

#[test]
fn quorum_sizes_stay_those_of_the_first_start() {
    let root = tempfile::tempdir().unwrap();
    let sizes = |elect, commit| Some(Quorums { elect, commit });
    let me = Config { engine: Engine::Paxos, quorums: sizes(2, 1), ..config("m1", "t") };
    drop(open(root.path(), &me).unwrap());
    for quorums in [None, sizes(2, 1), sizes(2, 2)] {
        let later = Config { quorums, ..me.clone() };
        assert_eq!(stored_bootstrap(root.path(), &later).unwrap().unwrap().quorums, sizes(2, 1));
    }
}

#[test]
fn later_starts_ignore_and_report_the_flags_of_the_first_start() {
    let root = tempfile::tempdir().unwrap();
    let me = config("m1", "t");
    drop(open(root.path(), &me).unwrap());
    let first = stored_bootstrap(root.path(), &me).unwrap().unwrap();
    let elsewhere = parse_members("m7=http://h:7,m8=http://h:8").unwrap();
    let quorums = Some(Quorums { elect: 2, commit: 2 });
    let other = Config { initial_cluster: elsewhere, quorums, ..config("m7", "u") };
    let found = StoredMember::find(root.path(), &other).unwrap().unwrap();
    assert_eq!(found.bootstrap, first);
    let flags =
        ["--initial-cluster", "--initial-cluster-token", "--elect-quorum and --commit-quorum"];
    assert_eq!(found.ignored(&other), flags);
    let same =
        Config { initial_cluster: parse_members("m2=http://H:2/,m1=http://h:1").unwrap(), ..me };
    assert_eq!(found.ignored(&same), [""; 0]);
}

#[test]
fn force_new_cluster_works_once_until_a_start_without_the_flag() {
    let root = tempfile::tempdir().unwrap();
    let me = config("m1", "t");
    let forced = Config { force_new_cluster: true, ..me.clone() };
    let find = |config| StoredMember::find(root.path(), config).unwrap().unwrap();
    let mut held = open(root.path(), &me).unwrap();
    let before = find(&me).bootstrap;
    assert!(find(&forced).must_leave_cluster(&forced) && !find(&me).must_leave_cluster(&me));
    held.leave_cluster(7).unwrap();
    held.leave_cluster(8).unwrap();
    assert_eq!(
        held.former_clusters(),
        [before.identity.cluster_id],
        "a repeated recovery records the former cluster once"
    );
    let after = find(&me).bootstrap;
    assert_eq!(
        (after.identity.cluster_id, after.identity.member_id),
        (7, before.identity.member_id)
    );
    assert_eq!(
        (after.replica, &after.members),
        (before.replica, &before.members),
        "the log still has the former members"
    );
    assert!(
        find(&me).must_leave_cluster(&me),
        "an interrupted recovery is completed without the flag"
    );
    held.record_recovery().unwrap();
    assert_eq!(find(&me).bootstrap.members.len(), 1, "the log now names only this member");
    held.record_start(&forced).unwrap();
    assert!(!find(&forced).must_leave_cluster(&forced), "the flag has no effect a second time");
    held.record_start(&me).unwrap();
    assert!(
        find(&forced).must_leave_cluster(&forced),
        "the flag works again after a start without it"
    );
    let anew = root.path().join("anew");
    drop(open(&anew, &forced).unwrap());
    let stored = StoredMember::find(&anew, &forced).unwrap().unwrap();
    assert!(!stored.must_leave_cluster(&forced), "the flag has no effect at the first start");
}

#[test]
fn a_separate_log_directory_is_found_again_and_never_replaced() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| fs::canonicalize(root.path()).unwrap().join(name);
    let (data, fast, other) = (path("data"), path("fast"), path("other"));
    let at = |wal_dir: Option<&Path>| Config {
        wal_dir: wal_dir.map(Path::to_owned),
        ..config("m1", "t")
    };
    let told = |config: &Config| {
        let error = StoredMember::find(&data, config).expect_err("refused").to_string();
        error.replace(&root.path().display().to_string(), "DIR")
    };
    fs::create_dir_all(&other).unwrap();
    fs::write(other.join("00000001.wal"), "").unwrap();
    let mut refusals = vec![refusal(&data, &at(Some(&other))), refusal(&data, &at(Some(&data)))];
    assert!(
        stored_bootstrap(&data, &at(None)).unwrap().is_none(),
        "a refused start writes nothing"
    );
    let held = open(&data, &at(Some(&fast))).unwrap();
    assert_eq!(held.log_dir(), fast);
    drop(held);
    // Like a node, the test creates the log before the state.
    fs::create_dir_all(&fast).unwrap();
    fs::write(fast.join("00000001.wal"), "").unwrap();
    fs::create_dir_all(data.join("state")).unwrap();
    assert_eq!(open(&data, &at(None)).unwrap().log_dir(), fast, "the flag may be left out");
    refusals.push(told(&at(Some(&path("new")))));
    refusals.push(told(&at(Some(&other))));
    fs::remove_dir_all(&other).unwrap();
    fs::rename(&fast, &other).unwrap();
    refusals.push(told(&at(None)));
    let mut held = open(&data, &at(Some(&other))).unwrap();
    held.record_start(&at(Some(&other))).unwrap();
    drop(held);
    assert_eq!(open(&data, &at(None)).unwrap().log_dir(), other, "the new place is recorded");
    expect_test::expect![[r#"
        cannot use the log directory DIR/other: it is not empty (it has "00000001.wal"), but the data directory DIR is new: give an empty --wal-dir, or the data directory that belongs to this log
        cannot use the log directory DIR: it is also the --data-dir: give the log a separate directory
        cannot use the log directory DIR/new: the log of this member is in DIR/fast: move it with `mkdir -p DIR/new && mv DIR/fast/*.wal DIR/new/`, or give --wal-dir=DIR/fast
        cannot use the log directory DIR/other: DIR/fast holds a log of this member too: move the older one away
        cannot use the log directory DIR/fast: it holds no log, but this member has run: mount its disk, or give the --wal-dir where the log is; if the log was lost, restore log and state from one copy, or, only if other members run, empty the data directory and start with --rejoin"#]].assert_eq(&refusals.join("\n").replace(&root.path().display().to_string(), "DIR"));
    held_nothing(&data, &at(None), &other);
}

#[test]
fn a_forgotten_wal_dir_is_refused_before_a_second_log_is_created() {
    let root = tempfile::tempdir().unwrap();
    let (data, fast) = (root.path().join("data"), root.path().join("fast"));
    let me = config("m1", "t");
    drop(open(&data, &me).unwrap());
    fs::create_dir_all(data.join("log")).unwrap();
    fs::create_dir_all(data.join("state")).unwrap();
    fs::create_dir_all(&fast).unwrap();
    fs::write(fast.join("00000001.wal"), "").unwrap();
    let forgotten = StoredMember::find(&data, &me).map(|_| "accepted");
    assert!(forgotten.unwrap_err().to_string().contains("holds no log"));
    let moved = Config { wal_dir: Some(fast), ..me };
    drop(open(&data, &moved).unwrap());
}

/// Clears the data directory. Checks that this also clears the log in its separate directory.
fn held_nothing(data: &Path, config: &Config, log_dir: &Path) {
    open(data, config).unwrap().clear().unwrap();
    assert!(stored_bootstrap(data, config).unwrap().is_none());
    assert_eq!(fs::read_dir(log_dir).unwrap().count(), 0);
}

#[test]
fn files_of_other_programs_are_ignored() {
    let root = tempfile::tempdir().unwrap();
    for (number, name) in [
        ".snapshot",
        ".nfs0001",
        "lost+found",
        ".DS_Store",
        "notes~",
        "aquota.user",
        "config",
        "name",
    ]
    .into_iter()
    .enumerate()
    {
        let path = root.path().join(number.to_string());
        fs::create_dir_all(path.join(name)).unwrap();
        drop(open(&path, &config("m1", "t")).unwrap_or_else(|error| panic!("{name}: {error}")));
        assert!(path.join(name).exists());
    }
    for name in [
        "member/snap",
        "log",
        "removed",
        "state",
        "data/IDENTITY",
        "etcd/member/wal",
        "../IDENTITY",
        "../member/wal",
    ] {
        let other = tempfile::tempdir().unwrap();
        let path = other.path().join("conclave");
        fs::create_dir(&path).unwrap();
        fs::create_dir_all(path.join(name)).unwrap();
        assert!(open(&path, &config("m1", "t")).is_err(), "{name}");
    }
    let own = root.path().join("own");
    fs::create_dir_all(own.join("wal")).unwrap();
    let me = Config { wal_dir: Some(own.join("wal")), ..config("m1", "t") };
    drop(open(&own, &me).expect("the log's directory was made before"));
}

#[test]
fn two_nodes_never_share_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let me = config("m1", "t");
    let held = open(root.path(), &me).unwrap();
    assert_eq!(refusal(root.path(), &me), "the data directory DIR is locked by a running node");
    drop(held);
    drop(open(root.path(), &me).unwrap());
    let another = Bootstrap { incarnation: 1, ..identity::bootstrap(&me).unwrap() };
    assert!(
        DataDir::open(root.path(), &another, &me).is_err(),
        "another process created the identity in the meantime"
    );
}

#[testbed::test]
async fn a_node_waits_until_a_stopping_node_has_released_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let me = config("m1", "t");
    let held = open(root.path(), &me).unwrap();
    let stopping = thread::spawn("stopping", move || {
        thread::sleep(Duration::from_millis(100));
        drop(held);
    });
    drop(open(root.path(), &me).unwrap());
    stopping.unwrap().join();
}

#[test]
fn a_cleared_directory_can_be_used_by_another_member() {
    let root = tempfile::tempdir().unwrap();
    let me = config("m1", "t");
    let held = open(root.path(), &me).unwrap();
    fs::create_dir_all(root.path().join("log/0")).unwrap();
    fs::write(root.path().join("PEERS"), "{}").unwrap();
    fs::write(root.path().join("PEERS.new"), "{").unwrap();
    held.clear().unwrap();
    drop(held);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1, "only the lock file stays");
    drop(open(root.path(), &config("m2", "u")).unwrap());
}

#[test]
fn an_interrupted_first_start_is_completed() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join(LOCK), "").unwrap();
    fs::write(root.path().join(IDENTITY_NEW), "{\"form").unwrap();
    drop(open(root.path(), &config("m1", "t")).unwrap());
}

#[test]
fn foreign_directories_are_refused_and_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let me = config("m1", "t");
    fs::create_dir_all(path("etcd/member/wal")).unwrap();
    fs::create_dir_all(path("foreign")).unwrap();
    fs::write(path("foreign").join("log"), "x").unwrap();
    drop(open(&path("mine"), &me).unwrap());
    for (name, identity) in [
        ("damaged", "\u{0}"),
        ("newer", "{\"format\": 11, \"shards\": []}"),
        ("ids", "{\"format\": 2, \"cluster_id\": \"?\"}"),
    ] {
        fs::create_dir_all(path(name)).unwrap();
        fs::write(path(name).join(IDENTITY), identity).unwrap();
    }
    fs::write(path("file"), "x").unwrap();
    let refusals = [
        refusal(&path("etcd"), &me),
        refusal(&path("foreign"), &me),
        refusal(&path("mine"), &Config { engine: Engine::Paxos, ..config("m1", "t") }),
        refusal(&path("damaged"), &me),
        refusal(&path("newer"), &me),
        refusal(&path("ids"), &me),
        refusal(&path("file"), &me),
    ]
    .join("\n");
    expect_test::expect![[r#"
        DIR is a data directory of etcd: give another --data-dir; a node that starts on this directory with etcd's flags prints the command that restores the data
        the data directory DIR has no identity file, but it has "log": conclave needs this name, so move that file away, or put the file IDENTITY back if it was lost
        the data directory DIR holds the data of a cluster that runs on raft; it cannot be run with --engine paxos
        the identity file DIR/IDENTITY is damaged: expected value at line 1 column 1
        the data directory DIR has format 11; this version of conclave reads formats 2 to 10: a newer version wrote it, so start that version or a later one
        the identity file DIR/IDENTITY is damaged: "?" is not an id
        cannot create the data directory DIR: File exists (os error 17)"#]].assert_eq(&refusals);
    assert_eq!(fs::read_dir(path("etcd")).unwrap().count(), 1);
    assert_eq!(fs::read_dir(path("foreign")).unwrap().count(), 1);
}
