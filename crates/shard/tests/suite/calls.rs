//! Calls a shard and a decision log from a node that has no replica of them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_commit::{CommitError, Options, TransactionManager, conformance};
use conclave_consensus::{GroupId, NodeId};
use conclave_shard::{Node, NodeError, Shard};
use conclave_storage::{MemoryEngine, MemoryLog};
use conclave_transport::MemoryNetwork;
use conclave_twopc::{
    BeginError, DecisionLog, Epoch, Outcome, Participant as _, ParticipantError, ParticipantId,
    Patience, Refusal, Transaction, TxnId,
};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Engine, Numbers, PAXOS, Part, RAFT, decode, numbers, start};

const GROUP: GroupId = GroupId(1);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const COMMIT: Outcome = Outcome::Commit(Bytes::new());
const SECOND: Duration = Duration::from_secs(1);

type Disks = [(Arc<MemoryLog>, Arc<MemoryEngine>); 4];

fn disks() -> Disks {
    [(); 4].map(|()| (Arc::default(), Arc::new(MemoryEngine::new())))
}

/// The last node is no member.
async fn start_all(disks: &Disks) -> Vec<Node> {
    let network = MemoryNetwork::new();
    let mut nodes = Vec::new();
    for (id, (log, states)) in (1..).zip(disks.clone()) {
        nodes.push(start(id, Some(&network), log, states).await);
    }
    nodes
}

async fn remote_shard(nodes: &[Node]) -> Arc<Shard> {
    let mut shards = Vec::new();
    for node in nodes {
        shards.push(node.shard(GROUP, &MEMBERS, RAFT, numbers).await.unwrap());
    }
    shards.pop().unwrap()
}

async fn decision_log_conforms(engine: Engine) {
    let running = &Mutex::new(Vec::new());
    conformance::decision_log(&|| {
        let disks = disks();
        Box::new(move || {
            let disks = disks.clone();
            Box::pin(async move {
                let stopped = std::mem::take(&mut *running.lock());
                stopped.into_iter().for_each(Node::stop);
                let nodes = start_all(&disks).await;
                let mut logs = Vec::new();
                for node in &nodes {
                    logs.push(node.decision_log(GROUP, &MEMBERS, engine).await.unwrap());
                }
                *running.lock() = nodes;
                logs.pop().unwrap() as Arc<dyn DecisionLog>
            })
        })
    })
    .await;
}

#[testbed::test]
async fn the_decision_log_conforms_on_raft() {
    decision_log_conforms(RAFT).await;
}

#[testbed::test]
async fn the_decision_log_conforms_on_paxos() {
    decision_log_conforms(PAXOS).await;
}

fn txn(sequence: u64) -> TxnId {
    TxnId { epoch: Epoch(1), sequence }
}

fn add(amount: i64) -> Bytes {
    Part::Add(Numbers::from([("a".to_owned(), amount)])).encode()
}

#[testbed::test]
async fn a_read_and_a_patient_part_wait_for_the_outcome_of_a_promise() {
    let nodes = start_all(&disks()).await;
    let shard = remote_shard(&nodes).await;
    shard.prepare(txn(1), add(500), Patience::None).await.unwrap();
    let (read, patient, finished) = tokio::join!(
        shard.read(Part::List(String::new()).encode()),
        shard.commit_one_phase(txn(2), Bytes::new(), add(-400), Patience::InTurn),
        async {
            sleep(3 * SECOND).await;
            shard.finish(txn(1), COMMIT, Bytes::new()).await
        },
    );
    finished.unwrap();
    assert_eq!(patient.unwrap().outcome, COMMIT);
    assert_eq!(decode(&read.unwrap())["a"], 100);
}

#[testbed::test]
async fn a_transaction_is_in_doubt_only_after_it_has_been_prepared_for_long() {
    let nodes = start_all(&disks()).await;
    let shard = remote_shard(&nodes).await;
    shard.prepare(txn(1), add(1), Patience::None).await.unwrap();
    assert_eq!(shard.in_doubt(Duration::ZERO, 9).await.unwrap(), [txn(1)]);
    assert_eq!(shard.in_doubt(2 * SECOND, 9).await.unwrap(), []);
    sleep(2 * SECOND).await;
    assert_eq!(shard.in_doubt(2 * SECOND, 9).await.unwrap(), [txn(1)]);
    assert_eq!(shard.in_doubt(2 * SECOND, 0).await.unwrap(), []);
    shard.finish(txn(1), Outcome::Abort, Bytes::new()).await.unwrap();
    assert_eq!(shard.in_doubt(Duration::ZERO, 9).await.unwrap(), []);
}

#[testbed::test]
async fn a_part_that_is_larger_than_an_entry_is_rejected() {
    let nodes = start_all(&disks()).await;
    let shard = remote_shard(&nodes).await;
    let refused = shard.prepare(txn(1), vec![0; 5 << 20].into(), Patience::None).await;
    assert!(matches!(refused, Err(ParticipantError::Refused(Refusal::Rejected(_)))), "{refused:?}");
    let read = shard.read(vec![0; 9 << 20].into()).await;
    assert!(matches!(read, Err(ParticipantError::Refused(Refusal::Rejected(_)))), "{read:?}");
}

#[testbed::test]
async fn each_node_refuses_another_list_of_nodes_after_a_restart() {
    let disks = disks();
    let nodes = start_all(&disks).await;
    remote_shard(&nodes).await.prepare(txn(1), add(1), Patience::None).await.unwrap();
    nodes.into_iter().for_each(Node::stop);

    for node in start_all(&disks).await {
        let changed = node.shard(GROUP, &[NodeId(4), NodeId(1)], RAFT, numbers).await;
        let text = changed.unwrap_err().to_string();
        assert!(text.contains("[1, 2, 3]") && text.contains("[1, 4]"), "{text}");
        node.shard(GROUP, &[3, 1, 2].map(NodeId), RAFT, numbers).await.unwrap();
    }
}

#[testbed::test]
async fn a_transaction_that_names_one_shard_under_two_ids_does_not_begin() {
    let nodes = start_all(&disks()).await;
    let shard = remote_shard(&nodes).await;
    let log = nodes[3].decision_log(GroupId(2), &[NodeId(4)], RAFT).await.unwrap();
    let manager = TransactionManager::start(log, Options::of("m"));
    let ids = [1, 2].map(ParticipantId);
    for id in ids {
        manager.register(id, shard.clone());
    }
    let both = Transaction { parts: ids.map(|id| (id, add(1))).into(), ..Transaction::default() };
    assert_eq!(manager.commit(both).await, Err(CommitError::NotBegun(BeginError::Twice(ids[1]))));
}

#[testbed::test]
async fn a_node_that_has_lost_its_disk_says_why_it_starts_no_replica() {
    let network = MemoryNetwork::new();
    let start_empty = |id| {
        start(id, Some(&network), Arc::new(MemoryLog::default()), Arc::new(MemoryEngine::new()))
    };
    let mut nodes = join_all((1..=3).map(start_empty)).await;
    remote_shard(&nodes).await.prepare(txn(1), add(1), Patience::None).await.unwrap();
    sleep(5 * SECOND).await;
    nodes.pop().unwrap().stop();
    network.leave(NodeId(3));

    let emptied = start_empty(3).await;
    let _ = emptied.shard(GROUP, &MEMBERS, RAFT, numbers).await;
    let reason = timeout(60 * SECOND, emptied.failed()).await.unwrap().to_string();
    assert!(reason.contains("another log"), "{reason}");
    let next = emptied.shard(GroupId(2), &MEMBERS, RAFT, numbers).await;
    assert_eq!(next.unwrap_err().to_string(), reason);
}

#[testbed::test]
async fn a_node_reports_a_wrong_start_and_the_end_of_a_replica() {
    let nodes = start_all(&disks()).await;
    remote_shard(&nodes).await;
    let twice = nodes[0].shard(GROUP, &MEMBERS, RAFT, numbers).await;
    assert!(matches!(twice, Err(NodeError::Add(_))));
    let nowhere = nodes[0].shard(GroupId(2), &[], RAFT, numbers).await;
    assert!(matches!(nowhere, Err(NodeError::NoNodes(_))));
    nodes[0].handle().stop_group(GROUP).await;
    assert!(matches!(nodes[0].failed().await, NodeError::Ended(GROUP, _)));
}

#[testbed::test]
async fn concurrent_commands_share_an_entry_and_each_gets_its_own_reply() {
    let nodes = start_all(&disks()).await;
    let shard = remote_shard(&nodes).await;
    let run = |sequence, part: Part| {
        shard.commit_one_phase(txn(sequence), Bytes::new(), part.encode(), Patience::None)
    };
    // Five results with these names are too large for one reply.
    let names = (0..40).map(|number| (format!("{number}{}", "x".repeat(50_000)), 1));
    run(1, Part::Add(names.collect())).await.unwrap();
    nodes[0].handle().read_barrier(GROUP).await.unwrap();
    let before = nodes[0].handle().applied(GROUP);

    let amount = |sequence: u64| if sequence.is_multiple_of(2) { 1 } else { -1_000 };
    let adds = (2..50).map(|sequence| Part::Add([("a".to_owned(), amount(sequence))].into()));
    let replies = join_all((2..).zip(adds).map(|(sequence, part)| run(sequence, part))).await;
    for (sequence, reply) in (2..).zip(replies) {
        assert_eq!(reply.is_ok(), amount(sequence) > 0);
    }
    nodes[0].handle().read_barrier(GROUP).await.unwrap();
    assert!(nodes[0].handle().applied(GROUP).0 - before.0 < 10);

    for listed in join_all((50..55).map(|sequence| run(sequence, Part::List(String::new())))).await
    {
        assert_eq!(decode(&listed.unwrap().value)["a"], 24);
    }
}
