//! Tests `conclave archive` with real processes, TLS and users.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::conclave::v1::{
    FollowPositionRequest, TenantPiece, following_client::FollowingClient,
    tenants_client::TenantsClient,
};
use conclave_client::{Client, Get, LeaseId, MultiTxn, Put, Txn, Watch, WatchError};
use conclave_tests::{
    access::{DEFAULT, NAMELESS, PASSWORD, STORE, USER},
    archive::Operator,
    trial::{Setup, Trial},
};
use testbed::until;
use tokio::time::{Instant, sleep, timeout};
use xtask::{
    server::{Ports, Process, http_get},
    skipped, workspace,
};

pub(super) const PATIENCE: Duration = Duration::from_secs(90);
pub(super) const SHOP: &str = "shop";

/// Starts a cluster with a second store, whose clients have credentials of its own.
pub(super) async fn start(operator: &Operator) -> Result<(Trial, [Client; 2])> {
    let trial = Trial::start(&operator.setup(Setup::default())).await?;
    operator.run(&trial, "store create shop --credentials=shop --weight=7")?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    trial.conclave(&["store", "create", "bank"])?;
    let root = trial.client()?.with_timeout(PATIENCE);
    Ok((trial, [root.in_store(STORE)?, root.in_store("bank")?]))
}

/// Writes rising numbers to both stores in one transaction, until `other` ends.
async fn during_transfers<T>(stores: &[Client; 2], other: impl Future<Output = T>) -> T {
    let has_ended = AtomicBool::new(false);
    let transfers = async {
        for number in (1..).take_while(|_| !has_ended.load(Relaxed)) {
            let part = || Txn::new().then(Put::new("n", number.to_string()));
            let both = MultiTxn::new().part(&stores[0], part()).part(&stores[1], part());
            let _ = timeout(Duration::from_secs(2), both.run()).await;
        }
    };
    tokio::join!(transfers, async { (other.await, has_ended.store(true, Relaxed)).0 }).1
}

pub(super) async fn number(store: &Client) -> Result<u64> {
    let Some(kv) = store.get("n").await? else { return Ok(0) };
    Ok(str::from_utf8(&kv.value)?.parse()?)
}

async fn passes(store: &Client, least: u64) -> Result<()> {
    until("the transfers go on", async || Ok(number(store).await? >= least)).await
}

/// Waits until the lag that the cluster reports shows that the archive has a number above the
/// present one. Returns the highest such number. A slow upload only makes this take longer.
async fn promised(operator: &Operator, trial: &Trial, store: &Client) -> Result<u64> {
    let (began, first) = (Instant::now(), number(store).await?);
    let mut seen = Vec::new();
    loop {
        sleep(Duration::from_millis(200)).await;
        let (present, asked) = (number(store).await?, Operator::now());
        seen.push((present, asked));
        // The command also prints its report if it fails because of a warning.
        let status = operator.run(trial, "status --json").unwrap_or_else(|it| it.to_string());
        let field = |name: &str| -> Option<u64> {
            let (_, rest) = status.split_once(&format!("\"{name}\":"))?;
            rest.split([',', '}']).next()?.trim().parse().ok()
        };
        let is_complete = field("unknown_stores") == Some(0) && field("archived_stores") > Some(0);
        if is_complete && let Some(lag) = field("archive_lag_seconds") {
            // The lag is rounded down.
            let until = asked - Duration::from_secs(lag + 1);
            let archived = seen.iter().rfind(|it| it.1 <= until).map_or(0, |it| it.0);
            if archived > first {
                return Ok(archived);
            }
        }
        ensure!(began.elapsed() < PATIENCE, "the archive makes no progress: {status}");
    }
}

pub(super) fn fails<T>(result: Result<T>, text: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("no failure with {text:?}"))?;
    ensure!(error.to_string().contains(text), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_are_copied_rewound_and_erased() -> Result<()> {
    let operator = Operator::new()?;
    let (trial, stores) = start(&operator).await?;
    let run = |words: &str| operator.run(&trial, words);
    let shop = trial.client_of(trial.endpoints(), SHOP)?.with_timeout(PATIENCE);
    shop.put("n", "1").await?;
    operator.archived(&trial, "shop,tenant,bank").await?;
    let time = during_transfers(&stores, async {
        passes(&stores[0], 5).await?;
        let time = Operator::now();
        passes(&stores[0], number(&stores[0]).await? + 2).await?;
        anyhow::Ok(time)
    });
    let time = time.await?;
    shop.put("n", "2").await?;
    let (last, transfers) = (shop.read(Get::new("n")).await?.revision, number(&stores[0]).await?);
    let later = operator.archived(&trial, "shop,tenant,bank").await?;

    let copy = "archive copy URL old --store=shop --revision=2";
    ensure!(run(copy)?.contains("copied") && run(copy)?.contains("unchanged"));
    fails(run("archive copy URL old --store=shop --revision=3"), "exists already")?;
    let old = trial.client()?.in_store("old")?;
    ensure!(old.get("n").await.is_err(), "the copy is open to the clients of other tenants");
    ensure!(number(&old.as_administrator()).await? == 1);

    // This import fails, because no revision is that high.
    run("archive export URL shop.db --store=shop --revision=2")?;
    let mut first = TenantPiece::default();
    first.settings.get_or_insert_default().origin.get_or_insert_default().replaces = 17;
    let piece = first.piece.get_or_insert_default();
    (piece.blob, piece.bump_revision) = (fs::read(operator.path("shop.db"))?.into(), u64::MAX);
    piece.store.get_or_insert_default().name = SHOP.to_owned();
    let mut tenants = TenantsClient::new(trial.target(3, DEFAULT).channel(PATIENCE)?);
    let answer = tenants.create_from_snapshot(futures::stream::iter([first])).await;
    fails(answer.map_err(Into::into), "revision")?;

    let rewind = format!("archive rewind URL --store=shop --at={time}");
    ensure!(run(&format!("{rewind} --dry-run"))?.contains("planned") && number(&shop).await? == 2);
    run(&rewind)?;
    ensure!(number(&shop).await? == 1 && run("store show shop")?.contains("weight=7"));
    let resumed = timeout(PATIENCE, shop.watch(Watch::new("n").after(last)).next()).await?;
    ensure!(matches!(resumed, Err(WatchError::Compacted { .. })), "{resumed:?}");
    ensure!(run(&rewind)?.contains("unchanged"));
    shop.put("n", "3").await?;
    run("store undelete shop --new-name=aside")?;
    ensure!(number(&trial.client()?.in_store("aside")?.as_administrator()).await? == 2);
    // A second rewind undoes the first one, and its revisions are higher again.
    let last = shop.read(Get::new("n")).await?.revision;
    run(&format!("archive rewind URL --store=shop --at={later}"))?;
    ensure!(number(&shop).await? == 2 && shop.read(Get::new("n")).await?.revision > last);

    // An interrupted attempt has sealed one of two stores.
    run("store delete bank")?;
    let user =
        trial.client_of(trial.endpoints(), NAMELESS)?.in_store(STORE)?.as_user(USER, PASSWORD);
    ensure!(number(&user).await? == transfers);
    run(&format!("archive rewind URL --store=tenant,bank --at={time}"))?;
    let numbers = [number(&user).await?, number(&stores[1]).await?];
    ensure!(numbers[0] == numbers[1] && numbers[0] < transfers, "{numbers:?} of {transfers}");

    // A new tenant gets the name, but never the data of the former one.
    fails(run("archive erase URL --store=old"), "nothing is erased")?;
    let before = operator.archived(&trial, "old").await?;
    let refusal = run("archive erase URL --store=old").err().context("no refusal")?.to_string();
    let history = refusal.split(' ').find(|word| word.starts_with("--history="));
    let forced = format!("archive erase URL {} --force", history.context("no history")?);
    fails(run(&format!("{forced} --store=old")), "still uploaded")?;
    fails(run(&format!("{forced} --all")), "still uploaded")?;
    run("store delete old")?;
    // A purge is refused until the last upload of the store has ended.
    let began = Instant::now();
    while let Err(refusal) = run("store purge old") {
        ensure!(began.elapsed() < PATIENCE, refusal);
    }
    run("store create old")?;
    operator.archived(&trial, "old").await?;
    fails(
        run(&format!("archive rewind URL --store=old --at={before}")),
        "does not have the moment",
    )?;
    fails(run("archive erase URL --store=old"), "nothing is erased")?;
    let export = format!("archive export URL old.db --store=old --at={before}");
    run(&export)?;
    run("archive erase URL --store=19")?;
    fails(run(&export), "erased")?;
    run("archive verify URL")?;

    // Only in `default` are the users with the role root administrators, who can fill a store.
    let ask = |way, request| async move { FollowingClient::new(way).position(request).await };
    let answer = stores[0].ask(FollowPositionRequest::default(), ask).await;
    fails(answer.map_err(Into::into), "for administrators")
}

#[testbed::test]
async fn a_store_without_a_quorum_is_rewound_by_force() -> Result<()> {
    let operator = Operator::new()?;
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    operator.run(&trial, "store create shop --credentials=shop --replicas=1")?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    let shop = trial.client_of(trial.endpoints(), SHOP)?.with_timeout(PATIENCE);
    let last = shop.write(Put::new("n", "1")).await?.revision;
    operator.archived(&trial, SHOP).await?;
    let node = trial.replicas(SHOP).await?[0];
    trial.cluster.servers_mut()[node].kill()?;

    let rewind = "archive rewind URL --store=shop --at=latest";
    fails(operator.run(&trial, rewind), "does not answer")?;
    operator.run(&trial, &format!("{rewind} --force"))?;
    ensure!(number(&shop).await? == 1);
    ensure!(shop.read(Get::new("n")).await?.revision.0 >= last.0 + 1_000_000_000);
    Ok(())
}

/// Starts SeaweedFS on the loopback interface, and lets the operator use it.
async fn start_s3(weed: &Path, operator: &mut Operator) -> Result<Process> {
    let (mut command, ports) = (Command::new(weed), Ports::free(4));
    let keys = [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "of-the-tester")];
    fs::create_dir(operator.path("s3"))?;
    command.current_dir(operator.path("s3")).envs(keys).args(["-logtostderr", "server", "-s3"]);
    command.env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1");
    command.args(["-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1"]);
    command.args(["-master.telemetry=false", "-s3.port.iceberg=0", "-master.peers=none"]);
    command.args(["-master.volumeSizeLimitMB=16", "-volume.max=32", "-volume.minFreeSpace=0"]);
    command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
    for (part, Ports { client, peer }) in ["s3", "master", "volume", "filer"].iter().zip(&ports) {
        command.args([format!("-{part}.port={client}"), format!("-{part}.port.grpc={peer}")]);
    }
    let (log, began) = (operator.path("s3.log"), Instant::now());
    let server = Process::spawn(command.stdout(Stdio::null()).stderr(File::create(&log)?))?;
    while http_get(ports[0].client, "/status").is_err() {
        ensure!(began.elapsed() < PATIENCE, "{}", fs::read_to_string(&log)?);
        sleep(Duration::from_millis(100)).await;
    }
    let endpoint = format!("http://127.0.0.1:{}", ports[0].client);
    let others = [("AWS_ENDPOINT_URL", &*endpoint), ("AWS_ALLOW_HTTP", "true")];
    operator.variables = keys.iter().chain(&others).map(|it| (it.0, it.1.to_owned())).collect();
    // A bucket is a directory of the filer.
    let (mut filer, mut answer) =
        (TcpStream::connect(("127.0.0.1", ports[3].client))?, String::new());
    filer.write_all(b"POST /buckets/archive/ HTTP/1.0\r\n\r\n")?;
    filer.read_to_string(&mut answer)?;
    ensure!(answer.contains("201 Created"), "{answer}");
    "s3://archive/production".clone_into(&mut operator.url);
    Ok(server)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_its_disks_comes_back_from_s3() -> Result<()> {
    let mut operator = Operator::new()?;
    let _server = match workspace::on_path("weed") {
        Some(weed) => Some(start_s3(&weed, &mut operator).await?),
        None => {
            skipped::record("the archive in S3 needs SeaweedFS (weed); a directory replaces it");
            None
        }
    };
    let (mut trial, stores) = start(&operator).await?;
    trial.client_of(trial.endpoints(), SHOP)?.put("n", "1").await?;
    let root = trial.client()?;
    root.grant(LeaseId(7), Duration::from_secs(600)).await?;
    root.write(Put::new("n", "9").with_lease(LeaseId(7))).await?;
    operator.run(&trial, "store rotate shop --credentials=new")?;
    trial.certificates()?.adopt("new", &operator.path("new"))?;
    operator.run(&trial, "store revoke shop --except=new/authority.crt")?;
    // The archive of this store ends earlier than that of the other one.
    operator.run(&trial, "store set bank --archive-interval=3s")?;
    let killed = during_transfers(&stores, async {
        passes(&stores[0], 5).await?;
        operator.archived(&trial, "shop,tenant,bank,default").await?;
        let least = promised(&operator, &trial, &stores[0]).await?;
        let last = stores[0].read(Get::new("n")).await?.revision;
        trial.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())?;
        println!("all nodes were killed at {}", Operator::now());
        anyhow::Ok((last, least))
    });
    let (last, least) = killed.await?;
    trial.nodes().try_for_each(|node| fs::remove_dir_all(trial.data_dir(node)))?;
    trial.restart_ended()?;

    let run = |words: &str| operator.run(&trial, words);
    run("archive restore URL --dry-run")?;
    ensure!(!run("store list")?.contains(SHOP));
    // The second command continues after one that has not restored everything.
    run("archive restore URL --store=default,shop")?;
    ensure!(run("archive restore URL")?.matches("unchanged").count() == 2);
    let client = |certificate| trial.client_of(trial.endpoints(), certificate);
    let [tenant, bank] = [STORE, "bank"].map(|name| root.in_store(name));
    let (tenant, bank) = (tenant?, bank?);
    let numbers = [number(&tenant).await?, number(&bank).await?];
    ensure!(numbers[0] == numbers[1] && numbers[0] >= least, "{numbers:?}, promised {least}");
    ensure!(tenant.read(Get::new("n")).await?.revision > last);
    ensure!(number(&client("new")?).await? == 1);
    let revoked = client(SHOP)?.with_timeout(Duration::from_secs(2));
    ensure!(revoked.get("n").await.is_err(), "revoked credentials work again");
    ensure!(client(NAMELESS)?.get("n").await.is_err(), "default has lost its users");
    ensure!(number(&client(NAMELESS)?.as_user(USER, PASSWORD)).await? == 9);
    root.revoke(LeaseId(7)).await?;
    ensure!(number(&root).await? == 0);
    let list = run("store list --json")?;
    for text in ["\"weight\":7", "\"archive_interval\":\"3s\"", "stores.localhost", "\"id\":21"] {
        ensure!(list.contains(text), "{text} is missing in {list}");
    }
    Ok(())
}
