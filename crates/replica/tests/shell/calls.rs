//! Tests requests to another node that does not answer immediately, or never answers.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, Membership, NodeId, ReplicaId};
use conclave_replica::{Answerer, Responder};
use conclave_transport::MemoryNetwork;
use parking_lot::Mutex;

use crate::fixture::{Node, start_one, until, within};

/// Stores requests without answering them.
#[derive(Debug, Default)]
struct Kept(Mutex<Vec<(NodeId, Bytes, Responder)>>);

impl Answerer for Kept {
    fn answer(&self, from: NodeId, question: Bytes, respond: Responder) {
        self.0.lock().push((from, question, respond));
    }
}

/// Starts two nodes. The second node keeps the requests that it gets.
fn pair(network: &MemoryNetwork) -> (Node, Node, Arc<Kept>) {
    let members = Membership::of_voters([1, 2].map(|n| (ReplicaId(n), NodeId(n))));
    let kept = Arc::new(Kept::default());
    let start = |n, answerer| start_one(network, n, ReplicaId(n), &members, &|_| {}, answerer);
    (start(1, None), start(2, Some(Arc::clone(&kept) as _)), kept)
}

#[testbed::test]
async fn a_request_can_be_answered_later_from_any_thread_or_never() {
    let network = MemoryNetwork::new();
    let (asker, _other, kept) = pair(&network);
    let ask = |question: &'static [u8]| {
        let handle = asker.handle.clone();
        tokio::spawn(async move { handle.ask(NodeId(2), Bytes::from_static(question)).await })
    };
    let first = ask(b"first");
    until(|| !kept.0.lock().is_empty()).await;
    let second = ask(b"second");
    until(|| kept.0.lock().len() >= 2).await;
    let mut asked: Vec<_> = kept.0.lock().drain(..).collect();
    let (from, question, respond) = asked.pop().unwrap();
    assert_eq!((from, &question[..]), (NodeId(1), &b"second"[..]));
    let answering = std::thread::spawn(move || respond.send(Bytes::from_static(b"later")));
    assert_eq!(within(second).await.unwrap(), Some(Bytes::from_static(b"later")));
    answering.join().unwrap();
    drop(asked);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), first).await.is_err(),
        "a dropped responder sends no answer"
    );
}

#[testbed::test]
async fn unanswered_requests_are_limited_for_each_group() {
    let network = MemoryNetwork::new();
    let (asker, _other, kept) = pair(&network);
    // The caller drops each request without waiting for the answer. So the caller never reaches its
    // limit of open requests, but the receiving node reaches its own limit.
    for _ in 0..1_100 {
        let asked = asker.handle.ask(NodeId(2), Bytes::new());
        drop(tokio::time::timeout(Duration::ZERO, asked).await);
    }
    until(|| kept.0.lock().len() >= 1_024).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(kept.0.lock().len(), 1_024);
    let other = asker.handle.ask_for(GroupId(16), NodeId(2), Bytes::new());
    drop(tokio::time::timeout(Duration::ZERO, other).await);
    until(|| kept.0.lock().len() == 1_025).await;
    kept.0.lock().clear();
    drop(
        tokio::time::timeout(Duration::from_millis(1), asker.handle.ask(NodeId(2), Bytes::new()))
            .await,
    );
    until(|| !kept.0.lock().is_empty()).await;
}
