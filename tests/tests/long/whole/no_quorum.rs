//! Checks that a member without a quorum gives each client at least what etcd would give it.

use anyhow::{Result, ensure};
use conclave_api::conclave::v1::{Part, TxnRequest, transactions_client::TransactionsClient};
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    self as pb, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    request_op,
};
use conclave_tests::access::{PASSWORD, ROOT, is_repeated, is_unsent};
use futures::{future::try_join_all, stream};
use serde_json::json;
use testbed::{Process, Speed, Stall, Work, elapsed, set_link_speed, set_speed};
use tokio::time::{sleep, timeout};

use crate::whole::{
    cluster::{Cluster, SECOND},
    go_client::{GoClient, KEY, Read, STALE},
    plain::{Watching, lock, of_key, read_like_go, start, unlock},
    service::keep_lease,
    sickness::Sickness::{CutOff, LosesLargePackets},
};

/// Kills all nodes but the first.
async fn lose_others(cluster: &Cluster) {
    for node in &cluster.nodes[1..] {
        node.kill();
        node.wait().await;
    }
}

fn start_others(cluster: &mut Cluster) {
    for node in 1..cluster.nodes.len() {
        cluster.nodes[node] = cluster.start_node(node, "");
    }
}

/// Cuts the first node off, and waits until it has noticed that.
async fn cut_off(cluster: &Cluster) {
    CutOff.begin(cluster, 0, 0, &Process::new("sickness"));
    sleep(5 * SECOND).await;
}

#[testbed::test]
async fn a_lease_and_a_watch_outlive_five_seconds_without_the_other_members() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, clients) = start(3, "raft", &directory).await?;
    let [named, default] = clients.map(|client| client.plain_at(0));
    let outage = async {
        let mut watches = [
            Watching::open(&named, of_key(KEY)).await?,
            Watching::open(&default, of_key(KEY)).await?,
        ];
        sleep(3 * SECOND).await;
        lose_others(&cluster).await;
        sleep(5 * SECOND).await;
        start_others(&mut cluster);
        for (client, watch) in [&named, &default].into_iter().zip(&mut watches) {
            client.put().await?;
            ensure!(watch.next().await?.events.len() == 1);
        }
        sleep(15 * SECOND).await;
        Ok(())
    };
    tokio::select! {
        outcome = outage => outcome,
        outcome = keep_lease(&named) => outcome,
        outcome = keep_lease(&default) => outcome,
    }
}

#[testbed::test]
async fn the_last_member_serves_weak_transactions_and_the_history() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, clients) = start(3, "paxos", &directory).await?;
    let written = [clients[0].put().await?, clients[1].put().await?];
    sleep(SECOND).await;
    lose_others(&cluster).await;
    sleep(5 * SECOND).await;
    for (client, start_revision) in clients.iter().zip(written) {
        for client in [client.only_at(0), client.plain_at(0)] {
            let range =
                pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
            let read = pb::RequestOp { request: Some(request_op::Request::RequestRange(range)) };
            let txn = client.request(pb::TxnRequest { success: vec![read], ..Default::default() });
            KvClient::new(client.channel()).txn(txn).await?;
            let history = pb::WatchCreateRequest { start_revision, ..of_key(KEY) };
            ensure!(Watching::open(&client, history).await?.next().await?.events.len() == 1);
            // As in etcd, a write waits for the timeout of requests.
            let began = elapsed();
            let error = client.put().await.err().map(|status| status.message().to_owned());
            ensure!(
                error.as_deref() == Some(EtcdError::TimeoutDueToConnectionLost.text()),
                "{error:?}"
            );
            ensure!(elapsed() - began >= 7 * SECOND);
        }
    }
    Ok(())
}

#[testbed::test]
async fn a_wait_for_a_lock_outlives_the_quorum_and_a_cancelled_one_leaves_no_key() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [client, _]) = start(3, "raft", &directory).await?;
    let plain = client.plain_at(0);
    let held = lock(&plain).await?;
    let cancelled = timeout(4 * SECOND, lock(&plain));
    let waiter = async {
        sleep(SECOND / 2).await;
        lock(&client.only_at(0)).await
    };
    let outage = async {
        sleep(SECOND).await;
        lose_others(&cluster).await;
        sleep(12 * SECOND).await;
        start_others(&mut cluster);
        unlock(&plain, held).await
    };
    let (cancelled, waited, unlocked) = tokio::join!(cancelled, waiter, outage);
    unlocked?;
    waited?;
    ensure!(cancelled.is_err(), "the wait ends by itself: {cancelled:?}");
    Ok(())
}

#[testbed::test]
async fn a_forwarded_wait_outlives_its_replica_and_the_quorum() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [client, _]) = start(4, "paxos", &directory).await?;
    cluster.must(&format!("node drain {} --wait", cluster.names[0])).await?;
    let plain = client.plain_at(0);
    let mut held = lock(&plain).await?;
    for lost in [[1, 2], [2, 3], [3, 1]] {
        let outage = async {
            sleep(SECOND).await;
            lost.iter().for_each(|node| cluster.nodes[*node].kill());
            sleep(12 * SECOND).await;
            lost.iter().for_each(|node| cluster.nodes[*node] = cluster.start_node(*node, ""));
            sleep(8 * SECOND).await;
            unlock(&plain, held).await
        };
        held = tokio::try_join!(lock(&plain), outage)?.0;
    }
    Ok(())
}

#[testbed::test]
async fn a_go_client_keeps_its_attempts_while_all_members_refuse() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(3, "raft", &directory).await?;
    cluster.links().for_each(|(from, to)| testbed::cut(from, to));
    sleep(5 * SECOND).await;
    let outage = async {
        sleep(15 * SECOND).await;
        testbed::heal();
    };
    let equal = try_join_all((0..8).map(|_| read_like_go(&client)));
    let attempts = tokio::join!(equal, outage).0?;
    ensure!(attempts.iter().all(|count| *count <= 15), "{attempts:?} attempts");
    Ok(())
}

/// etcd gives up a silent handshake after five seconds.
#[testbed::test]
async fn the_members_do_not_wait_long_for_handshakes_that_a_proxy_has_stalled() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [client, _]) = start(3, "raft", &directory).await?;
    let step = SECOND / 200;
    cluster.links().for_each(|(from, to)| set_link_speed(from, to, Speed::delay(step)));
    for _ in 0..800 {
        cluster.links().for_each(|(from, to)| testbed::stall(from, to, Stall::Proxy));
        sleep(step).await;
    }
    let began = elapsed();
    read_like_go(&client).await?;
    ensure!(elapsed() - began < 5 * SECOND, "the quorum returns after {:?}", elapsed() - began);
    Ok(())
}

#[testbed::test]
async fn a_member_that_is_cut_off_sends_only_go_clients_away() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, [_, default]) = start(3, "paxos", &directory).await?;
    let (mut go, plain) = (default.only_at(0), default.plain_at(0));
    let mut of_go = Watching::open(&go, of_key(KEY)).await?;
    let mut of_plain = Watching::open(&plain, of_key(KEY)).await?;
    // This stream keeps the Go client's connection open, so that the next call meets the GOAWAY.
    let mut sharing = go.clone();
    sharing.is_plain = true;
    let _open = Watching::open(&sharing, of_key(KEY)).await?;
    cut_off(&cluster).await;
    ensure!(of_go.next().await.is_err_and(|error| error.to_string().contains("quorum")));
    ensure!(go.read_once(STALE).await.is_err_and(|status| is_unsent(&status)), "no GOAWAY");

    // The member does not know this token.
    let mut elsewhere = default.only_at(1);
    elsewhere.log_in(ROOT).await?;
    go.token = elsewhere.token.clone();
    let began = elapsed();
    let read = go.read_once(Read::Serializable).await;
    ensure!(read.as_ref().is_err_and(is_repeated), "{read:?}");
    let list = go.request(pb::MemberListRequest { linearizable: true });
    let listed = ClusterClient::new(go.channel()).member_list(list).await;
    ensure!(listed.is_err_and(|status| is_repeated(&status)));
    let mut list = go.request(pb::RangeRequest { key: KEY.into(), ..Default::default() });
    list.metadata_mut().insert("hasleader", "true".parse()?);
    let listed = KvClient::new(go.channel()).range(list).await;
    ensure!(listed.is_err_and(|status| status.message() == EtcdError::NoLeader.text()));
    ensure!(elapsed() - began < SECOND / 5, "a first refusal takes {:?}", elapsed() - began);

    // `KeepAliveOnce` gives up if the refusal comes before it has sent its request.
    let began = elapsed();
    let late = stream::once(async {
        sleep(SECOND).await;
        pb::LeaseKeepAliveRequest { id: 7 }
    });
    let renewed = LeaseClient::new(go.channel()).lease_keep_alive(go.request(late)).await;
    ensure!(renewed.is_err_and(|status| is_repeated(&status)) && elapsed() - began >= SECOND);

    let healing = async {
        sleep(3 * SECOND).await;
        testbed::heal();
    };
    let written = tokio::join!(plain.put(), healing).0?;
    ensure!(of_plain.next().await?.header.is_some_and(|header| header.revision == written));
    Ok(())
}

/// Writes with a transaction across stores, and returns the revision.
async fn put_in_part(client: &GoClient) -> Result<i64> {
    let put = pb::PutRequest { key: KEY.into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
    let txn = client.request(TxnRequest { parts: vec![Part { success, ..Part::default() }] });
    let done = TransactionsClient::new(client.channel()).txn(txn).await?.into_inner();
    Ok(done.responses[0].header.unwrap_or_default().revision)
}

#[testbed::test]
async fn a_weak_read_has_a_write_that_another_replica_has_answered() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, clients) = start(3, "raft", &directory).await?;
    for (client, is_across) in clients.iter().flat_map(|it| [(it, false), (it, true)]) {
        let plain = client.plain_at(0);
        set_speed(cluster.nodes[0].machine(), Work::Apply, Speed::HANGS);
        testbed::retry("a write succeeds", async || client.only_at(1).put().await).await;
        sleep(5 * SECOND).await;
        let written = if is_across { put_in_part(&plain).await? } else { plain.put().await? };
        cut_off(&cluster).await;
        ensure!(plain.read_once(STALE).await?.revision < written, "the replica is not behind");
        let healing = async {
            sleep(SECOND).await;
            testbed::heal();
        };
        ensure!(tokio::join!(plain.read_once(Read::Serializable), healing).0?.revision >= written);
        sleep(30 * SECOND).await;
    }
    Ok(())
}

#[testbed::test]
async fn a_member_that_has_forwarded_reads_does_not_go_back_after_its_start() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, [_, default]) = start(3, "raft", &directory).await?;
    let login = json!({"name": ROOT, "password": PASSWORD});
    let login = cluster.post(0, "auth/authenticate", "Accept: */*", &login).await?;
    let token = format!("Authorization: {}", login["token"].as_str().unwrap_or_default());
    let read = json!({"key": "Z28=", "serializable": true});
    let plain = default.plain_at(0);
    set_speed(cluster.nodes[0].machine(), Work::Log, Speed::HANGS);
    for _ in 0..10 {
        testbed::retry("a write succeeds", async || default.only_at(1).put().await).await;
        sleep(SECOND / 2).await;
    }
    let shown = cluster.post(0, "kv/range", &token, &read).await?["header"]["revision"].clone();
    let shown: i64 = shown.as_str().unwrap_or_default().parse()?;
    cluster.nodes[0].kill();
    cluster.nodes[0].wait().await;
    testbed::heal();
    cut_off(&cluster).await;
    cluster.nodes[0] = cluster.start_node(0, "");
    let healing = async {
        sleep(10 * SECOND).await;
        testbed::heal();
    };
    let reading = async || plain.read_once(Read::Serializable).await;
    let first = tokio::join!(testbed::retry("a weak read succeeds", reading), healing).0;
    ensure!(first.revision >= shown, "{} follows {shown}", first.revision);
    Ok(())
}

/// With a wrong MTU, etcd serves small calls as usual.
#[testbed::test]
async fn a_member_with_a_bad_link_serves_the_clients_that_have_no_other() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, clients) = start(3, "raft", &directory).await?;
    LosesLargePackets.begin(&cluster, 0, 0, &Process::new("sickness"));
    sleep(10 * SECOND).await;
    ensure!(!cluster.passes_readyz(0).await, "the member has not noticed its link");
    for client in &clients {
        for client in [client.plain_at(0), client.only_at(0)] {
            timeout(2 * SECOND, client.put()).await??;
        }
    }
    Ok(())
}

#[testbed::test]
async fn a_watch_that_requires_a_leader_ends_only_without_one() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, clients) = start(3, "paxos", &directory).await?;
    let mut watches = Vec::new();
    for client in &clients {
        watches.push(Watching::open_with(&client.plain_at(0), of_key(KEY), true).await?);
    }
    LosesLargePackets.begin(&cluster, 0, 0, &Process::new("sickness"));
    sleep(15 * SECOND).await;
    ensure!(!cluster.passes_readyz(0).await, "the member has not noticed its link");
    for (client, watch) in clients.iter().zip(&mut watches) {
        client.only_at(1).put().await?;
        ensure!(watch.next().await?.events.len() == 1);
    }
    testbed::heal();
    // The named store falls asleep.
    sleep(90 * SECOND).await;
    cut_off(&cluster).await;
    for watch in &mut watches {
        let end = timeout(SECOND, watch.next()).await?;
        ensure!(end.is_err_and(|error| error.to_string().contains(EtcdError::NoLeader.text())));
    }
    Ok(())
}
