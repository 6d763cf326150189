//! Tests `TransactionManager::recovered`, and the mistakes that it reports.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_commit::{
    Options, RecoveryError, TransactionManager, WalLog,
    twopc::{
        BoxFuture, DecisionLog, Epoch, OnePhase, Outcome, Participant, ParticipantError,
        ParticipantId, Patience, Proposal, TxnId, Verdict, Vote,
    },
};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, LogOp, ProposalId, Slot};
use conclave_wal::{LogStore, MemoryLog};
use tokio::time::timeout;

use crate::store::{Fault, Setup, Store, transaction};

const ID: ParticipantId = ParticipantId(1);

/// Leaves two prepared transactions, as a crash does. The log has committed only the first one.
async fn crash(log: &dyn DecisionLog, store: &Store) -> [TxnId; 2] {
    let epoch = log.open(b"m").await.unwrap();
    let [txn, undecided] = [1, 2].map(|sequence| TxnId { epoch, sequence });
    store.prepare(txn, "committed".into(), Patience::None).await.unwrap();
    store.prepare(undecided, "undecided".into(), Patience::None).await.unwrap();
    let verdict = Verdict::Outcome(Outcome::Commit(Bytes::new()));
    log.decide(Proposal { txn, floor: txn, listeners: vec![ID.into()], verdict }).await.unwrap();
    [txn, undecided]
}

/// A log that has the number 0, and has assigned the epoch 5.
fn log_number_zero() -> Arc<MemoryLog> {
    let (log, payload) = (MemoryLog::default(), Bytes::from_static(&[1, 0, 2, 0x28, 5]));
    let (ballot, id) = (Ballot::default(), ProposalId::NONE);
    let entry = Entry { slot: Slot(1), ballot, kind: Kind::Command, id, payload };
    log.append(&[(GroupId(1), vec![LogOp::Put(entry.into())])]).unwrap();
    Arc::new(log)
}

#[tokio::test]
async fn an_empty_log_leaves_the_transactions_of_the_real_log_alone() {
    for (real, is_new) in [(Arc::default(), true), (log_number_zero(), false)] {
        let open = |log: &Arc<MemoryLog>| WalLog::over(Arc::clone(log) as _, GroupId(1)).unwrap();
        let store = Arc::new(Store::default());
        let start = |log| {
            let options = Options { in_doubt_after: Duration::ZERO, ..Options::of("m") };
            let manager = TransactionManager::start(Arc::new(log), options);
            manager.register(ID, Arc::clone(&store) as _);
            manager
        };
        let txns = crash(&open(&real), &store).await;
        assert_eq!(txns[0].epoch != Epoch(6), is_new);

        let wrong = start(open(&Arc::default()));
        let foreign = RecoveryError::Foreign(txns.map(|txn| (ID, txn)).into());
        assert_eq!((wrong.recovered().await, store.prepared()), (Err(foreign), 2));
        let next = wrong.commit(transaction(&["next"])).await.unwrap().txn;
        assert!(!txns.contains(&next) && next.epoch.0 < 1 << 53);
        drop(wrong);

        assert_eq!((start(open(&real)).recovered().await, store.prepared()), (Ok(()), 0));
        assert_eq!(store.done(), ["next", "committed"]);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_is_complete_only_when_nothing_is_prepared() {
    for recovers in [true, false] {
        let setup = Setup::of(1);
        let store = &setup.stores[0];
        crash(&*setup.log, store).await;
        let manager = setup.manager(Options { recovers, ..Options::of("m") });
        let early = timeout(Duration::from_secs(1), manager.recovered()).await;
        assert!(early.is_err() && store.prepared() == 1, "a young transaction is not aborted");
        for link in [&store.link, &setup.log.link] {
            link.set(Fault::Lost);
            assert!(timeout(Duration::from_secs(60), manager.recovered()).await.is_err());
            link.set(Fault::None);
        }
        tokio::spawn(async move { manager.recovered().await }).await.unwrap().unwrap();
        assert_eq!((store.prepared(), store.done()), (0, vec!["committed".into()]));
    }
}

#[tokio::test(start_paused = true)]
async fn many_transactions_of_another_log_are_all_found() {
    let setup = Setup::of(1);
    for sequence in 1..=1_500 {
        let txn = TxnId { epoch: Epoch::of_log(7, 1), sequence };
        setup.stores[0].prepare(txn, "a".into(), Patience::None).await.unwrap();
    }
    let manager = setup.manager(Options::of("m"));
    let why = timeout(Duration::from_secs(60), manager.recovered()).await.unwrap().unwrap_err();
    assert!(why.to_string().contains("1500 in all, such as 7.1-1 at participant p1"), "{why}");
}

struct WithoutInDoubt(Store);

type Call<'a, T> = BoxFuture<'a, Result<T, ParticipantError>>;

impl Participant for WithoutInDoubt {
    fn prepare(&self, txn: TxnId, part: Bytes, wait: Patience) -> Call<'_, Vote> {
        self.0.prepare(txn, part, wait)
    }

    fn finish(&self, txn: TxnId, outcome: Outcome, receipt: Bytes) -> Call<'_, ()> {
        self.0.finish(txn, outcome, receipt)
    }

    fn commit_one_phase(
        &self,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        wait: Patience,
    ) -> Call<'_, OnePhase> {
        self.0.commit_one_phase(txn, terms, part, wait)
    }
}

#[tokio::test(start_paused = true)]
async fn a_participant_without_in_doubt_gets_its_commits_and_is_named() {
    let (setup, participant) = (Setup::of(0), Arc::new(WithoutInDoubt(Store::default())));
    crash(&*setup.log, &participant.0).await;
    let manager = setup.manager(Options::of("m"));
    manager.register(ID, Arc::clone(&participant) as _);
    assert_eq!(manager.recovered().await, Err(RecoveryError::InDoubtMissing(ID)));
    assert_eq!(participant.0.done(), ["committed"]);
    assert_eq!(participant.in_doubt(Duration::ZERO, 9).await.unwrap(), []);
}
