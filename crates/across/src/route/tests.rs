//! Tests the choice of members, on a node that has no replica of the store.

use std::future::{pending, ready};

use conclave_commit::twopc::BoxFuture;
use conclave_consensus::NodeId;
use conclave_kv::Reader;

use super::*;
use crate::Replica;

const ELECTION: Duration = Duration::from_secs(1);
const STORE: u64 = 16;
const DELETED: u64 = 17;

/// How a member with a replica of the store behaves.
#[derive(Clone, Copy, PartialEq)]
enum Member {
    Healthy,
    /// The member has lost its power.
    Silent,
    /// The member answers questions, but needs this long for a command.
    Slow(Duration),
    /// The member's replica fails at once.
    Damaged,
    /// The member refuses connections.
    Stopped,
}

/// The members 0 and 1, and the members that have got a command.
struct Members(Mutex<[Member; 2]>, Mutex<Vec<u64>>);

impl Node for Members {
    fn apply_here<'a>(
        &'a self,
        _: u64,
        _: &'a Sender,
        _: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(ready(Err(CallError::Unreachable)))
    }

    fn apply_at<'a>(
        &'a self,
        member: u64,
        _: u64,
        _: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.1.lock().push(member);
        let member = self.0.lock()[member as usize];
        Box::pin(async move {
            match member {
                Member::Healthy => {}
                Member::Silent => pending().await,
                Member::Slow(delay) => sleep(delay).await,
                Member::Damaged => return Err(CallError::Open("damaged".into())),
                Member::Stopped => return Err(CallError::Unreachable),
            }
            Ok(command)
        })
    }

    fn running_at(&self, member: u64, _: Vec<TxnId>) -> BoxFuture<'_, Option<Running>> {
        match self.0.lock()[member as usize] {
            Member::Silent => Box::pin(pending()),
            member => Box::pin(ready((member != Member::Stopped).then(Running::default))),
        }
    }

    fn elsewhere(&self, _: u64) -> Vec<u64> {
        vec![0, 1]
    }

    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(ready(store == DELETED))
    }

    fn is_removed(&self, _: u64) -> BoxFuture<'_, bool> {
        Box::pin(ready(false))
    }

    fn reader(&self, _: u64) -> Option<Reader> {
        None
    }

    fn catch_up(&self, _: u64) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn in_transactions(&self) -> Vec<Replica> {
        Vec::new()
    }

    fn transactions_begin(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }
}

struct Cluster(Arc<Members>, Route);

impl Cluster {
    fn of(members: [Member; 2]) -> Self {
        let members = Arc::new(Members(Mutex::new(members), Mutex::default()));
        let config = Config {
            member: NodeId(2),
            election_timeout: ELECTION,
            request_timeout: 9 * ELECTION,
            idle_max: Duration::MAX,
        };
        Self(Arc::clone(&members), Route::new(members, config))
    }

    /// Sends a command. Returns whether it has succeeded, the members that got it, and the duration
    /// in whole election timeouts.
    async fn send(&self, kind: Kind) -> (bool, Vec<u64>, u64) {
        let began = Instant::now();
        let outcome = self.1.send(STORE, &Sender::Anonymous, Bytes::new(), kind).await;
        assert!(outcome.as_ref().err().is_none_or(CallError::is_open), "{outcome:?}");
        (outcome.is_ok(), std::mem::take(&mut self.0.1.lock()), began.elapsed().as_secs())
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_delays_one_step_by_an_election_timeout() {
    let cluster = Cluster::of([Member::Silent, Member::Healthy]);
    assert_eq!(cluster.send(Kind::Step).await, (true, vec![0, 1], 1));
    assert_eq!(cluster.send(Kind::Step).await, (true, vec![1], 0));
    sleep(2 * AVOID_FOR).await;
    cluster.0.0.lock()[0] = Member::Healthy;
    assert_eq!(cluster.send(Kind::Step).await, (true, vec![0], 0));
}

#[tokio::test(start_paused = true)]
async fn only_the_next_decision_goes_to_another_member() {
    for (first, waited) in [(Member::Silent, 1), (Member::Slow(60 * ELECTION), 3)] {
        let cluster = Cluster::of([first, Member::Healthy]);
        assert_eq!(cluster.send(Kind::Decision).await, (false, vec![0], waited));
        assert_eq!(cluster.send(Kind::Decision).await, (true, vec![1], 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_waits_for_locks_stays_with_its_member() {
    for kind in [Kind::Once, Kind::Decision, Kind::Step] {
        let cluster = Cluster::of([Member::Slow(ELECTION * 3 / 2), Member::Healthy]);
        assert_eq!(cluster.send(kind).await, (true, vec![0], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_member_comes_before_a_silent_one() {
    let cluster = Cluster::of([Member::Silent, Member::Slow(60 * ELECTION)]);
    assert_eq!(cluster.send(Kind::Decision).await.1, [0]);
    assert_eq!(cluster.send(Kind::Decision).await.1, [1]);
    assert_eq!(cluster.send(Kind::Decision).await.1, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_silent_replaces_a_damaged_replica() {
    let cluster = Cluster::of([Member::Silent, Member::Damaged]);
    assert_eq!(cluster.send(Kind::Step).await, (false, vec![0, 1], 1));
    cluster.0.0.lock()[0] = Member::Healthy;
    sleep(5 * ELECTION).await;
    assert_eq!(cluster.send(Kind::Step).await, (false, vec![1], 0));
    assert_eq!(cluster.send(Kind::Step).await, (true, vec![0], 0));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_refuses_connections_causes_no_delay() {
    for kind in [Kind::Once, Kind::Decision, Kind::Step] {
        let cluster = Cluster::of([Member::Stopped, Member::Healthy]);
        assert_eq!(cluster.send(kind).await, (true, vec![0, 1], 0));
    }
    let (has_succeeded, _, waited) = Cluster::of([Member::Stopped; 2]).send(Kind::Once).await;
    assert_eq!((has_succeeded, waited), (false, 8));
}

#[tokio::test(start_paused = true)]
async fn a_decision_for_a_deleted_store_does_not_wait_for_a_silent_member() {
    let cluster = Cluster::of([Member::Stopped, Member::Silent]);
    let outcome = cluster.1.decide(DELETED, &Sender::Anonymous, Bytes::new()).await;
    assert!(matches!(outcome, Err(CallError::Deleted)), "{outcome:?}");
}
