//! Tests `conclave store create --from` and `conclave store promote`. The target has TLS and users,
//! and the commands reach it through a node without replicas.

use std::{
    fs::{self, File},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleListRequest, StatusRequest, auth_client::AuthClient,
    maintenance_client::MaintenanceClient,
};
use conclave_client::{Client, Delete, Get, Keys, LeaseId, Put, Revision, Watch, WatchError};
use conclave_tests::{
    access::{PASSWORD, ROOT, STORE, USER},
    archive::Operator,
    solo::Solo,
    trial::{Setup, Trial, program},
};
use tempfile::NamedTempFile;
use tokio::time::{sleep, timeout};
use xtask::server::{Ports, Process, Server};

use super::archive::{SHOP, fails};
use super::importing::{change, everything};
use super::{peer, start_etcd};

const PATIENCE: Duration = Duration::from_secs(120);

/// A running command. Dropping it kills the command.
struct Running {
    process: Process,
    log: NamedTempFile,
}

impl Running {
    fn start(words: &str, flags: &[String]) -> Result<Self> {
        let log = NamedTempFile::new()?;
        let (mut command, out) = (Command::new(program()?), File::create(&log)?);
        command.args(words.split(' ')).args(flags).stdout(out.try_clone()?).stderr(out);
        Ok(Self { process: Process::spawn(&mut command)?, log })
    }

    async fn prints(&mut self, text: &str) -> Result<()> {
        let began = Instant::now();
        loop {
            let (ended, log) = (self.process.0.try_wait()?, fs::read_to_string(&self.log)?);
            if log.contains(text) {
                return Ok(());
            }
            ensure!(ended.is_none() && began.elapsed() < PATIENCE, "no {text:?} in:\n{log}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn ends(mut self, code: i32, text: &str) -> Result<()> {
        self.prints(text).await?;
        ensure!(self.process.0.wait()?.code() == Some(code), "{}", fs::read_to_string(&self.log)?);
        Ok(())
    }

    async fn catches_up(&mut self, source: &Client) -> Result<()> {
        self.prints(&format!("lag 0, source at revision {},", revision(source).await?)).await
    }
}

/// The flags with which the administrator reaches the last node.
fn flags(trial: &Trial, endpoints: &str, prefix: &str) -> Result<Vec<String>> {
    let mut flags = vec![format!("--{endpoints}={}", trial.endpoints().pop().context("no node")?)];
    flags.extend(trial.certificates()?.flags(&format!("--{prefix}"), ROOT));
    Ok(flags)
}

async fn revision(client: &Client) -> Result<Revision> {
    Ok(client.read(Get::new("none")).await?.revision)
}

/// Checks that both sides have the same keys, and the same events from the revision `first` on.
async fn check_equal(source: &Client, store: &Client, first: Revision) -> Result<()> {
    let mut sides = Vec::new();
    for client in [source, store] {
        let found = client.read(Get::new(Keys::all())).await?;
        let (mut seen, mut events) = (Revision(first.0 - 1), Vec::new());
        let mut watcher = client.watch(Watch::new(Keys::all()).after(seen));
        while seen < found.revision {
            let batch = timeout(PATIENCE, watcher.next()).await??;
            seen = batch.revision;
            events.extend(batch.events);
        }
        sides.push((found.revision, found.kvs, events));
    }
    ensure!(sides[0] == sides[1], "the sides differ: {:.2000}", format!("{sides:?}"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_etcd_becomes_a_store_despite_kills_and_compactions() -> Result<()> {
    let Some(etcd) = peer("etcd") else { return Ok(()) };
    let (directory, ports) = (tempfile::tempdir()?, Ports::free(1)[0]);
    let _etcd = start_etcd(&etcd, &directory.path().join("etcd").display().to_string(), ports)?;
    let from = format!("http://127.0.0.1:{}", ports.client);
    let source = Client::connect([from.as_str()])?.with_timeout(PATIENCE);
    let small = vec!["--max-request-bytes=300000".to_owned()];
    let trial = Trial::start(&Setup { flags: small, ..Setup::default() }).await?;
    let store = trial.client()?.in_store("t7")?.with_timeout(PATIENCE);
    let target = flags(&trial, "endpoints", "")?;
    let create = || Running::start(&format!("store create t7 --from={from}"), &target);
    let promote = |flag| Running::start(&format!("store promote t7 {flag}"), &target);

    // The source compacts changes that it has made after the snapshot. Only the watch has them.
    change(&source, "first", LeaseId(7)).await?;
    let mut following = create()?;
    following.prints("creating the store").await?;
    source.put("early", "1").await?;
    source.put("early", "2").await?;
    let oldest = revision(&source).await?;
    source.compact(oldest).await?;
    source.put("larger than a request", vec![7; 700_000]).await?;
    change(&source, "second", LeaseId(8)).await?;
    source.revoke(LeaseId(7)).await?;
    following.catches_up(&source).await?;
    ensure!(!fs::read_to_string(&following.log)?.contains("what the store lacks"), "a second copy");
    check_equal(&source, &store, oldest).await?;
    ensure!(store.read(Get::new("early").at(Revision(2))).await.is_err(), "nothing is compacted");
    let refusal = store.put("k", "v").await.err().context("a client has written")?;
    ensure!(refusal.to_string().contains("conclave store promote"), "{refusal}");
    ensure!(store.renew(&[LeaseId(8)]).await.is_err(), "a client has renewed a lease");

    drop(following);
    let role = AuthRoleAddRequest { name: "new".to_owned() };
    source.ask(role, |way, role| async { AuthClient::new(way).role_add(role).await }).await?;
    promote("--idle=0s")?.ends(1, "the users of the source have changed").await?;

    let mut reader = store.watch(Watch::new(Keys::all()));
    reader.established().await?;
    source.put("early", "3").await?;
    source.remove(Delete::new(Keys::between("first/3", "second/3"))).await?;
    change(&source, "second", LeaseId(9)).await?;
    let oldest = revision(&source).await?;
    source.compact(oldest).await?;
    source.put("early", "4").await?;
    promote("--idle=0s")?.ends(1, "has compacted changes").await?;
    let mut following = create()?;
    following.catches_up(&source).await?;
    check_equal(&source, &store, oldest).await?;
    let ended = timeout(PATIENCE, reader.next()).await?;
    ensure!(matches!(ended, Err(WatchError::Compacted { .. })), "{ended:?}");
    let list = |way, request| async { AuthClient::new(way).role_list(request).await };
    ensure!(store.ask(AuthRoleListRequest {}, list).await?.roles == ["new"]);

    for text in ["still writes", "still renews"] {
        let client = async {
            loop {
                match text {
                    "still writes" => drop(source.put("busy", "").await),
                    _ => drop(source.renew(&[LeaseId(9)]).await),
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            refused = promote("--idle=100s")?.ends(1, text) => refused?,
            () = client => {}
        }
        // This write comes after the last request of the client.
        source.put("busy", "").await?;
    }

    // The promotion waits until this lease has expired, and does not count the deletion of its key.
    source.grant(LeaseId(10), Duration::from_secs(4)).await?;
    source.write(Put::new("lock", "").with_lease(LeaseId(10))).await?;
    promote("--idle=0s")?.ends(0, "promoted").await?;
    following.ends(0, "promoted").await?;
    check_equal(&source, &store, oldest).await?;
    ensure!(everything(&source).await? == everything(&store).await?);
    ensure!(store.get("lock").await?.is_none() && store.renew(&[LeaseId(9)]).await?[0].is_some());
    store.put("k", "v").await?;
    let logs: String = trial.nodes().map(|node| trial.log_text(node)).collect();
    let is_audit = |line: &str| ["store promote", "t7", "127."].iter().all(|it| line.contains(*it));
    ensure!(logs.lines().any(is_audit), "no audit line names the store and the client");
    create()?.ends(1, "follows nothing").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_another_cluster_opens_far_above_its_lost_source() -> Result<()> {
    let (trial, directory) = (Trial::start(&Setup::default()).await?, tempfile::tempdir()?);
    let mut solo = Solo::start(directory.path())?;
    let source = trial.client()?.in_store(STORE)?.with_timeout(PATIENCE);
    let to = format!("http://127.0.0.1:{}", solo.ports().client);
    let anybody = Client::connect([to.as_str()])?.in_store("spare")?.with_timeout(PATIENCE);
    let store = anybody.as_user(USER, PASSWORD);
    let from = flags(&trial, "from", "from-")?;
    let run = |words: &str| Running::start(&format!("store {words} --endpoints={to}"), &from);
    let create = format!("create spare --from-store={STORE}");
    source.put("k", "first").await?;
    let mut following = run(&create)?;
    following.catches_up(&source).await?;
    solo.kill()?;
    Server::restart(&mut solo)?;
    solo.0.wait_ready(PATIENCE)?;
    source.put("k", "second").await?;
    following.catches_up(&source).await?;
    check_equal(&source, &store, Revision(2)).await?;
    ensure!(anybody.get("k").await.is_err(), "the store has no users");
    drop(following);
    run("create spare --from-store=default")?.ends(1, "the store follows the cluster").await?;

    // The source gets another history under the same name, with the same revisions.
    trial.conclave(&["store", "delete", STORE])?;
    trial.add_store(STORE).await?;
    source.put("k", "first").await?;
    source.put("k", "other").await?;
    run(&create)?.ends(1, "the store follows the cluster").await?;
    run("promote spare")?.ends(1, "the store follows the cluster").await?;

    drop(trial);
    run("promote spare --force")?.ends(0, "at revision 1000000003").await?;
    solo.kill()?;
    Server::restart(&mut solo)?;
    solo.0.wait_ready(PATIENCE)?;
    // A client has seen a revision of the source that the store never got.
    let ended = store.watch(Watch::new("k").after(Revision(4))).next().await;
    ensure!(matches!(ended, Err(WatchError::Compacted { .. })), "{ended:?}");
    ensure!(store.get("k").await?.context("no key")?.value == "second");
    Ok(store.put("k", "third").await.map(drop)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_another_history_under_the_same_cluster_id() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mut old = Solo::start(directories[0].path())?;
    let target = Solo::start(directories[1].path())?;
    let [from, to] =
        [&old, &target].map(|solo| format!("http://127.0.0.1:{}", solo.ports().client));
    let source = Client::connect([from.as_str()])?.with_timeout(PATIENCE);
    let run =
        |words: &str| Running::start(&format!("store {words} --from={from} --endpoints={to}"), &[]);
    source.put("k", "first").await?;
    let mut following = run("create spare")?;
    following.catches_up(&source).await?;
    source.put("k", "second").await?;
    following.catches_up(&source).await?;
    drop(following);

    // The same flags give the same id.
    old.kill()?;
    fs::remove_dir_all(old.data_dir())?;
    Server::restart(&mut old)?;
    old.0.wait_ready(PATIENCE)?;
    run("create spare")?.ends(1, "the source has revision 1").await?;
    source.put("k", "first").await?;
    source.put("k", "other").await?;
    run("create spare")?.ends(1, "the key \"k\" differs").await?;
    run("promote spare")?.ends(1, "the key \"k\" differs").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_data_when_its_source_is_restored() -> Result<()> {
    let (Some(program), Some(etcdutl)) = (peer("etcd"), peer("etcdutl")) else { return Ok(()) };
    let (operator, ports) = (Operator::new()?, Ports::free(2));
    let path = |name: &str| operator.path(name).display().to_string();
    let url = |at: usize| format!("http://127.0.0.1:{}", ports[at].client);
    let connect = |at| anyhow::Ok(Client::connect([url(at)])?.with_timeout(PATIENCE));
    let (source, elsewhere) = (connect(0)?, connect(1)?);
    let trial = Trial::start(&Setup { nodes: Some(3), ..Setup::default() }).await?;
    let (run, target) =
        (|words: &str| operator.run(&trial, words), flags(&trial, "endpoints", "")?);
    let create = |more: &str| {
        let words = format!("store create shop --credentials={} --from={}", path(SHOP), url(0));
        Running::start(&(words + more), &target)
    };
    let mut etcd = start_etcd(&program, &path("first"), ports[0])?;
    source.put("old", "").await?;
    super::conclave(&["snapshot", "save", &path("old.db"), "--endpoints", &url(0)])?;
    source.put("newer", "").await?;
    source.put("same", "").await?;
    let mut following = create("")?;
    following.catches_up(&source).await?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    let store = trial.client_of(trial.endpoints(), SHOP)?.with_timeout(PATIENCE);
    ensure!(run("store list")?.contains(" standby "));
    ensure!(run("store show shop --json")?.replace(' ', "").contains("\"standby\":true"));

    // A restart is no other past, and the follower adds nothing to the log of the source.
    drop(etcd);
    etcd = start_etcd(&program, &path("first"), ports[0])?;
    source.put("same", "").await?;
    following.catches_up(&source).await?;
    let status = |way, request| async { MaintenanceClient::new(way).status(request).await };
    let index = source.ask(StatusRequest {}, status).await?.raft_index;
    for _ in 0..3 {
        source.put("same", "").await?;
        following.catches_up(&source).await?;
    }
    // One request can still follow from the restart.
    ensure!(source.ask(StatusRequest {}, status).await?.raft_index <= index + 4);

    // The restored source has the same id. In the first round, it also has the same last change.
    for bump in [&[][..], &["--bump-revision=1000000", "--mark-compacted"]] {
        let (directory, peer) = (path(&bump.len().to_string()), super::peer_url(ports[0]));
        let mut restore = Command::new(&etcdutl);
        restore.args(["snapshot", "restore", &path("old.db"), "--data-dir", &directory]);
        restore.args(["--initial-advertise-peer-urls", &peer]).args(bump);
        ensure!(
            restore.arg(format!("--initial-cluster=default={peer}")).output()?.status.success()
        );
        let hidden = start_etcd(&program, &directory, ports[1])?;
        elsewhere.put("other", "").await?;
        for _ in 0..6 {
            elsewhere.put("same", "").await?;
        }
        let before = everything(&store).await?;
        drop((hidden, etcd));
        etcd = start_etcd(&program, &directory, ports[0])?;
        let proof = if bump.is_empty() { "the key \"newer\" differs" } else { "has jumped" };
        following.ends(1, proof).await?;
        fails(run("store promote shop"), "no copy of this source")?;
        // The store remembers the other past, even when the source can no longer show it.
        source.compact(revision(&source).await?).await?;
        create("")?.ends(1, "an earlier comparison").await?;
        fails(run("status"), "--accept-new-timeline")?;
        ensure!(everything(&store).await? == before, "the standby has lost the newer writes");

        following = create(" --accept-new-timeline")?;
        following.catches_up(&source).await?;
        ensure!(everything(&store).await? == everything(&source).await?);
        fails(store.put("k", "v").await.map_err(Into::into), "read-only")?;
        let status = run("status").unwrap_or_else(|error| error.to_string());
        ensure!(!status.contains("another past"), "{status}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_goes_on_after_a_rewind_of_either_side() -> Result<()> {
    let operator = Operator::new()?;
    let trial = Trial::start(&operator.setup(Setup::default())).await?;
    let root = trial.client()?.with_timeout(PATIENCE);
    let (source, store) = (root.in_store(STORE)?, root.in_store("spare")?);
    let both = [flags(&trial, "endpoints", "")?, flags(&trial, "from", "from-")?].concat();
    let create =
        |more| Running::start(&format!("store create spare --from-store={STORE}{more}"), &both);
    let rewind =
        |name| operator.run(&trial, &format!("archive rewind URL --store={name} --revision=2"));
    source.put("k", "first").await?;
    let mut following = create("")?;
    following.catches_up(&source).await?;
    operator.archived(&trial, "spare").await?;
    source.put("k", "second").await?;
    following.catches_up(&source).await?;
    rewind("spare")?;
    following.ends(1, "the store was rewound").await?;
    ensure!(store.get("k").await?.context("no key")?.value == "first");
    let mut following = create("")?;
    source.put("k", "third").await?;
    following.catches_up(&source).await?;
    check_equal(&source, &store, Revision(3)).await?;

    rewind(STORE)?;
    following.ends(1, "the source had the id").await?;
    ensure!(store.get("k").await?.context("no key")?.value == "third");
    let mut following = create(" --accept-new-timeline")?;
    following.catches_up(&source).await?;
    ensure!(store.get("k").await?.context("no key")?.value == "first");
    operator.run(&trial, "store promote spare --idle=0s")?;
    following.ends(0, "promoted").await
}
