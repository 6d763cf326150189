//! Tests requests to another node that does not answer immediately, or never answers.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{Epoch, GroupId, Membership, NodeId, ReplicaId};
use conclave_replica::{Answerer, Prepared, Responder, ShellConfig};
use conclave_storage::MemoryLog;
use conclave_transport::MemoryNetwork;
use parking_lot::Mutex;

use crate::fixture::{Node, add, start_one, until, within};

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

/// Answers in a task, with the request. Panics for an empty request.
#[derive(Debug)]
struct Echo;

impl Answerer for Echo {
    fn answer(&self, _: NodeId, question: Bytes, respond: Responder) {
        assert!(!question.is_empty(), "the answerer is broken");
        tokio::spawn(async move { respond.send(question) });
    }
}

// The next two tests run in real time, because all threads of the testbed are inside its runtime.

#[test]
fn an_answerer_can_start_tasks_even_if_its_node_was_started_outside_the_runtime() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let network = MemoryNetwork::new();
    let shells = [1, 2].map(NodeId).map(|node| {
        let config = ShellConfig::of(node, Epoch(1));
        let prepared = Prepared::new(config, Vec::new(), Some(Arc::new(Echo)));
        let transport = Arc::new(network.join(node, prepared.inbound()));
        prepared.start(Arc::new(MemoryLog::default()), transport, runtime.handle()).unwrap()
    });
    let answer = runtime.block_on(within(shells[0].handle().ask(NodeId(2), "hello".into())));
    assert_eq!(answer, Some("hello".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_panic_of_an_answerer_costs_only_its_request() {
    let network = MemoryNetwork::new();
    let members = Membership::of_voters([1, 2].map(|n| (ReplicaId(n), NodeId(n))));
    let [asker, _other] = [1, 2]
        .map(|n| start_one(&network, n, ReplicaId(n), &members, &|_| {}, Some(Arc::new(Echo))));
    let answer = tokio::select! {
        biased;
        _ = asker.handle.ask(NodeId(2), Bytes::new()) => panic!("the broken request has an answer"),
        answer = within(asker.handle.ask(NodeId(2), "hello".into())) => answer,
    };
    assert_eq!(answer, Some("hello".into()));
    assert_eq!(add(&asker.handle, 1).await, Ok(1));
}

#[testbed::test]
async fn a_restarted_node_ignores_the_answers_to_its_earlier_run() {
    let network = MemoryNetwork::new();
    let (earlier, _other, kept) = pair(&network);
    drop(tokio::time::timeout(Duration::ZERO, earlier.handle.ask(NodeId(2), "old".into())).await);
    until(|| kept.0.lock().len() == 1).await;
    drop(earlier);

    let members = Membership::of_voters([1, 2].map(|n| (ReplicaId(n), NodeId(n))));
    let restarted = |config: &mut ShellConfig| config.host.epoch = Epoch(2);
    let later = start_one(&network, 1, ReplicaId(1), &members, &restarted, None);
    let answering = async {
        until(|| kept.0.lock().len() == 2).await;
        kept.0.lock().drain(..).for_each(|(_, question, respond)| respond.send(question));
    };
    let (answer, ()) = tokio::join!(later.handle.ask(NodeId(2), "new".into()), answering);
    assert_eq!(answer, Some("new".into()));
}
