//! Starts a node. First the node finds its group and opens the log and the state. Then it sets up
//! the transport, and starts the threads.

use std::{
    collections::BTreeSet,
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use conclave_consensus::{Epoch, NodeId, ReplicaId, SnapshotMeta};
use conclave_platform::task::spawn_in;
use conclave_replica::{
    CheckpointPolicy, Fatal, GroupSetup, Handle, HostConfig, Prepared, ShellConfig, boot_group,
    boot_time,
};
use conclave_storage::DirectoryLock;
use conclave_transport::{ClusterId, TcpTransport};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    Builder, Failure, Machine, Node, StartError,
    backup::Image,
    digests::compare,
    disk::{Disk, unusable},
    door::{Door, FirstState, Live},
    first_state,
    identity::{Assignment, Identity},
    meeting::{Place, find_place},
    node::Inner,
    progress::{Contacts, Reports},
    replicated::{Replicated, Shared},
    running::{Network, Running},
    upkeep::{GROUP, Upkeep},
};

/// The parts of a running node, without its runtime.
pub(crate) struct Launched<M: Machine> {
    running: Running,
    shared: Arc<Shared<M>>,
    builder: Builder,
    group: u64,
    reports: Reports,
    failure: watch::Sender<Option<Failure>>,
}

impl<M: Machine> Launched<M> {
    pub(crate) fn into_node(self, network: Network) -> Node<M> {
        let Self { mut running, shared, builder, group, failure, reports } = self;
        running.network = Some(network);
        let (limits, running) = (builder.limits(), Mutex::new(Some(running)));
        Node::new(Inner {
            shared,
            address: builder.address,
            group,
            limits,
            failure,
            reports,
            running,
        })
    }
}

/// Starts all parts of a node on the current tokio runtime.
pub(crate) async fn launch<M: Machine>(
    builder: Builder,
    mut machine: M,
    founds: bool,
) -> Result<Launched<M>, StartError> {
    let directory = &builder.directory;
    let lock = lock(directory)?;
    let (identity, assignment, disk) = open(&builder, &machine, founds).await?;
    if disk.state.checkpoint().is_none() {
        machine = first_state::choose(directory, machine)?;
        if assignment.founded_from.is_none() {
            first_state::store_if_missing(directory, &machine)?;
        }
    }
    // A node with a checkpoint needs the file only for other nodes, so damage must not stop it.
    let fingerprint =
        assignment.founded_from.or_else(|| Some(first_state::read(directory).ok()??.fingerprint()));
    let first_state = FirstState { fingerprint, founds: false };
    let own = NodeId(identity.node);
    let (replicated, shared) =
        Replicated::open(Arc::clone(&disk.state), machine, &assignment.founders)?;
    let setup = boot(&builder, own, &assignment, &disk, replicated)?;

    let (engine, peers) = (builder.engine, builder.peers.clone());
    let door = Arc::new(Door { engine, peers, first_state, live: Default::default() });
    let options =
        builder.transport_options(own, ClusterId(assignment.group), Arc::clone(&door) as _);
    let transport = Arc::new(TcpTransport::bind(options).await?);
    let config = shell_config(&builder, &assignment, own, disk.epoch);
    let prepared = Prepared::new(config, vec![setup], None);
    let (inbound, files) = (prepared.inbound(), disk.files);
    let shell = prepared
        .start(disk.log, Arc::clone(&transport) as _, &tokio::runtime::Handle::current())
        .map_err(StartError::Threads)?;

    let (handle, roster) = (shell.handle(), shared.roster.subscribe());
    let membership = handle.membership(GROUP).expect("the shell has this group");
    let digests = Arc::clone(&shared.digests);
    let contacts = Arc::new(Contacts::new(inbound));
    let (reports, reporting) = Reports::new(own, handle.clone(), Arc::clone(&contacts));
    let live = Live {
        assignment: assignment.clone(),
        roster: roster.clone(),
        membership,
        digests,
        directory: directory.clone(),
        reports: reports.clone(),
    };
    door.live.set(live).expect("the value is set only here");
    transport.start(contacts);
    let failure = watch::Sender::new(None);
    let group = assignment.group;
    let upkeep = Upkeep {
        handle: handle.clone(),
        transport: Arc::clone(&transport),
        roster,
        assignment,
        own,
        failure: failure.clone(),
    };
    let watching = watch_for_failure(handle, Arc::clone(&shared), failure.clone());
    let connector = Arc::clone(&builder.connector);
    let comparing = compare(Arc::clone(&shared), own, connector, failure.clone());
    let mut tasks = JoinSet::new();
    spawn_in(&mut tasks, upkeep.run());
    spawn_in(&mut tasks, watching);
    spawn_in(&mut tasks, comparing);
    spawn_in(&mut tasks, reporting);
    let running = Running { shell, transport, tasks, files, lock, network: None };
    Ok(Launched { running, shared, builder, group, failure, reports })
}

pub(crate) fn lock(directory: &Path) -> Result<DirectoryLock, StartError> {
    DirectoryLock::acquire(directory).map_err(|why| match why.kind() {
        io::ErrorKind::ResourceBusy => StartError::InUse(directory.to_owned()),
        _ => unusable(directory, why),
    })
}

/// Opens the directory. If the node does not belong to a group yet, first finds a group for it.
async fn open<M: Machine>(
    builder: &Builder,
    machine: &M,
    founds: bool,
) -> Result<(Identity, Assignment, Disk), StartError> {
    let directory = &builder.directory;
    let mut identity = Identity::open(directory, &builder.address)?;
    identity.check(directory, &builder.address, builder.engine)?;
    if let Some(assignment) = identity.assignment.clone() {
        if founds {
            return Err(StartError::Founding(format!(
                "{} already belongs to a group; call `start` to continue with this group, or use \
                 an empty directory",
                directory.display()
            )));
        }
        let disk = Disk::open(directory, &identity, &assignment, false).await?;
        return Ok((identity, assignment, disk));
    }
    let own = NodeId(identity.node);
    let given = match Image::of(machine) {
        Err(why) if founds => return Err(StartError::Founding(why.to_string())),
        // With `start`, a state that cannot be saved stops the node only at its first save.
        given => given.ok(),
    };
    let first_state = FirstState { fingerprint: given.as_ref().map(Image::fingerprint), founds };
    let Place { assignment, fetched } = find_place(&identity, builder, first_state).await?;
    let disk = Disk::open(directory, &identity, &assignment, true).await?;
    let is_planted = assignment.founded_from.is_some() && assignment.founders.has_node(own);
    // A later member of a group from `found` gets a snapshot, and has no first state to offer.
    if let Some(image) = fetched.or(given)
        && (is_planted || assignment.founded_from.is_none())
    {
        image.write(&first_state::path(directory)).map_err(StartError::FirstState)?;
        if is_planted {
            first_state::plant::<M>(&image, own, &assignment, &disk)?;
        }
    }
    // Write the assignment to the file `NODE` only after the log exists. With this order, an
    // assignment without a log always means that the log was lost.
    identity.assignment = Some(assignment.clone());
    identity.write(directory).map_err(|why| unusable(directory, why))?;
    Ok((identity, assignment, disk))
}

/// Checks that the directory and the given peers belong to the same group. `members` are the
/// addresses of all members found in the saved state or in the log.
fn check_peers(
    builder: &Builder,
    assignment: &Assignment,
    members: Vec<String>,
) -> Result<(), StartError> {
    let known: BTreeSet<String> =
        members.into_iter().chain(assignment.members.addresses()).collect();
    let is_other = |address: &&String| **address != builder.address;
    let mut others = builder.peers.iter().filter(is_other).peekable();
    if others.peek().is_some() && others.all(|address| !known.contains(address)) {
        let (directory, peers) = (builder.directory.clone(), builder.peers.clone());
        return Err(StartError::OtherGroup { directory, found: known, peers });
    }
    Ok(())
}

/// Checks the given peers with `check_peers`, and then creates the consensus engine from the data
/// on disk.
fn boot<M: Machine>(
    builder: &Builder,
    own: NodeId,
    assignment: &Assignment,
    disk: &Disk,
    machine: Replicated<M>,
) -> Result<GroupSetup, StartError> {
    let checkpoint = disk.state.checkpoint().map(|last| last.meta);
    // The seed differs on each node and after each start.
    let seed = own.0 ^ disk.epoch.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let (log, replica) = (disk.log.as_ref(), ReplicaId(assignment.replica));
    let first = assignment.first_membership(own);
    let boot = boot_group(log, GROUP, replica, checkpoint, &first, boot_time(), seed)?;
    check_peers(builder, assignment, machine.addresses(&boot.state.config, &boot.entries))?;
    let state = SnapshotMeta { generation: disk.generation, ..boot.state.clone() };
    let core = builder.engine.boot(boot, builder.settings)?;
    Ok(GroupSetup { group: GROUP, core, machine: Box::new(machine), state })
}

fn shell_config(
    builder: &Builder,
    assignment: &Assignment,
    own: NodeId,
    epoch: Epoch,
) -> ShellConfig {
    // By default, the first save is due at a different time on each member, so that the members do
    // not save their states at the same moment.
    let members = &assignment.members.listed;
    let before = members.values().take_while(|node| **node != own.0).count();
    let first_percent = match builder.checkpoint.first_percent {
        0 => ((before + 1) * 100 / members.len().max(1)).clamp(1, 100) as u8,
        chosen => chosen,
    };
    let parked_for = builder.limits().leaderless();
    ShellConfig {
        host: HostConfig { parked_for, ..HostConfig::of(own, epoch) },
        checkpoint: CheckpointPolicy { first_percent, ..builder.checkpoint },
        ..ShellConfig::of(own, epoch)
    }
}

/// Waits until the shell (the node's threads) fails, and reports the failure to the node's callers.
async fn watch_for_failure<M: Machine>(
    handle: Handle,
    shared: Arc<Shared<M>>,
    failure: watch::Sender<Option<Failure>>,
) {
    let why = match handle.failed().await {
        Fatal::Removed { .. } => Failure::Removed,
        Fatal::Panicked("apply") => shared.machine_failure(),
        other => Failure::Fatal(other),
    };
    tracing::error!("the node has stopped: {why}");
    failure.send_replace(Some(why));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, roster::Roster};

    #[test]
    fn the_node_chooses_first_percent_only_if_the_program_does_not() {
        let founders = Roster::of([("a:1".to_owned(), 1), ("b:1".to_owned(), 2)]);
        let assignment = Assignment::of_founder(1, Engine::Raft, founders, 1);
        let first_percent = |builder: Builder| {
            shell_config(&builder, &assignment, NodeId(1), Epoch(1)).checkpoint.first_percent
        };
        let builder = Builder::new("unused", "a:1", ["a:1", "b:1"]);
        assert_eq!(first_percent(builder.clone().checkpoint(|policy| policy.entries = 9)), 50);
        assert_eq!(first_percent(builder.checkpoint(|policy| policy.first_percent = 100)), 100);
    }
}
