//! Tests the limits where a write enters. Neither `alarm disarm` nor the pause for
//! `compact_rev_key` lifts them.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use conclave_api::conclave::v1::{
    self as pb, CreateRequest, stores_client::StoresClient, transactions_client::TransactionsClient,
};
use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, alarm_request::AlarmAction, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, request_op,
};
use conclave_api::v3lockpb::{LockRequest, lock_client::LockClient};
use conclave_client::{Client, EtcdError, Put, Txn};
use conclave_platform::net::TcpStream;
use conclave_tests::requests::{exchange, page};
use testbed::{Speed, Work, eventually, fill_disk, set_speed};
use tokio::time::sleep;
use tonic::{Code, Request, Status, transport::Channel};

use crate::client::servers::Servers;

const STORE: &str = "tenant";
const QUOTA_BYTES: u64 = 1 << 20;
const VALUE_BYTES: usize = 100_000;
const TICK: Duration = Duration::from_millis(100);

/// Creates the store, and returns a client of it.
async fn create(servers: &Servers) -> Result<Client> {
    let name = STORE.to_owned();
    let create = CreateRequest { name, quota_bytes: QUOTA_BYTES, ..CreateRequest::default() };
    servers.client()?.put("ready", "").await?;
    StoresClient::new(servers.way(0)?).create(create).await?;
    Ok(servers.client()?.in_store(STORE)?)
}

/// Writes new keys until the store refuses one.
async fn fill(client: &Client) -> Result<()> {
    for key in 0..100 {
        match client.put(format!("key-{key}"), vec![1; VALUE_BYTES]).await {
            Ok(_) => sleep(TICK).await,
            Err(error) if error.is(EtcdError::NoSpace) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
    bail!("the store is never full")
}

fn in_store<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("conclave-store", STORE.parse().unwrap());
    request
}

fn small_put() -> PutRequest {
    PutRequest { key: "small".into(), ..PutRequest::default() }
}

fn with_id<T>(message: T, client: u64, sequence: u64) -> Request<T> {
    let mut request = in_store(message);
    let id = format!("{client:032x}-{sequence}");
    request.metadata_mut().insert("conclave-request-id", id.parse().unwrap());
    request
}

fn put_with_id(sequence: u64) -> Request<PutRequest> {
    with_id(small_put(), 7, sequence)
}

fn put_across() -> pb::TxnRequest {
    let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(small_put())) }];
    let parts = ["default", STORE].map(|store| pb::Part {
        store: store.to_owned(),
        success: success.clone(),
        ..pb::Part::default()
    });
    pb::TxnRequest { parts: parts.into() }
}

/// Waits until the store has the alarm, and ends it.
async fn disarm(way: &Channel) -> Result<()> {
    let alarm = async |action: AlarmAction, member_id| {
        let alarm = AlarmType::Nospace.into();
        let request = in_store(AlarmRequest { action: action.into(), member_id, alarm });
        anyhow::Ok(MaintenanceClient::new(way.clone()).alarm(request).await?.into_inner().alarms)
    };
    eventually(async || Ok(!alarm(AlarmAction::Get, 0).await?.is_empty())).await?;
    for active in alarm(AlarmAction::Get, 0).await? {
        alarm(AlarmAction::Deactivate, active.member_id).await?;
    }
    Ok(())
}

#[track_caller]
fn assert_no_space<T: std::fmt::Debug>(outcome: Result<T, Status>) {
    let status = outcome.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains(EtcdError::NoSpace.text()), "{status}");
}

/// One of the four members has no replica of the store, and forwards the calls.
#[testbed::test]
async fn no_write_enters_a_full_store_after_a_disarm() -> Result<()> {
    let servers = Servers::with_flags(4, &[])?;
    let client = create(&servers).await?;
    let lease = client.lease(Duration::from_secs(600)).await?;
    let applied = KvClient::new(servers.way(0)?).put(put_with_id(1)).await?.into_inner();
    fill(&client).await?;
    let revision = client.seen();
    let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(small_put())) }];
    for server in 0..4 {
        let way = servers.way(server)?;
        let mut kv = KvClient::new(way.clone());
        disarm(&way).await?;
        assert_no_space(kv.put(in_store(small_put())).await);
        disarm(&way).await?;
        assert_no_space(kv.put(put_with_id(2)).await);
        disarm(&way).await?;
        let repeated = kv.put(put_with_id(1)).await?.into_inner();
        assert_eq!(repeated.header.unwrap().revision, applied.header.unwrap().revision);
        disarm(&way).await?;
        let txn = TxnRequest { success: success.clone(), ..TxnRequest::default() };
        assert_no_space(kv.txn(in_store(txn)).await);
        disarm(&way).await?;
        let grant = in_store(LeaseGrantRequest { ttl: 60, id: 0 });
        assert_no_space(LeaseClient::new(way.clone()).lease_grant(grant).await);
        disarm(&way).await?;
        let lock = in_store(LockRequest { name: "lock".into(), lease: lease.id().0 });
        assert_no_space(LockClient::new(way.clone()).lock(lock).await);
        disarm(&way).await?;
        assert_no_space(TransactionsClient::new(way.clone()).txn(put_across()).await);
        disarm(&way).await?;
        let post = format!(
            "POST /v3/kv/put HTTP/1.0\r\nconclave-store: {STORE}\r\ncontent-length: 14\r\n\r\n\
             {{\"key\":\"aw==\"}}"
        );
        let answer = exchange(TcpStream::connect(address(&servers, server)).await?, &post).await?;
        ensure!(answer.contains(EtcdError::NoSpace.text()), "{answer}");
    }
    client.get("small").await?;
    assert_eq!(client.seen(), revision);

    // A deletion and a compaction make room, and the refused request can then succeed.
    disarm(&servers.way(0)?).await?;
    for key in 0..8 {
        ensure!(client.delete(format!("key-{key}")).await?);
    }
    client.compact(client.seen()).await?;
    let kv = KvClient::new(servers.way(0)?);
    eventually(async || Ok(kv.clone().put(put_with_id(2)).await.is_ok())).await
}

fn address(servers: &Servers, server: usize) -> String {
    servers.cluster.servers()[server].endpoint().replace("http://", "")
}

#[testbed::test]
async fn a_higher_quota_admits_writes_after_a_disarm_and_refusals_are_counted() -> Result<()> {
    let servers = Servers::one()?;
    let client = create(&servers).await?;
    fill(&client).await?;
    let way = servers.way(0)?;
    disarm(&way).await?;
    assert_no_space(KvClient::new(way.clone()).put(in_store(small_put())).await);
    let line = format!("conclave_store_refusals_total{{store=\"{STORE}\",limit=\"quota\"}} 2");
    eventually(async || Ok(page(address(&servers, 0), "/metrics").await?.contains(&line))).await?;

    disarm(&way).await?;
    let quota_bytes = Some(2 * QUOTA_BYTES);
    let set = pb::SetRequest { name: STORE.to_owned(), quota_bytes, ..pb::SetRequest::default() };
    StoresClient::new(way).set(set).await?;
    client.put("small", "1").await?;
    Ok(())
}

#[testbed::test]
async fn the_pause_for_kubernetes_admits_no_other_write_and_needs_compactions() -> Result<()> {
    let servers = Servers::one()?;
    let client = create(&servers).await?;
    fill(&client).await?;
    let announce = async || {
        sleep(11 * TICK).await;
        client.txn(Txn::new().then(Put::new("compact_rev_key", "0"))).await
    };
    for _ in 0..32 {
        let writing = async {
            sleep(11 * TICK).await;
            for _ in 0..8 {
                let outcome = client.put("small", "1").await;
                assert!(outcome.is_err_and(|error| error.is(EtcdError::NoSpace)));
            }
        };
        tokio::join!(announce(), writing).0?;
    }
    ensure!(announce().await.is_err_and(|error| error.is(EtcdError::NoSpace)));
    client.compact(client.seen()).await?;
    announce().await?;
    Ok(())
}

/// The client writes much faster than the leader measures the store.
#[testbed::test]
async fn the_first_fill_stops_a_sixteenth_above_the_quota() -> Result<()> {
    const SMALL_BYTES: u64 = 10_000;
    for server in 0..3 {
        let servers = Servers::three()?;
        create(&servers).await?;
        let client = servers.client_of(server)?.in_store(STORE)?;
        let mut stored_bytes = 0;
        let refusal = loop {
            match client.put(stored_bytes.to_string(), vec![1; SMALL_BYTES as usize]).await {
                Ok(_) => stored_bytes += SMALL_BYTES,
                Err(error) => break error,
            }
            ensure!(stored_bytes <= QUOTA_BYTES / 16 * 17 + SMALL_BYTES, "{stored_bytes} bytes");
        };
        ensure!(refusal.is(EtcdError::NoSpace), "{refusal}");
        ensure!(stored_bytes > QUOTA_BYTES / 16 * 15, "only {stored_bytes} bytes");
        // The leader still raises the alarm.
        disarm(&servers.way(server)?).await?;
    }
    Ok(())
}

#[testbed::test]
async fn compacted_data_that_waits_for_its_removal_stops_no_write() -> Result<()> {
    if conclave_platform::is_system() {
        return Ok(());
    }
    let servers = Servers::one()?;
    let client = create(&servers).await?;
    for _ in 0..9 {
        client.put("k", vec![1; VALUE_BYTES]).await?;
    }
    set_speed(servers.cluster.servers()[0].name(), Work::State, Speed::HANGS);
    client.compact(client.seen()).await?;
    for _ in 0..4 {
        client.put("k", vec![1; VALUE_BYTES]).await?;
    }
    set_speed(servers.cluster.servers()[0].name(), Work::State, Speed::default());
    Ok(())
}

#[testbed::test]
async fn a_transaction_across_stores_waits_for_the_room_of_a_compaction() -> Result<()> {
    if conclave_platform::is_system() {
        return Ok(());
    }
    let servers = Servers::one()?;
    let client = create(&servers).await?;
    fill(&client).await?;
    let machine = servers.cluster.servers()[0].name();
    set_speed(machine, Work::State, Speed::HANGS);
    for key in 0..8 {
        client.delete(format!("key-{key}")).await?;
    }
    client.compact(client.seen()).await?;
    let way = servers.way(0)?;
    disarm(&way).await?;
    let freeing = async {
        sleep(5 * TICK).await;
        set_speed(machine, Work::State, Speed::default());
    };
    let mut transactions = TransactionsClient::new(way);
    tokio::join!(transactions.txn(put_across()), freeing).0?;
    Ok(())
}

/// The store keeps the answer of each request with an id, although the request changes no key.
#[testbed::test]
async fn a_full_store_keeps_only_a_limited_amount_of_answers() -> Result<()> {
    const ANSWER_BYTES: u64 = 4_000;
    let servers = Servers::one()?;
    let client = create(&servers).await?;
    client.put("read", vec![1; ANSWER_BYTES as usize]).await?;
    fill(&client).await?;
    let delete = DeleteRangeRequest { key: "missing".into(), ..DeleteRangeRequest::default() };
    let read = RangeRequest { key: "read".into(), ..RangeRequest::default() };
    let operations =
        [request_op::Request::RequestDeleteRange(delete), request_op::Request::RequestRange(read)];
    let success = operations.map(|request| RequestOp { request: Some(request) }).into();
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let mut kv = KvClient::new(servers.way(0)?);
    let mut senders = 0;
    while kv.txn(with_id(txn.clone(), senders + 1, 1)).await.is_ok() {
        senders += 1;
        ensure!(senders * ANSWER_BYTES <= 1 << 20, "the store keeps {senders} answers");
    }
    ensure!(senders > 200, "the store keeps only {senders} answers");
    disarm(&servers.way(0)?).await?;
    assert_no_space(kv.txn(with_id(txn.clone(), senders + 1, 1)).await);
    kv.txn(with_id(txn.clone(), 1, 1)).await?;
    kv.txn(in_store(txn.clone())).await?;

    // The client sends ids too, and can still make room.
    for key in 0..8 {
        ensure!(client.delete(format!("key-{key}")).await?);
    }
    client.compact(client.seen()).await?;
    let quota_bytes = Some(4 * QUOTA_BYTES);
    let set = pb::SetRequest { name: STORE.to_owned(), quota_bytes, ..pb::SetRequest::default() };
    StoresClient::new(servers.way(0)?).set(set).await?;
    eventually(async || Ok(kv.txn(with_id(txn.clone(), senders + 1, 1)).await.is_ok())).await
}

#[testbed::test]
async fn a_disarm_admits_no_write_to_a_full_disk() -> Result<()> {
    if conclave_platform::is_system() {
        return Ok(());
    }
    let servers = Servers::one()?;
    create(&servers).await?;
    let way = servers.way(0)?;
    let mut kv = KvClient::new(way.clone());
    fill_disk(servers.cluster.servers()[0].name());
    eventually(async || Ok(kv.put(in_store(small_put())).await.is_err())).await?;
    let action = AlarmAction::Activate.into();
    let raise = AlarmRequest { action, member_id: 1, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::new(way.clone()).alarm(in_store(raise)).await?;
    disarm(&way).await?;
    let refusal = kv.put(in_store(small_put())).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: no space left on the member's disk");
    Ok(())
}
