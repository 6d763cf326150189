//! Sends short requests whose answers would have more than a gigabyte.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_api::{
    conclave::v1::{
        self as pb, stores_client::StoresClient, transactions_client::TransactionsClient,
    },
    etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op},
};
use conclave_tests::solo::Solo;
use tonic::{Code, Request, Status};

fn put(key: &str, bytes: usize) -> RequestOp {
    let (key, value) = (key.to_owned().into(), vec![7; bytes].into());
    RequestOp { request: Some(Op::RequestPut(PutRequest { key, value, ..PutRequest::default() })) }
}

fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

fn lists(range: RangeRequest) -> Vec<RequestOp> {
    vec![RequestOp { request: Some(Op::RequestRange(range)) }; 127]
}

fn txn(success: Vec<RequestOp>) -> Request<TxnRequest> {
    Request::new(TxnRequest { success, ..TxnRequest::default() })
}

fn code<T>(outcome: Result<T, Status>) -> Code {
    outcome.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_answers_use_bounded_memory_and_their_writes_take_effect() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let (mut kv, channel) = (solo.client()?, solo.channel(Duration::from_secs(60))?);
    let create = pb::CreateRequest { name: "anchor".to_owned(), ..pb::CreateRequest::default() };
    StoresClient::new(channel.clone()).create(create).await?;
    let across = async |parts: Vec<(&str, Vec<RequestOp>)>| {
        let part = |(store, success): (&str, _)| pb::Part {
            store: store.to_owned(),
            success,
            ..pb::Part::default()
        };
        let parts = parts.into_iter().map(part).collect();
        TransactionsClient::new(channel.clone()).txn(pb::TxnRequest { parts }).await
    };
    for at in 0..10 {
        kv.txn(txn(vec![put(&format!("k{at}"), 1 << 20)])).await?;
    }
    across(vec![("anchor", vec![put("k", 1 << 20)])]).await?;
    let huge = |key| [lists(range("k", "l")), vec![put(key, 1)]].concat();
    let named = || {
        let mut request = txn(huge("a"));
        request.metadata_mut().insert("conclave-request-id", format!("{:032x}-1", 1).parse()?);
        anyhow::Ok(request)
    };

    // These answers are short, but each sort reads all values.
    kv.txn(txn(lists(RangeRequest { sort_target: 4, keys_only: true, ..range("k", "l") }))).await?;
    assert_eq!(code(kv.txn(txn(lists(range("k", "l")))).await), Code::ResourceExhausted);
    let applied = [
        code(kv.txn(txn(huge("b"))).await),
        code(across(vec![("default", huge("c")), ("anchor", vec![put("c", 1)])]).await),
        code(across(vec![("default", vec![put("d", 1)]), ("anchor", huge("d"))]).await),
        code(kv.txn(named()?).await),
    ];
    assert_eq!(applied, [Code::AlreadyExists; 4]);
    let peak = solo.peak_resident_bytes()? >> 20;
    ensure!(peak < 1_000, "{peak} MiB");

    solo.kill()?;
    solo.restart()?;
    let mut kv = solo.client()?;
    assert_eq!(code(kv.txn(named()?).await), Code::AlreadyExists);
    let written = kv.range(range("a", "e")).await?.into_inner().kvs;
    assert_eq!(written.iter().map(|kv| kv.version).collect::<Vec<_>>(), [1; 4]);
    let peak = solo.peak_resident_bytes()? >> 20;
    ensure!(peak < 250, "{peak} MiB for the replay of the log");
    Ok(())
}
