//! Tests that a shell refuses to start if the data of its groups is inconsistent.

use std::{io, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{
    Entry, Epoch, GroupId, Membership, NodeId, ProposalId, ReplicaId, Slot, SnapshotMeta,
};
use conclave_replica::{GroupSetup, Job, Prepared, Replies, SetupError, ShellConfig, StateMachine};
use conclave_storage::{MemoryLog, StateError};
use conclave_transport::MemoryNetwork;

use crate::fixture::{GROUP, setup, start_with, within};

/// A state machine that sends no replies. It reports the given slot as its last applied slot.
#[derive(Debug, Default)]
struct Silent(Option<Slot>);

impl StateMachine for Silent {
    fn apply(&mut self, _: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {}

    fn last_applied(&self) -> Option<Slot> {
        self.0
    }

    no_snapshots!(or checkpoints);
}

fn members(nodes: impl IntoIterator<Item = u64>) -> Membership {
    Membership::of_voters(nodes.into_iter().map(|node| (ReplicaId(node), NodeId(node))))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_a_reply_gets_an_empty_answer() {
    let network = MemoryNetwork::new();
    let machine = Box::new(Silent::default());
    let node = start_with(&network, 1, ReplicaId(1), &members([1]), &|_| {}, None, machine);
    assert_eq!(
        within(node.handle.propose(GROUP, Bytes::from_static(b"x"))).await,
        Ok(Bytes::new())
    );
}

/// Starts node 1 with these groups, and returns the error.
fn refusal(groups: Vec<GroupSetup>) -> SetupError {
    let prepared = Prepared::new(ShellConfig::of(NodeId(1), Epoch(1)), groups, None);
    let transport = Arc::new(MemoryNetwork::new().join(NodeId(1), prepared.inbound()));
    let started =
        prepared.start(Arc::new(MemoryLog::new()), transport, &tokio::runtime::Handle::current());
    let error = started.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    error.get_ref().unwrap().downcast_ref::<SetupError>().unwrap().clone()
}

#[tokio::test]
async fn an_inconsistent_setup_is_refused_with_both_values() {
    let group = || setup(GROUP, 1, ReplicaId(1), &members([1, 2, 3]));
    let state = |slot, config| SnapshotMeta { slot: Slot(slot), config, ..SnapshotMeta::default() };

    assert_eq!(refusal(vec![group(), group()]), SetupError::Twice(GROUP));

    let later = GroupSetup { state: state(7, members([1, 2, 3])), ..group() };
    let expected = SetupError::Core { group: GROUP, core: Slot(0), state: Slot(7) };
    assert_eq!(refusal(vec![later]), expected);
    assert_eq!(
        expected.to_string(),
        "the core of group 1 begins after slot 0, but its state ends at slot 7; boot the core \
         from that state"
    );

    let others = GroupSetup { state: state(0, members([1, 4])), ..group() };
    let said = refusal(vec![others]).to_string();
    assert!(said.contains("ReplicaId(3)") && said.contains("ReplicaId(4)"), "{said}");

    let machine = Box::new(Silent(Some(Slot(9))));
    let expected = SetupError::Machine { group: GROUP, machine: Slot(9), state: Slot(0) };
    assert_eq!(refusal(vec![GroupSetup { machine, ..group() }]), expected);

    let elsewhere = setup(GroupId(5), 2, ReplicaId(2), &members([1, 2, 3]));
    let (replica, named, node) = (ReplicaId(2), NodeId(2), NodeId(1));
    assert_eq!(
        refusal(vec![elsewhere]),
        SetupError::Node { group: GroupId(5), replica, named, node }
    );
}
