//! The calls from the simulated cluster to its scenario.

use conclave_consensus::{Entry, GroupId, NodeId, SnapshotMeta};
use conclave_replica::{HostConfig, HostEffect, Logged, SnapshotTurn};
use conclave_storage::Wal;

use super::{Context, Fault, Life, Node, StartError, World};
use crate::{check::Violation, clock::SimTime};

/// What the nodes of a cluster serve, who uses them, and what is checked.
pub(crate) trait Scenario: Sized + 'static {
    type Event;
    /// The checkers that run during the simulation.
    type Checks;
    /// The clients and operators.
    type Users;
    /// What a node keeps after a crash, in addition to its disks.
    type Identity;
    /// What a process keeps to serve the users.
    type Service;
    /// What a process keeps for each replica.
    type Replica;

    /// Whether a damaged or full log may stop a running node at any time. If not, the scenario
    /// chooses the moments at which its groups can survive the loss of a disk.
    const LOSES_LOGS: bool;

    /// A run with more events in one second fails, because its nodes are probably exchanging
    /// messages in an endless loop.
    fn events_a_second_max(world: &World<Self>) -> u64;

    fn happen(world: &mut World<Self>, event: Self::Event) -> Result<(), Violation>;

    /// Injects a fault that [`World::break_something`] leaves to the scenario.
    fn inject(world: &mut World<Self>, fault: Fault, node: u64) -> Result<(), Violation>;

    /// Tells the checkers that the clock of a node has jumped.
    fn jumped(world: &mut World<Self>, node: u64, by: SimTime);

    /// Whether a node has nothing to run.
    fn is_spare(_: &Node<Self>) -> bool {
        false
    }

    /// Creates the process of a node.
    fn start(
        node: &mut Node<Self>,
        context: &mut Context<Self>,
        log: Wal,
        config: HostConfig,
    ) -> Result<Life<Self>, StartError>;

    /// Tells the users that a process has ended.
    fn ended(_: &mut Context<Self>, _: Self::Service) {}

    /// Maximum time until a node that has just stopped starts again.
    fn down_max(_: &mut Node<Self>, context: &Context<Self>) -> SimTime {
        context.options.faults.down_max
    }

    /// Handles an effect of the host, before the node passes it to a thread.
    fn effect(
        node: &mut Node<Self>,
        context: &mut Context<Self>,
        effect: &HostEffect,
    ) -> Result<(), Violation>;

    /// Called when the first `elements` of the queued log operations may have reached the disk.
    fn appended(_: &Node<Self>, _: &mut Context<Self>, _elements: usize) -> Result<(), Violation> {
        Ok(())
    }

    /// Called after a sync of the log.
    fn synced(node: &Node<Self>, context: &mut Context<Self>, logged: &Logged);

    /// Checks and applies entries, and passes on their replies.
    fn apply(
        node: &mut Node<Self>,
        context: &mut Context<Self>,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<(), Violation>;

    /// Called after a replica has installed a snapshot.
    fn installed(
        node: &mut Node<Self>,
        context: &mut Context<Self>,
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation>;

    /// Called when a checkpoint is durable.
    fn checkpointed(
        node: &mut Node<Self>,
        context: &mut Context<Self>,
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation>;

    /// Called before the node sends a piece of a snapshot to one of the `waiting` nodes.
    fn served(
        _: &mut Node<Self>,
        _: &mut Context<Self>,
        _: &SnapshotTurn,
        _waiting: &[NodeId],
    ) -> Result<(), Violation> {
        Ok(())
    }

    /// Called before the tasks of a node run.
    fn prepare_tasks(_: &mut Node<Self>, _: &mut Context<Self>) {}

    /// Whether a task of the node may be waiting for a timer.
    fn has_timers(life: &Life<Self>) -> bool;

    /// How much longer than usual the next apply work of a group takes.
    fn extra_apply_time(_context: &mut Context<Self>, _group: GroupId) -> SimTime {
        0
    }
}
