//! Starts a node. First the node finds its group and opens the log and the state. Then it sets up
//! the transport, and starts the threads.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use conclave_consensus::{Epoch, LogOp, NodeId, ReplicaId, Settings, SnapshotMeta};
use conclave_platform::task::spawn_in;
use conclave_replica::{
    CheckpointPolicy, Fatal, GroupSetup, Handle, HostConfig, Prepared, ShellConfig, boot_group,
    boot_time,
};
use conclave_storage::LogStore as _;
use conclave_transport::{ClusterId, TcpTransport};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    Builder, Failure, Node, StartError, State,
    claim::{Claim, Owner},
    digests::{Digests, compare},
    disk::{Disk, unusable},
    door::{Door, FirstState, Live},
    first_state::{self, Origin},
    identity::{Assignment, Identity},
    meeting::find_place,
    node::Inner,
    once::Calls,
    progress::{Contacts, Reports},
    replicated::{Access, Replicated},
    running::{Connections, Network, Running},
    state::{Adapter, Purpose, Site},
    upkeep::{GROUP, Upkeep},
    verdict::Verdict,
};

/// A running node that the caller of `start` has not taken yet.
pub(crate) struct Launched<S: State> {
    inner: Inner<S>,
    running: Running,
}

impl<S: State> Launched<S> {
    pub(crate) fn into_node(self, network: Network, owner: Owner) -> Node<S> {
        let running = Running { lent: Some((network, owner)), ..self.running };
        Node::new(Inner { running: Mutex::new(Some(running)), ..self.inner })
    }
}

/// Starts all parts of a node on the current tokio runtime.
pub(crate) async fn launch<S: State>(
    builder: Builder,
    adapter: Box<dyn Adapter<S>>,
    origin: Origin,
    claim: Arc<Claim>,
) -> Result<Launched<S>, StartError> {
    let directory = &builder.directory;
    let Open { own, assignment, disk, saved, digests, replicated, access } =
        open(&builder, adapter, origin, &claim).await?;
    let Access { codec, reader } = access;
    // A node with a checkpoint needs the file only for other nodes, so damage must not stop it.
    let fingerprint =
        assignment.founded_from.or_else(|| Some(first_state::read(directory).ok()??.fingerprint()));
    let shared = Arc::clone(&replicated.shared);
    let setup = boot(&builder, own, &assignment, &disk, saved, replicated)?;

    let Assignment { group, form, .. } = assignment;
    let door = Door::new(&builder, form, FirstState { fingerprint, founds: false }, &claim);
    let options = builder.transport_options(own, ClusterId(group), Arc::clone(&door) as _);
    let transport = Arc::new(TcpTransport::bind(options).await?);
    let config = shell_config(&builder, &assignment, own, disk.epoch);
    let prepared = Prepared::new(config, vec![setup], None);
    let inbound = prepared.inbound();
    let runtime = tokio::runtime::Handle::current();
    let shell = prepared
        .start(Arc::clone(&disk.log) as _, Arc::clone(&transport) as _, &runtime)
        .map_err(StartError::Threads)?;

    let handle = shell.handle();
    let roster = shared.roster.subscribe();
    let membership = handle.membership(GROUP).expect("the shell has this group");
    let contacts = Arc::new(Contacts::new(inbound));
    let (reports, reporting) = Reports::new(own, handle.clone(), Arc::clone(&contacts));
    let live = Live {
        assignment: assignment.clone(),
        roster: roster.clone(),
        membership,
        digests: digests.clone(),
        directory: directory.clone(),
        reports: reports.clone(),
    };
    door.live.set(live).expect("the value is set only here");
    transport.start(contacts);
    let failure = watch::Sender::new(None);
    let upkeep = Upkeep {
        handle: handle.clone(),
        transport: Arc::clone(&transport),
        roster,
        assignment,
        own,
        promote_within_entries: builder.settings.promote_within_entries,
        failure: failure.clone(),
    };
    let mut tasks = JoinSet::new();
    spawn_in(&mut tasks, upkeep.run());
    spawn_in(&mut tasks, watch_for_failure(handle, shared.verdict.clone(), failure.clone()));
    spawn_in(&mut tasks, reporting);
    if let Some(digests) = digests {
        let connector = Arc::clone(&builder.connector);
        let reader = Arc::clone(&reader);
        let comparing =
            compare(Arc::clone(&shared), digests, reader, own, connector, failure.clone());
        spawn_in(&mut tasks, comparing);
    }
    let running = Running {
        shell,
        transport: Connections(transport),
        tasks,
        log: disk.log,
        directory: directory.clone(),
        lent: None,
    };
    let limits = builder.limits();
    let address = builder.address;
    let inner = Inner {
        shared,
        form,
        codec,
        reader,
        address,
        group,
        limits,
        reports,
        log_syncs: disk.syncs,
        failure,
        running: Mutex::default(),
    };
    Ok(Launched { inner, running })
}

/// The log and the state of a node whose threads do not run yet.
struct Open<S: State> {
    own: NodeId,
    assignment: Assignment,
    disk: Disk,
    saved: Option<SnapshotMeta>,
    digests: Option<Arc<Digests>>,
    replicated: Replicated,
    access: Access<S>,
}

/// Opens the log and the state. If the node does not belong to a group yet, first finds one.
async fn open<S: State>(
    builder: &Builder,
    adapter: Box<dyn Adapter<S>>,
    origin: Origin,
    claim: &Arc<Claim>,
) -> Result<Open<S>, StartError> {
    let directory = &builder.directory;
    let mut identity = Identity::open(directory, &builder.address)?;
    identity.check(directory, &builder.address, builder.engine)?;
    let own = NodeId(identity.node);
    let form = adapter.form();
    let is_new = identity.assignment.is_none();
    let assignment = match identity.assignment.clone() {
        Some(_) if origin.founds() => {
            return Err(StartError::Founding(format!(
                "{} already belongs to a group; call `start` to continue with this group, or use \
                 an empty directory",
                directory.display()
            )));
        }
        Some(assignment) => assignment,
        None => {
            let first_state = first_state::offer(directory, &*adapter, origin)?;
            find_place(&identity, builder, form, first_state, claim).await?
        }
    };
    form.check(assignment.form)?;
    let purpose = match assignment.founded_from {
        _ if !is_new => Purpose::Resume,
        None => Purpose::Begin,
        Some(_) if assignment.founders.has_node(own) => {
            Purpose::Plant(assignment.first_membership(own))
        }
        Some(_) => {
            // A later member of such a group gets a snapshot, and has no first state to offer.
            first_state::remove(directory)?;
            Purpose::Begin
        }
    };
    let disk = Disk::open(directory, &identity, &assignment, is_new).await?;
    let recording = builder.recording.clone();
    let site = Site { recording, ..Site::new(directory, disk.generation(), &assignment, purpose) };
    let opened = adapter.open(&site)?;
    if let (Purpose::Plant(_), Some(planted)) = (&site.purpose, &opened.saved) {
        disk.log.append(&[(GROUP, vec![LogOp::Reset(Box::new(planted.clone()))])])?;
        disk.log.sync()?;
    }
    if is_new {
        // Write the assignment to the file `NODE` only after the log exists. With this order, an
        // assignment without a log always means that the log was lost.
        identity.assignment = Some(assignment.clone());
        identity.write(directory).map_err(|why| unusable(directory, why))?;
    }
    let saved = opened.saved.clone();
    let digests = opened.digests.clone();
    let calls = Calls::new(own.0, disk.epoch.0);
    let (replicated, access) = Replicated::new(opened, &site, calls, Arc::clone(claim));
    Ok(Open { own, assignment, disk, saved, digests, replicated, access })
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
fn boot(
    builder: &Builder,
    own: NodeId,
    assignment: &Assignment,
    disk: &Disk,
    checkpoint: Option<SnapshotMeta>,
    machine: Replicated,
) -> Result<GroupSetup, StartError> {
    // The seed differs on each node and after each start.
    let seed = own.0 ^ disk.epoch.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let (log, replica) = (disk.log.as_ref(), ReplicaId(assignment.replica));
    let first = assignment.first_membership(own);
    let boot = boot_group(log, GROUP, replica, checkpoint, &first, boot_time(), seed)?;
    check_peers(builder, assignment, machine.addresses(&boot.state.config, &boot.entries))?;
    let state = SnapshotMeta { generation: disk.generation(), ..boot.state.clone() };
    // `Upkeep` promotes the learners, because only the roster knows which of them shall vote.
    let settings = Settings { promote_within_entries: None, ..builder.settings };
    let core = builder.engine.boot(boot, settings)?;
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
async fn watch_for_failure(
    handle: Handle,
    verdict: Verdict,
    failure: watch::Sender<Option<Failure>>,
) {
    let why = match handle.failed().await {
        Fatal::Removed { .. } => Failure::Removed,
        Fatal::Panicked("apply") => verdict.failure(),
        other => Failure::Fatal(other),
    };
    tracing::error!("the node has stopped: {why}");
    failure.send_replace(Some(why));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, roster::Roster, state::Form};

    #[test]
    fn the_node_chooses_first_percent_only_if_the_program_does_not() {
        let founders = Roster::of([("a:1".to_owned(), 1), ("b:1".to_owned(), 2)]);
        let assignment = Assignment::of_founder(1, Engine::Raft, Form::Machine, founders, 1);
        let first_percent = |builder: Builder| {
            shell_config(&builder, &assignment, NodeId(1), Epoch(1)).checkpoint.first_percent
        };
        let builder = Builder::new("unused", "a:1", ["a:1", "b:1"]);
        assert_eq!(first_percent(builder.clone().checkpoint(|policy| policy.entries = 9)), 50);
        assert_eq!(first_percent(builder.checkpoint(|policy| policy.first_percent = 100)), 100);
    }
}
