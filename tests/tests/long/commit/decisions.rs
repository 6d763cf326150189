//! Tests the decision log that stores its decisions in a Conclave cluster. This log must pass the
//! conformance tests for decision logs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_client::Client;
use conclave_commit::{
    ConclaveLog, conformance,
    twopc::{
        DecisionLog, Epoch, LogError, LogRefusal, Outcome, ParticipantId, Proposal, TxnId, Verdict,
    },
};
use conclave_tests::solo::Solo;

#[tokio::test(flavor = "multi_thread")]
async fn the_decision_log_on_a_conclave_node_conforms() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = tokio::task::block_in_place(|| Solo::start(dir.path()))?;
    let endpoint = format!("127.0.0.1:{}", node.ports().client);
    let logs = AtomicU32::new(0);
    conformance::decision_log(&|| {
        let (endpoint, prefix) =
            (endpoint.clone(), format!("{{log {}}}/", logs.fetch_add(1, Relaxed)));
        Box::new(move || {
            let client = Client::connect([endpoint.clone()]).expect("an endpoint");
            let log: Arc<dyn DecisionLog> =
                Arc::new(ConclaveLog::new(client, prefix.clone(), Duration::from_secs(10)));
            Box::pin(std::future::ready(log))
        })
    })
    .await;
    Ok(())
}

/// If the cluster refuses a decision, the coordinator must abort instead of retrying forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_decision_that_the_cluster_refuses_becomes_an_abort() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = ["--max-request-bytes=4096".to_owned()];
    let node = tokio::task::block_in_place(|| Solo::launch(dir.path(), &flags)?.ready())?;
    let client = Client::connect([format!("127.0.0.1:{}", node.ports().client)])?;
    let log = ConclaveLog::new(client, "log/", Duration::from_secs(10));
    let epoch = log.open(b"m").await?;
    let commit = |sequence, bytes| {
        let txn = TxnId { epoch, sequence };
        let verdict = Verdict::Outcome(Outcome::Commit(vec![0; bytes].into()));
        log.decide(Proposal { txn, floor: txn, listeners: vec![ParticipantId(1).into()], verdict })
    };
    ensure!(commit(1, 9_000).await?.outcome == Outcome::Abort);
    ensure!(commit(1, 9).await?.outcome == Outcome::Abort, "the first decision is final");
    ensure!(commit(2, 9).await?.outcome != Outcome::Abort);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_does_not_abort_the_transactions_of_another_log() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = tokio::task::block_in_place(|| Solo::start(dir.path()))?;
    let client = Client::connect([format!("127.0.0.1:{}", node.ports().client)])?;
    let [real, wrong] = ["real/", "wrong/"]
        .map(|prefix| ConclaveLog::new(client.clone(), prefix, Duration::from_secs(10)));
    let epoch = real.open(b"m").await?;
    real.end(epoch).await?;
    wrong.open(b"m").await?;
    for epoch in [epoch, Epoch(epoch.0 + 1_000)] {
        let answer = wrong.resolve(TxnId { epoch, sequence: 1 }).await;
        ensure!(matches!(answer, Err(LogError::Refused(LogRefusal::EpochEnded))), "{answer:?}");
    }
    ensure!(real.resolve(TxnId { epoch, sequence: 1 }).await?.outcome == Outcome::Abort);
    Ok(())
}
