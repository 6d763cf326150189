//! Tests commands near the size limit, on nodes whose logs are on disk.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{
    Entry, Epoch, Membership, NodeId, ProposalId, ReplicaId, Settings, SnapshotMeta,
};
use conclave_replica::{
    GroupSetup, Handle, Job, Prepared, ProposeError, Replies, Shell, ShellConfig, StateMachine,
};
use conclave_storage::{RealDisk, StateError, Wal, WalOptions};
use conclave_transport::MemoryNetwork;
use futures::future::join_all;

use crate::fixture::{GROUP, setup, within};

/// Ignores its commands.
#[derive(Debug)]
struct Sink;

impl StateMachine for Sink {
    fn apply(&mut self, _: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {}

    no_snapshots!(or checkpoints);
}

fn start(directory: &Path, segment_bytes: u64) -> [Shell; 3] {
    let network = MemoryNetwork::new();
    let members = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
    [1, 2, 3].map(|id| {
        let disk = Arc::new(RealDisk::open(directory.join(id.to_string())).unwrap());
        let log = Wal::open(disk, WalOptions { segment_bytes, ..WalOptions::default() }).unwrap();
        let machine = Box::new(Sink);
        let group = GroupSetup { machine, ..setup(GROUP, id, ReplicaId(id), &members) };
        let prepared = Prepared::new(ShellConfig::of(NodeId(id), Epoch(1)), vec![group], None);
        let transport = Arc::new(network.join(NodeId(id), prepared.inbound()));
        prepared.start(Arc::new(log), transport, &tokio::runtime::Handle::current()).unwrap()
    })
}

async fn leader_of(shells: &[Shell; 3]) -> Handle {
    let handle = shells[0].handle();
    within(handle.read_barrier(GROUP)).await.unwrap();
    let leader = handle.role(GROUP).unwrap().borrow().leader.unwrap();
    shells[leader.0 as usize - 1].handle()
}

/// Proposes one command of each size, all at the same time.
async fn propose(handle: &Handle, sizes: &[usize]) -> Vec<Result<(), ProposeError>> {
    let one = async |size: &usize| handle.propose(GROUP, vec![7; *size].into()).await.map(drop);
    within(join_all(sizes.iter().map(one))).await
}

#[testbed::test]
async fn commands_up_to_the_limit_are_applied_with_any_size_of_segments() {
    for (segment_bytes, sizes) in
        [(1 << 20, &[600_000][..]), (16 << 20, &[4_000_000; 16]), (16 << 20, &[1 << 20; 32])]
    {
        let directory = tempfile::tempdir().unwrap();
        let shells = start(directory.path(), segment_bytes);
        let answers = propose(&leader_of(&shells).await, sizes).await;
        assert_eq!(answers, vec![Ok(()); sizes.len()], "segments of {segment_bytes} bytes");
        for shell in &shells {
            within(shell.handle().propose(GROUP, Bytes::new())).await.unwrap();
        }
        shells.into_iter().for_each(Shell::stop);
    }
}

#[testbed::test]
async fn every_node_refuses_only_the_command_that_is_too_large() {
    let directory = tempfile::tempdir().unwrap();
    let shells = start(directory.path(), 32 << 20);
    let limit = Settings::default().entry_bytes_max;
    let before_the_election = propose(&shells[0].handle(), &[5 * limit]).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut answers = vec![before_the_election];
    for shell in &shells {
        answers.push(propose(&shell.handle(), &[1, limit + 1, 1]).await);
    }
    let refused = Err(ProposeError::TooLarge);
    let on_each_node = vec![Ok(()), refused, Ok(())];
    assert_eq!(answers, [vec![refused], on_each_node.clone(), on_each_node.clone(), on_each_node]);
    shells.into_iter().for_each(Shell::stop);
}
