//! Uses rewinds and restores as an operator would after a mistake. The clusters have TLS and users.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::{
    conclave::v1::{self as pb, transactions_client::TransactionsClient},
    etcdserverpb::{AuthRoleAddRequest, AuthRoleListRequest, auth_client::AuthClient},
};
use conclave_client::{Client, Get, MultiTxn, Put, Txn};
use conclave_tests::{
    access::{DEFAULT, NAMELESS, PASSWORD, STORE, USER},
    archive::Operator,
    solo::Solo,
    trial::{Setup, Trial},
};
use testbed::{retry, until};
use tokio::time::{Instant, sleep};
use xtask::server::Launch;

use super::archive::{PATIENCE, SHOP, fails, number, start};

/// The `cluster_id` of a store. All running nodes must report the same one.
async fn cluster_id(trial: &Trial, store: &str, nodes: &[usize]) -> Result<u64> {
    let mut ids = BTreeSet::new();
    for node in nodes {
        let status = retry("a status", async || trial.status_of(*node, store).await).await;
        ids.insert(status.header.context("a header")?.cluster_id);
    }
    ensure!(ids.len() == 1, "{store} has the ids {ids:x?}");
    ids.pop_first().context("a node")
}

/// The number of voting replicas, and the number of all replicas in the catalog.
async fn replicas(trial: &Trial, store: &str) -> Result<(usize, usize)> {
    let mut request = pb::ListTenantsRequest::default();
    request.name = store.to_owned();
    let list = |way, request| async move {
        pb::tenants_client::TenantsClient::new(way).list(request).await
    };
    let tenant = trial.client()?.ask(request, list).await?.tenants.pop().context("a store")?;
    let all = tenant.store.context("a store")?.replicas.len();
    Ok((all - tenant.arriving_nodes.len(), all))
}

/// Reads until `other` ends. Fails after an error that clients do not retry.
async fn while_reading<T>(store: &Client, other: impl Future<Output = Result<T>>) -> Result<T> {
    let (store, has_ended) = (store.clone(), Arc::new(AtomicBool::new(false)));
    let ends = Arc::clone(&has_ended);
    let reading = tokio::spawn(async move {
        let mut longest = Duration::ZERO;
        while !ends.load(Relaxed) {
            let began = Instant::now();
            store.get("n").await.context("a read during the rewind")?;
            longest = longest.max(began.elapsed());
            sleep(Duration::from_millis(20)).await;
        }
        println!("the longest read took {longest:.0?}");
        anyhow::Ok(())
    });
    let outcome = other.await;
    has_ended.store(true, Relaxed);
    reading.await??;
    outcome
}

/// A moment between the earlier writes and the later ones.
pub(super) async fn moment() -> conclave_archive::Time {
    sleep(Duration::from_millis(400)).await;
    let time = Operator::now();
    sleep(Duration::from_millis(100)).await;
    time
}

#[testbed::test]
async fn a_rewind_begins_a_timeline_and_loses_nothing_from_before_its_moment() -> Result<()> {
    let operator = Operator::new()?;
    let (trial, [tenant, bank]) = start(&operator).await?;
    let (run, all) = (|words: &str| operator.run(&trial, words), [0, 1, 2, 3]);
    let shop = trial.client_of(trial.endpoints(), SHOP)?.with_timeout(PATIENCE);
    operator.archived(&trial, "shop,tenant,bank").await?;
    let of_cluster = cluster_id(&trial, DEFAULT, &all).await?;
    let of_old_bank = cluster_id(&trial, "bank", &all).await?;

    // No regular upload has the good write.
    run("store set bank --archive-interval=24h")?;
    sleep(Duration::from_millis(2100)).await;
    bank.put("n", "1").await?;
    let time = moment().await;
    bank.put("n", "2").await?;
    let said = while_reading(&bank, async {
        run(&format!("archive rewind URL --store=bank --at={time}"))
    })
    .await?;
    ensure!(replicas(&trial, "bank").await? == (3, 3), "one node alone acknowledges writes");
    ensure!(number(&bank).await? == 1, "the rewind has lost a good write");
    ensure!(!said.contains("restart"), "{said}");
    run("store create later")?;
    let mut ids = Vec::new();
    for store in [DEFAULT, STORE, "bank", "later"] {
        ids.push(cluster_id(&trial, store, &all).await?);
    }
    ensure!(ids[0] == of_cluster && BTreeSet::from_iter(&ids).len() == 4, "{ids:x?}");
    ensure!(!ids.contains(&of_old_bank), "{ids:x?}");
    let part = |store: &str| pb::Part { store: store.to_owned(), ..Default::default() };
    let request = pb::TxnRequest { parts: [DEFAULT, STORE, "bank", "later"].map(part).into() };
    let mut transactions = TransactionsClient::new(trial.target(3, DEFAULT).channel(PATIENCE)?);
    let parts = transactions.txn(request).await?.into_inner().responses;
    ensure!(parts.iter().flat_map(|part| part.header).map(|header| header.cluster_id).eq(ids));

    // The same words are no repetition after new writes.
    shop.put("n", "1").await?;
    let rewind = "archive rewind URL --store=shop --at=latest";
    while_reading(&shop, async { run(rewind) }).await?;
    ensure!(run(rewind)?.contains("unchanged"));
    let copy = "archive copy URL copy --store=shop --at=latest";
    ensure!(run(copy)?.contains("copied") && run(copy)?.contains("unchanged"));
    shop.put("n", "2").await?;
    fails(run(copy), "exists already")?;
    ensure!(run(rewind)?.contains("rewound") && number(&shop).await? == 2);

    // A snapshot can replace the data too, and the credentials stay.
    run("archive export URL shop.db --store=shop --revision=2")?;
    let last = shop.read(Get::new("n")).await?.revision;
    while_reading(&shop, async { run("store replace shop shop.db") }).await?;
    ensure!(number(&shop).await? == 1 && shop.read(Get::new("n")).await?.revision > last);
    fails(run("store replace none shop.db"), "no store")?;

    // One store alone would tear a transaction.
    let time = moment().await;
    let part = || Txn::new().then(Put::new("n", "7"));
    MultiTxn::new().part(&tenant, part()).part(&bank, part()).run().await?;
    tenant.get("n").await?;
    let later = moment().await;
    let rewind = |stores: &str| run(&format!("archive rewind URL --store={stores} --at={time}"));
    fails(rewind("bank"), "--store=bank,tenant")?;
    fails(rewind("tenant"), "--store=tenant,bank")?;
    ensure!(number(&bank).await? == 7);
    ensure!(rewind("bank --tear-transactions")?.contains("transactions with tenant"));
    rewind("tenant")?;
    ensure!([number(&tenant).await?, number(&bank).await?] == [0, 1]);
    let undo = |stores: &str| run(&format!("archive rewind URL --store={stores} --at={later}"));
    fails(undo("bank"), "--store=bank,tenant")?;
    undo("bank,tenant")?;
    ensure!([number(&tenant).await?, number(&bank).await?] == [7, 7]);
    Ok(())
}

#[testbed::test]
async fn a_lost_store_names_its_last_partner_and_repeats_no_revision() -> Result<()> {
    let operator = Operator::new()?;
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    operator.run(&trial, "store create bank --replicas=1 --archive-interval=24h")?;
    let root = trial.client()?.with_timeout(PATIENCE);
    let (tenant, bank) = (root.in_store(STORE)?, root.in_store("bank")?);
    bank.put("n", "1").await?;
    operator.run(&trial, "snapshot save bank.db --store=bank")?;
    operator.run(&trial, "store replace bank bank.db")?;
    trial.wait_for_moves().await?;
    operator.run(&trial, "archive copy URL none --store=bank --at=latest --dry-run")?;
    let part = || Txn::new().then(Put::new("n", "7"));
    MultiTxn::new().part(&tenant, part()).part(&bank, part()).run().await?;
    ensure!(number(&tenant).await? == 7);
    let (last, node) = (bank.read(Get::new("n")).await?.revision, trial.replicas("bank").await?[0]);
    trial.cluster.servers_mut()[node].kill()?;
    let rewind = "archive rewind URL --store=bank --at=latest --force";
    fails(operator.run(&trial, rewind), "--store=bank,tenant")?;
    operator.run(&trial, "store replace bank bank.db --force --old-users")?;
    ensure!(bank.read(Get::new("n")).await?.revision > last);
    Ok(())
}

#[testbed::test]
async fn a_rewind_goes_on_while_a_member_is_down_and_says_what_is_missing() -> Result<()> {
    let said = rewind_while_a_member_is_down(3).await?;
    ensure!(said.contains("without 1 of"), "{said}");
    Ok(())
}

#[testbed::test]
async fn a_rewind_takes_a_drained_node_rather_than_lack_a_replica() -> Result<()> {
    let said = rewind_while_a_member_is_down(4).await?;
    ensure!(!said.contains("without"), "{said}");
    Ok(())
}

/// A fourth node is drained. Returns what the command has printed.
async fn rewind_while_a_member_is_down(nodes: usize) -> Result<String> {
    let operator = Operator::new()?;
    let setup = operator.setup(Setup { nodes: (nodes == 3).then_some(3), ..Setup::default() });
    let mut trial = Trial::start(&setup).await?;
    operator.run(&trial, "store create bank")?;
    let bank = trial.client()?.in_store("bank")?.with_timeout(PATIENCE);
    bank.put("n", "1").await?;
    let time = operator.archived(&trial, "bank").await?;
    bank.put("n", "2").await?;
    let old_id = cluster_id(&trial, "bank", &[0]).await?;
    trial.cluster.servers_mut()[1].kill()?;
    ensure!(number(&bank).await? == 2);
    let endpoints = trial.endpoints()[..3].join(",");
    let words = format!("archive rewind URL --store=bank --at={time} --endpoints={endpoints}");
    let said = operator.run(&trial, &words)?;
    ensure!(!said.contains("restart"), "{said}");
    ensure!(number(&bank).await? == 1 && replicas(&trial, "bank").await?.0 >= nodes - 1);
    ensure!(cluster_id(&trial, "bank", &[0, 2]).await? != old_id);
    Ok(said)
}

#[testbed::test]
async fn a_restore_spares_a_cluster_in_service_and_keeps_a_standby_closed() -> Result<()> {
    let (operator, source) = (Operator::new()?, Solo(Launch::nodes(1).start()?));
    let from = source.0.endpoints().join(",");
    Client::connect([&*from])?.put("n", "5").await?;
    let mut staging = Trial::start(&operator.setup(Setup::default())).await?;
    let create = format!("store create standby --from={from}");
    let follower = operator.start(&staging, &create)?;
    let is_closed = async |trial: &Trial| {
        let standby = trial.client()?.in_store("standby")?.with_timeout(PATIENCE);
        let found = standby.read(Get::new("n")).await?;
        ensure!(found.revision.0 == 2, "the standby has left the revisions of its source");
        fails(standby.put("n", "6").await.map_err(Into::into), "read-only")
    };
    operator.archived(&staging, "standby").await?;
    drop(follower);
    let said = operator.run(&staging, "archive rewind URL --store=standby --at=latest")?;
    is_closed(&staging).await?;
    ensure!(said.contains("still a standby"), "{said}");
    operator.run(&staging, "archive export URL one.db --store=standby --at=latest")?;
    fails(operator.run(&staging, "store replace standby one.db"), "store promote")?;
    operator.run(&staging, "store close-default")?;
    operator.archived(&staging, "standby,tenant,default").await?;
    let before = cluster_id(&staging, DEFAULT, &[0]).await?;

    // Production has a user that staging lacks, and no key in `default`.
    let production = Trial::start(&Setup { nodes: Some(3), ..Setup::default() }).await?;
    let role = AuthRoleAddRequest { name: "own".to_owned() };
    let mut auth = AuthClient::new(production.target(0, DEFAULT).channel(PATIENCE)?);
    auth.role_add(role).await?;
    let listed = operator.run(&production, "store list --json")?;
    let refused = operator.run(&production, "archive restore URL");
    let roles = auth.role_list(AuthRoleListRequest {}).await?;
    ensure!(roles.get_ref().roles.contains(&"own".to_owned()), "production has lost its users");
    fails(refused, "--replace-users")?;
    fails(operator.run(&production, "archive restore URL --force"), "--replace-users")?;
    let histories = fs::read_dir(operator.path("archive"))?.flatten().map(|it| it.file_name());
    let history = histories.max_by_key(|name| name.len()).context("a history")?;
    let rewind =
        format!("archive rewind URL --store=tenant --at=latest --history={}", history.display());
    fails(operator.run(&production, &rewind), "--other-cluster")?;
    ensure!(operator.run(&production, "store list --json")? == listed);
    // A single store can move there. It brings no rule for the other clients.
    operator.run(&production, "archive restore URL --store=standby")?;
    is_closed(&production).await?;
    production
        .client_of(production.endpoints(), NAMELESS)?
        .as_user(USER, PASSWORD)
        .get("n")
        .await?;
    drop(production);

    staging.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())?;
    staging.nodes().try_for_each(|node| fs::remove_dir_all(staging.data_dir(node)))?;
    staging.restart_ended()?;
    ensure!(cluster_id(&staging, DEFAULT, &[0]).await? == before, "the test needs the same id");
    operator.run(&staging, "archive restore URL")?;
    is_closed(&staging).await?;
    let mut ids = BTreeSet::from([before]);
    for store in [DEFAULT, STORE] {
        ensure!(
            ids.insert(cluster_id(&staging, store, &[0, 1, 2, 3]).await?),
            "{store} keeps its id"
        );
    }
    ensure!(operator.run(&staging, "archive restore URL")?.matches("unchanged").count() == 3);
    operator.run(&staging, "status")?;
    Ok(())
}

#[testbed::test]
async fn a_store_that_a_forced_cluster_has_lost_is_reported_and_returns() -> Result<()> {
    let operator = Operator::new()?;
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    operator.run(&trial, "store create shop --credentials=shop --replicas=1")?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    trial.client_of(trial.endpoints(), SHOP)?.put("n", "1").await?;
    operator.archived(&trial, SHOP).await?;
    let survivor = usize::from(trial.replicas(SHOP).await? == [0]);
    trial.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())?;
    trial.cluster.servers_mut()[survivor].add_flag("--force-new-cluster");
    trial.cluster.servers_mut()[survivor].add_flag("--give-up-stores=shop");
    trial.cluster.servers_mut()[survivor].restart()?;

    let endpoint = trial.endpoints().swap_remove(survivor);
    let run = |words: &str| operator.run(&trial, &format!("{words} --endpoints={endpoint}"));
    let histories = || {
        operator
            .run(&trial, "archive list URL --json")
            .map(|list| list.matches("(catalog)").count())
    };
    until("the store is deleted", async || {
        run("store list").is_ok_and(|list| list.contains("deleted"))
    })
    .await;
    let list = run("store list")?;
    ensure!(!list.contains("deleted until"), "no time removes a lost store: {list}");
    fs::write(operator.path("stores.yaml"), "stores: [{name: shop}]")?;
    fails(run("store apply -f stores.yaml"), "if its replicas are lost")?;
    for step in ["store list", "store create shop", "store delete shop"] {
        run(step)?;
        fails(run("status"), "All replicas are lost")?;
    }
    retry("the new store is purged", async || run("store purge 18")).await;
    until("a new history", async || histories().is_ok_and(|count| count == 2)).await;
    run("archive rewind URL --store=shop --at=latest --force")?;
    ensure!(number(&trial.client_of(vec![endpoint.clone()], SHOP)?).await? == 1);
    let status = run("status").unwrap_or_else(|error| error.to_string());
    ensure!(!status.contains("are lost"), "{status}");
    let list = run("store list")?;
    ensure!(list.contains("deleted until"), "the replaced store expires: {list}");
    Ok(())
}

/// One node is enough, because only the files of the back-ups matter.
#[testbed::test]
async fn a_standby_from_a_back_up_stays_closed() -> Result<()> {
    let (operator, source) = (Operator::new()?, Solo(Launch::nodes(1).start()?));
    let from = source.0.endpoints().join(",");
    Client::connect([&*from])?.put("n", "5").await?;
    let directory = format!("--backup-dir={}", operator.path("lost").display());
    let flags = vec![directory, "--backup-interval=1s".to_owned()];
    let lost = Trial::start(&Setup { nodes: Some(1), flags, ..Setup::default() }).await?;
    let _follower = operator.start(&lost, &format!("store create standby --from={from}"))?;
    let new = Trial::start(&Setup { nodes: Some(1), ..Setup::default() }).await?;
    let (standby, began) = (new.client()?.in_store("standby")?, Instant::now());
    while standby.get("n").await.is_err() {
        let said = operator.run(&new, "store restore lost --bump-revision=1000");
        ensure!(began.elapsed() < PATIENCE, "{said:?}");
        sleep(Duration::from_millis(300)).await;
    }
    ensure!(standby.read(Get::new("n")).await?.revision.0 == 2);
    fails(standby.put("n", "6").await.map_err(Into::into), "read-only")
}
