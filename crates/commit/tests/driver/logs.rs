//! Runs the conformance tests on each implementation of a decision log, and tests the limits of the
//! decision log on disk.

use std::{future::ready, path::Path, sync::Arc};

use bytes::Bytes;
use conclave_commit::{
    MemoryLog, WalLog, conformance,
    twopc::{
        DecisionLog, Epoch, LogError, LogRefusal, Outcome, ParticipantId, Proposal, TxnId, Verdict,
    },
};
use conclave_consensus::GroupId;
use conclave_wal::{LogStore, MemoryLog as MemoryStore};

#[tokio::test]
async fn the_log_in_memory_conforms() {
    conformance::decision_log(&|| {
        let log = Arc::new(MemoryLog::default());
        Box::new(move || Box::pin(ready(Arc::clone(&log) as _)))
    })
    .await;
}

#[tokio::test]
async fn the_log_on_disk_conforms() {
    conformance::decision_log(&|| {
        let directory = tempfile::tempdir().unwrap();
        Box::new(move || {
            let log: Arc<dyn DecisionLog> = Arc::new(WalLog::open(directory.path()).unwrap());
            Box::pin(ready(log))
        })
    })
    .await;
}

fn commit(epoch: Epoch, sequence: u64) -> Proposal {
    Proposal {
        txn: TxnId { epoch, sequence },
        floor: TxnId { epoch, sequence: 1 },
        listeners: vec![ParticipantId(1).into()],
        verdict: Verdict::Outcome(Outcome::Commit(Bytes::new())),
    }
}

const GROUP: GroupId = GroupId(9);

#[tokio::test]
#[ignore = "long: thousands of syncs"]
async fn the_log_on_disk_stays_short() {
    let store: Arc<dyn LogStore> = Arc::new(MemoryStore::default());
    for _ in 0..3 {
        let log = WalLog::over(Arc::clone(&store), GROUP).unwrap();
        let epoch = log.open(b"m").await.unwrap();
        for batch in 0..300 {
            let txns: Vec<u64> = (1..=1_000).map(|one| batch * 1_000 + one).collect();
            let decided = txns.iter().map(|sequence| log.decide(commit(epoch, *sequence)));
            futures::future::try_join_all(decided).await.unwrap();
            let floor = TxnId { epoch, sequence: (batch + 1) * 1_000 + 1 };
            log.forget(txns.into_iter().map(|sequence| TxnId { epoch, sequence }).collect(), floor)
                .await
                .unwrap();
        }
        drop(log);
        let state = store.state(GROUP);
        assert!(state.first.0 > state.last.0 / 2, "{} to {} are left", state.first, state.last);
    }
}

#[tokio::test]
async fn a_commit_that_is_too_large_is_refused() {
    let log = WalLog::over(Arc::new(MemoryStore::default()), GROUP).unwrap();
    let epoch = log.open(b"m").await.unwrap();
    let path = Bytes::from(vec![0; 2 << 20]);
    let huge = Proposal { verdict: Verdict::Outcome(Outcome::Commit(path)), ..commit(epoch, 1) };
    assert!(matches!(log.decide(huge).await, Err(LogError::Refused(LogRefusal::Full))));
    assert!(log.decide(commit(epoch, 1)).await.is_ok());
}

#[tokio::test]
async fn a_directory_belongs_to_one_process() {
    let directory = tempfile::tempdir().unwrap();
    let _held = WalLog::open(directory.path()).unwrap();
    let refused = WalLog::open(directory.path()).unwrap_err().to_string();
    assert!(refused.contains("locked by a running"), "{refused}");
    assert!(WalLog::open(Path::new("/proc/nowhere")).is_err());
}
