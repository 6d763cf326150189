//! Tests nodes that return with another log.

use std::{sync::Arc, time::Duration};

use conclave_consensus::{Consensus, LogOp, Membership, NodeId, ReplicaId, Settings, Timing};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{
    GroupSetup, HostRecord, Prepared, Shell, ShellConfig, begin_epoch, boot_group, boot_time,
};
use conclave_storage::{HOST_GROUP, LogStore, MemoryLog};
use conclave_transport::{Inbound, MemoryNetwork, MemoryTransport, Packet, Topic, Transport};
use prost::Message as _;

use crate::fixture::{GROUP, Sum, add, until, within};

/// Switches the greetings off, so that the node leaves its log as `1d915abc` does.
#[derive(Debug)]
struct Earlier(MemoryTransport);

impl Transport for Earlier {
    fn send(&self, to: NodeId, packets: &mut Vec<Packet>) {
        self.0.send(to, packets);
    }

    fn checks_incarnations(&self) -> bool {
        true
    }
}

/// Loses all answers to greetings.
#[derive(Debug)]
struct Deaf(Arc<dyn Inbound>);

impl Inbound for Deaf {
    fn receive(&self, from: NodeId, mut packets: Vec<Packet>) {
        packets.retain(
            |packet| !matches!(packet, Packet::Notice { topic, .. } if *topic != Topic::Note),
        );
        self.0.receive(from, packets);
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Current,
    Earlier,
    Deaf,
}

struct Cluster {
    network: MemoryNetwork,
    logs: [Arc<MemoryLog>; 3],
    is_paxos: bool,
}

impl Cluster {
    /// Runs three nodes until they know each other.
    async fn start(is_paxos: bool) -> (Self, [Shell; 3]) {
        let cluster = Self { network: MemoryNetwork::new(), logs: Default::default(), is_paxos };
        let shells = [1, 2, 3].map(|id| cluster.run(id, Kind::Current));
        for (shell, log) in shells.iter().zip(&cluster.logs) {
            sum(shell).await;
            let meta = || log.state(HOST_GROUP).meta;
            let knows = |id: u64| meta().windows(8).any(|bytes| bytes == id.to_le_bytes());
            until(|| (1..=3).all(knows)).await;
        }
        (cluster, shells)
    }

    fn run(&self, id: u64, kind: Kind) -> Shell {
        let log = Arc::clone(&self.logs[id as usize - 1]);
        let epoch = begin_epoch(&*log, 7, NodeId(id)).unwrap();
        if kind == Kind::Earlier {
            let record = HostRecord { cluster: 7, node: id, epoch: epoch.0 }.encode_to_vec();
            log.append(&[(HOST_GROUP, vec![LogOp::Meta(record.into())])]).unwrap();
        }
        let members = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let boot =
            boot_group(&*log, GROUP, ReplicaId(id), None, &members, boot_time(), id).unwrap();
        let state = boot.state.clone();
        let timing = Timing { heartbeat: Duration::from_millis(40), election: ELECTION };
        let settings = Settings { timing, ..Settings::default() };
        let core: Box<dyn Consensus> = match self.is_paxos {
            true => Box::new(Paxos::new(boot, settings).unwrap()),
            false => Box::new(Raft::new(boot, settings).unwrap()),
        };
        let setup = GroupSetup { group: GROUP, core, machine: Box::new(Sum::default()), state };
        let prepared = Prepared::new(ShellConfig::of(NodeId(id), epoch), vec![setup], None);
        let join = |inbound| self.network.join(NodeId(id), inbound);
        let transport: Arc<dyn Transport> = match kind {
            Kind::Current => Arc::new(join(prepared.inbound())),
            Kind::Earlier => Arc::new(Earlier(join(prepared.inbound()))),
            Kind::Deaf => Arc::new(join(Arc::new(Deaf(prepared.inbound())))),
        };
        prepared.start(log, transport, &tokio::runtime::Handle::current()).unwrap()
    }
}

const ELECTION: Duration = Duration::from_millis(400);

async fn sum(shell: &Shell) -> u64 {
    loop {
        within(shell.handle().read_barrier(GROUP)).await.unwrap();
        if let Ok(sum) = add(&shell.handle(), 0).await {
            return sum;
        }
    }
}

#[testbed::test]
async fn an_empty_log_forms_no_quorum_with_a_lagging_node() {
    for is_paxos in [false, true] {
        let (mut cluster, [one, two, three]) = Cluster::start(is_paxos).await;
        three.stop();
        sum(&one).await;
        assert_eq!(add(&one.handle(), 5).await, Ok(5));
        one.stop();
        two.stop();

        let real = std::mem::take(&mut cluster.logs[1]);
        let three = cluster.run(3, Kind::Current);
        let two = cluster.run(2, Kind::Deaf);
        let found = tokio::time::timeout(20 * ELECTION, sum(&three)).await;
        assert!(found.is_err(), "the acknowledged sum 5 has become {found:?}");
        two.stop();
        let two = cluster.run(2, Kind::Current);
        let why = within(two.handle().failed()).await.to_string();
        assert!(why.contains("another log") && why.contains("new node id"), "{why}");
        two.stop();

        cluster.logs[1] = real;
        let _two = cluster.run(2, Kind::Current);
        assert_eq!(sum(&three).await, 5);
    }
}

#[testbed::test]
async fn a_node_keeps_its_vote_through_a_downgrade_and_an_upgrade() {
    let (cluster, [_one, mut two, three]) = Cluster::start(false).await;
    assert_eq!(add(&two.handle(), 5).await, Ok(5));
    three.stop();
    for kind in [Kind::Earlier, Kind::Current, Kind::Earlier, Kind::Current] {
        two.stop();
        two = cluster.run(2, kind);
        assert_eq!(sum(&two).await, 5);
    }
}
