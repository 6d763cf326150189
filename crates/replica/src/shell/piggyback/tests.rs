//! Tests the rules through [`Proposals`], with a simulated clock. The last test uses a running
//! shell.

use std::sync::Arc;

use bytes::Bytes;
use conclave_consensus::{Epoch, NodeId, ProposalId};
use conclave_storage::MemoryLog;
use conclave_transport::MemoryNetwork;
use futures::future::join_all;
use tokio::time::timeout;

use super::*;
use crate::{HostInput, Prepared, ProposeError, ShellConfig, shell::proposals::Proposals};

const BUSY: GroupId = GroupId(1);
const QUIET: GroupId = GroupId(2);
const START: Time = Time(0);

/// A proposal whose payload consists of the byte `label`.
fn sized(label: u8, bytes: usize) -> Proposal {
    let id = ProposalId::new(NodeId(1), Epoch(1), 1);
    Proposal { id, payload: vec![label; bytes].into() }
}

fn proposal(label: u8) -> Proposal {
    sized(label, 1)
}

/// The labels of a batch. Empty if there is no batch.
fn labels(input: Option<HostInput>) -> Vec<u8> {
    let Some(HostInput::Propose { batch, .. }) = input else { return Vec::new() };
    batch.iter().map(|proposal| proposal.payload[0]).collect()
}

/// The state after `BUSY` has got `count` unhurried commands, which have left.
fn after_unhurried(count: usize) -> Proposals {
    let mut proposals = Proposals::default();
    for _ in 0..count {
        proposals.hold(START, BUSY, proposal(0));
    }
    assert_eq!(labels(proposals.next()).len(), count);
    proposals
}

/// Whether a new piggybacked command waits.
fn waits(proposals: &mut Proposals, now: Time, group: GroupId) -> bool {
    assert!(proposals.piggyback(now, group, proposal(1)).is_none());
    proposals.next_urgent(now).is_none() && proposals.next().is_none()
}

#[test]
fn only_the_commands_of_a_busy_group_wait() {
    assert!(waits(&mut after_unhurried(BUSY_MIN), START, BUSY));
    assert!(!waits(&mut after_unhurried(BUSY_MIN), START, QUIET));
    assert!(!waits(&mut after_unhurried(BUSY_MIN - 1), START, BUSY));
}

#[test]
fn a_group_is_busy_for_at_most_two_periods() {
    let (next, after_next) = (START.after(PERIOD), START.after(2 * PERIOD));
    assert!(waits(&mut after_unhurried(BUSY_MIN), next, BUSY));
    assert!(!waits(&mut after_unhurried(BUSY_MIN), after_next, BUSY));
    let mut proposals = after_unhurried(BUSY_MIN);
    assert!(!waits(&mut proposals, next.after(PERIOD / 2), QUIET));
    assert!(!waits(&mut proposals, after_next, BUSY));
}

#[test]
fn piggybacked_commands_never_wait_for_each_other() {
    let mut proposals = Proposals::default();
    assert!((0..3 * BUSY_MIN).all(|_| !waits(&mut proposals, START, BUSY)));
}

#[test]
fn the_next_command_of_the_group_takes_the_waiting_commands_along_in_order() {
    for is_urgent in [false, true] {
        let mut proposals = after_unhurried(BUSY_MIN);
        proposals.piggyback(START, BUSY, proposal(1));
        proposals.piggyback(START, BUSY, proposal(2));
        proposals.add(QUIET, vec![proposal(9)]);
        assert_eq!(labels(proposals.next_urgent(START)), [9]);
        assert!(proposals.next_urgent(START).is_none());
        if is_urgent {
            proposals.add(BUSY, vec![proposal(3)]);
        } else {
            proposals.hold(START, BUSY, proposal(3));
        }
        assert_eq!(labels(proposals.next_urgent(START)), [1, 2, 3]);
        assert_eq!(proposals.deadline(), None);
    }
}

#[test]
fn a_command_joins_a_batch_that_is_about_to_leave() {
    let mut proposals = after_unhurried(BUSY_MIN);
    proposals.hold(START, BUSY, proposal(1));
    proposals.piggyback(START, BUSY, proposal(2));
    assert_eq!(labels(proposals.next_urgent(START)), [1, 2], "it does not wait for a wave");
}

#[test]
fn removing_a_group_returns_its_waiting_commands() {
    let mut proposals = after_unhurried(BUSY_MIN);
    assert!(waits(&mut proposals, START, BUSY));
    assert_eq!(labels(proposals.remove(BUSY)), [1]);
}

/// Every 10 ms, a client sends a burst of commands, and then one piggybacked command.
#[test]
fn useless_waits_become_rare() {
    let mut proposals = Proposals::default();
    let waited = (0..1_000).filter(|round| {
        let now = START.after(Duration::from_millis(10) * *round);
        for _ in 0..BUSY_MIN {
            proposals.hold(now, BUSY, proposal(0));
        }
        proposals.next();
        waits(&mut proposals, now, BUSY) && proposals.next_urgent(now.after(WAIT_MAX)).is_some()
    });
    let waited = waited.count();
    assert!((100..=110).contains(&waited), "{waited} waits in 10 s");
}

#[test]
fn later_commands_do_not_extend_the_wait() {
    let mut proposals = after_unhurried(BUSY_MIN);
    let (half, end) = (START.after(WAIT_MAX / 2), START.after(WAIT_MAX));
    proposals.piggyback(START, BUSY, proposal(1));
    proposals.piggyback(half, BUSY, proposal(2));
    assert!(proposals.next_urgent(half).is_none());
    assert_eq!(proposals.deadline(), Some(end));
    assert_eq!(labels(proposals.next_urgent(end)), [1, 2]);
}

#[test]
fn many_or_large_commands_leave_at_once() {
    let mut proposals = after_unhurried(BUSY_MIN);
    assert!((1..COMMANDS_MAX).all(|_| waits(&mut proposals, START, BUSY)));
    proposals.piggyback(START, BUSY, proposal(1));
    assert_eq!(labels(proposals.next_urgent(START)).len(), COMMANDS_MAX);
    assert!(waits(&mut proposals, START, BUSY));
    proposals.piggyback(START, BUSY, sized(2, BYTES_MAX - 1));
    assert_eq!(labels(proposals.next_urgent(START)), [1, 2]);
}

/// The shell has no groups. So nothing else sets a timer, and each command fails as soon as the
/// host gets it.
#[tokio::test]
async fn a_shell_ends_the_wait_if_no_further_command_arrives() {
    let prepared = Prepared::new(ShellConfig::of(NodeId(1), Epoch(1)), Vec::new(), None);
    let transport = Arc::new(MemoryNetwork::new().join(NodeId(1), prepared.inbound()));
    let (log, runtime) = (Arc::new(MemoryLog::default()), tokio::runtime::Handle::current());
    let shell = prepared.start(log, transport, &runtime).unwrap();
    let handle = shell.handle();
    join_all((0..2 * BUSY_MIN).map(|_| handle.propose_unhurried(BUSY, Bytes::new()))).await;
    let last = timeout(Duration::from_secs(20), handle.propose_piggybacked(BUSY, Bytes::new()));
    assert_eq!(last.await, Ok(Err(ProposeError::NoGroup)));
}
