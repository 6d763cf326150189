//! Tests calls to a group from a node that has no replica of it, and from one that has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Consensus, GroupId, Membership, MembershipChange, NodeId, ReplicaId, Settings,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{
    CallError, GroupClient, GroupSetup, Handle, NoSuchGroup, Prepared, Shell, ShellConfig,
    begin_epoch, boot_group, boot_time,
};
use conclave_storage::{Map, MapMachine, MemoryEngine, MemoryLog, StateError, open_state};
use conclave_transport::{ClusterId, Link, MemoryNetwork, TcpOptions, TcpTransport, Transport};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::fixture::{GROUP, PATIENCE, until, within};

/// The node without a replica. The members are the nodes 1 to 3.
const OUTSIDER: u64 = 9;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Engine {
    Raft,
    Paxos,
}

#[derive(Clone, Copy, Debug)]
enum Network {
    Memory,
    Tcp,
}

struct Node {
    shell: Shell,
    tcp: Option<Arc<TcpTransport>>,
}

/// The state counts how often each command was applied. A query is a command, and returns its
/// count.
struct Cluster {
    engine: Engine,
    network: Network,
    memory: MemoryNetwork,
    logs: BTreeMap<u64, Arc<MemoryLog>>,
    nodes: BTreeMap<u64, Node>,
}

fn count(map: &Map, key: &[u8]) -> Result<u8, StateError> {
    Ok(map.get(key)?.map_or(0, |count| count[0]))
}

fn founders() -> Membership {
    Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))))
}

impl Cluster {
    async fn start(engine: Engine, network: Network) -> Self {
        let memory = MemoryNetwork::new();
        let mut cluster =
            Self { engine, network, memory, logs: BTreeMap::new(), nodes: BTreeMap::new() };
        cluster.start_node(OUTSIDER).await;
        for id in 1..=3 {
            cluster.start_member(id).await;
        }
        cluster
    }

    async fn start_member(&mut self, id: u64) {
        self.start_node(id).await;
        self.add_replica(id, ReplicaId(id), &founders()).await;
    }

    async fn start_node(&mut self, id: u64) {
        let log = Arc::clone(self.logs.entry(id).or_default());
        let epoch = begin_epoch(&*log, 1, NodeId(id)).unwrap();
        let prepared = Prepared::new(ShellConfig::of(NodeId(id), epoch), Vec::new(), None);
        let mut tcp = None;
        let transport: Arc<dyn Transport> = match self.network {
            Network::Memory => Arc::new(self.memory.join(NodeId(id), prepared.inbound())),
            Network::Tcp => {
                let options = TcpOptions::new(NodeId(id), ClusterId(1), vec!["127.0.0.1:0".into()]);
                let own = Arc::new(TcpTransport::bind(options).await.unwrap());
                own.start(prepared.inbound());
                for (other_id, other) in &self.nodes {
                    let other = other.tcp.as_ref().unwrap();
                    own.set_peer(NodeId(*other_id), &[other.addresses()[0].to_string()]);
                    other.set_peer(NodeId(id), &[own.addresses()[0].to_string()]);
                }
                tcp = Some(Arc::clone(&own));
                own
            }
        };
        let shell = prepared.start(log, transport, &tokio::runtime::Handle::current()).unwrap();
        self.nodes.insert(id, Node { shell, tcp });
    }

    async fn add_replica(&self, id: u64, replica: ReplicaId, members: &Membership) {
        let log = &*self.logs[&id];
        let seed = boot_time().0 ^ id;
        let boot = boot_group(log, GROUP, replica, None, members, boot_time(), seed).unwrap();
        let state = boot.state.clone();
        let settings = Settings { entry_bytes_max: 1 << 20, ..Settings::default() };
        let core: Box<dyn Consensus> = match self.engine {
            Engine::Raft => Box::new(Raft::new(boot, settings).unwrap()),
            Engine::Paxos => Box::new(Paxos::new(boot, settings).unwrap()),
        };
        let store = open_state(&MemoryEngine::new(), log, GROUP).unwrap();
        let (machine, reader) = MapMachine::open(store, |map, command| {
            let count = Bytes::from(vec![count(map, command)? + 1]);
            map.put(command, count.clone())?;
            Ok(count)
        });
        let handle = self.handle(id);
        let setup = GroupSetup { group: GROUP, core, machine: Box::new(machine), state };
        handle.add_group(setup).await.unwrap();
        let serving = handle.serve(GROUP, move |query| match query {
            b"fail" => Err("no such query".into()),
            b"panic" => panic!("the query function is broken"),
            b"large" => Ok(vec![0; 9 << 20].into()),
            key => Ok(vec![reader.read(|map| count(map, key))?].into()),
        });
        serving.unwrap();
    }

    /// The node sends nothing more, as after a crash.
    async fn kill(&mut self, id: u64) {
        let Node { shell, tcp } = self.nodes.remove(&id).unwrap();
        self.memory.leave(NodeId(id));
        self.set_isolated(id, true);
        if let Some(tcp) = tcp {
            tcp.shutdown().await;
        }
        drop(shell);
    }

    async fn restart(&mut self, id: u64) {
        // The threads of the earlier run end meanwhile.
        sleep(Duration::from_millis(10)).await;
        self.set_isolated(id, false);
        self.start_member(id).await;
    }

    fn set_isolated(&self, id: u64, is_isolated: bool) {
        for other in self.logs.keys() {
            self.memory.set_cut(NodeId(id), NodeId(*other), is_isolated);
        }
    }

    fn handle(&self, id: u64) -> Handle {
        self.nodes[&id].shell.handle()
    }

    fn client(&self, id: u64) -> Arc<dyn GroupClient> {
        self.handle(id).client(GROUP, (1..=3).map(NodeId), TIMEOUT)
    }

    async fn leader(&self) -> u64 {
        let leads =
            |id: &u64| self.handle(*id).role(GROUP).is_some_and(|role| role.borrow().serving);
        testbed::eventually(async || self.nodes.keys().copied().find(leads)).await
    }
}

fn times(count: u8) -> Result<Bytes, CallError> {
    Ok(vec![count].into())
}

/// Proposes distinct commands while each leader and each follower is killed in turn, and then
/// compares each answer with the state.
async fn answers_are_true_during_kills(engine: Engine, network: Network) {
    let mut cluster = Cluster::start(engine, network).await;
    let client = cluster.client(OUTSIDER);
    let mut answers = Vec::new();
    for round in 0..4 {
        assert_eq!(client.propose(format!("before {round}").into()).await, times(1));
        let leader = cluster.leader().await;
        let victim = if round % 2 == 0 { leader } else { leader % 3 + 1 };
        let proposing = join_all((0..20).map(async |nth| {
            sleep(Duration::from_millis(nth * nth)).await;
            let command = Bytes::from(format!("{round}/{nth}"));
            (command.clone(), client.propose(command).await)
        }));
        let killing = async {
            sleep(Duration::from_millis(25)).await;
            cluster.kill(victim).await;
        };
        answers.extend(tokio::join!(proposing, killing).0);
        assert_eq!(client.read(format!("before {round}").into()).await, times(1));
        assert_eq!(client.propose(format!("after {round}").into()).await, times(1));
        cluster.restart(victim).await;
        within(cluster.handle(victim).read_barrier(GROUP)).await.unwrap();
    }
    assert!(answers.iter().any(|(_, answer)| answer.is_ok()));
    assert!(answers.iter().any(|(_, answer)| answer.is_err()), "no kill has hit a command");
    for (command, answer) in answers {
        let applied = client.read(command.clone()).await.unwrap()[0];
        match answer {
            Ok(reply) => assert_eq!((reply[0], applied), (1, 1), "{command:?}"),
            Err(why) => assert!(applied <= u8::from(why.may_be_applied()), "{command:?}: {why}"),
        }
    }
}

#[testbed::test]
async fn answers_are_true_during_kills_with_raft_in_memory() {
    answers_are_true_during_kills(Engine::Raft, Network::Memory).await;
}

#[testbed::test]
async fn answers_are_true_during_kills_with_paxos_in_memory() {
    answers_are_true_during_kills(Engine::Paxos, Network::Memory).await;
}

#[testbed::test]
async fn answers_are_true_during_kills_with_raft_over_tcp() {
    answers_are_true_during_kills(Engine::Raft, Network::Tcp).await;
}

#[testbed::test]
async fn answers_are_true_during_kills_with_paxos_over_tcp() {
    answers_are_true_during_kills(Engine::Paxos, Network::Tcp).await;
}

#[testbed::test]
async fn a_member_uses_its_own_replica_and_other_members_after_the_replica_has_stopped() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let follower = cluster.leader().await % 3 + 1;
    let alone = cluster.handle(follower).client(GROUP, [], TIMEOUT);
    assert_eq!(alone.propose("a".into()).await, times(1));
    assert_eq!(alone.read("a".into()).await, times(1));

    cluster.handle(follower).stop_group(GROUP).await;
    assert_eq!(cluster.client(follower).propose("a".into()).await, times(2));
    let serving = cluster.handle(follower).serve(GROUP, |_| Ok(Bytes::new()));
    assert_eq!(serving, Err(NoSuchGroup(GROUP)));
}

#[testbed::test]
async fn a_member_whose_replica_is_stuck_uses_other_members_if_it_finds_any() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let leader = cluster.leader().await;
    let stuck = leader % 3 + 1;
    let client = cluster.client(stuck);
    assert_eq!(client.propose("a".into()).await, times(1));
    // The replica still hears its leader, but the leader does not hear the replica.
    cluster.memory.set_link(NodeId(stuck), NodeId(leader), Link { cut: true, ..Link::default() });
    assert_eq!(cluster.client(stuck).read("a".into()).await, times(1));
    assert_eq!(client.propose("b".into()).await, Err(CallError::Unknown));
    assert_eq!(client.propose("a".into()).await, times(2));
    assert_eq!(client.read("b".into()).await, times(0));

    // These clients find no other member, so they return to their own replica.
    let alone = cluster.handle(stuck).client(GROUP, [], TIMEOUT);
    let misled = cluster.handle(stuck).client(GROUP, [NodeId(OUTSIDER)], TIMEOUT);
    let mending = async {
        sleep(Duration::from_secs(2)).await;
        cluster.set_isolated(stuck, false);
    };
    let answers = tokio::join!(alone.read("a".into()), misled.read("a".into()), mending);
    assert_eq!(answers, (times(2), times(2), ()));
}

#[testbed::test]
async fn a_lost_reply_is_unknown_before_the_deadline_and_the_command_is_not_repeated() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.client(OUTSIDER);
    let leader = cluster.leader().await;
    assert_eq!(client.propose("first".into()).await, times(1));
    cluster.memory.set_link(
        NodeId(leader),
        NodeId(OUTSIDER),
        Link { cut: true, ..Link::default() },
    );

    let begun = Instant::now();
    assert_eq!(client.propose("a".into()).await, Err(CallError::Unknown));
    assert!(begun.elapsed() < TIMEOUT);
    // The leader still leads, so these calls pass through a follower.
    assert_eq!(client.read("a".into()).await, times(1));
    assert_eq!(client.propose("a".into()).await, times(2));
}

#[testbed::test]
async fn a_member_that_died_a_while_ago_costs_no_command() {
    let mut cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.client(OUTSIDER);
    let leader = cluster.leader().await;
    assert_eq!(client.propose("a".into()).await, times(1));
    cluster.kill(leader).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(client.propose("a".into()).await, times(2));
}

#[testbed::test]
async fn a_read_leaves_a_leader_that_is_cut_off_and_sees_newer_commands() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.client(OUTSIDER);
    let leader = cluster.leader().await;
    assert_eq!(client.propose("a".into()).await, times(1));
    cluster.set_isolated(leader, true);
    cluster.memory.set_cut(NodeId(leader), NodeId(OUTSIDER), false);
    assert_eq!(client.read("a".into()).await, times(1));
    assert_eq!(cluster.client(leader % 3 + 1).propose("a".into()).await, times(2));
    assert_eq!(client.read("a".into()).await, times(2));
}

#[testbed::test]
async fn without_a_quorum_a_call_ends_at_its_deadline_and_has_no_effect() {
    let mut cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.client(OUTSIDER);
    cluster.leader().await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    sleep(Duration::from_secs(5)).await;

    let begun = Instant::now();
    let answers = tokio::join!(client.propose("a".into()), client.read("a".into()));
    assert_eq!(answers, (Err(CallError::Unavailable), Err(CallError::Unavailable)));
    assert!((TIMEOUT..TIMEOUT + Duration::from_secs(1)).contains(&begun.elapsed()));
    cluster.restart(1).await;
    assert_eq!(client.read("a".into()).await, times(0));
}

#[testbed::test]
async fn a_client_learns_the_members_that_it_was_not_given() {
    let mut cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let leader = cluster.leader().await;
    let given = leader % 3 + 1;
    let client = cluster.handle(OUTSIDER).client(GROUP, [NodeId(given)], TIMEOUT);
    assert_eq!(client.propose("a".into()).await, times(1));
    cluster.kill(given).await;
    assert_eq!(client.read("a".into()).await, times(1));

    // The client can reach only a member that has joined after the client was made.
    let handle = cluster.handle(leader);
    handle.reconfigure(GROUP, vec![MembershipChange::AddLearner(NodeId(4))]).await.unwrap();
    let learners: BTreeSet<_> = handle.membership(GROUP).unwrap().borrow().learners.clone();
    cluster.start_node(4).await;
    cluster.add_replica(4, *learners.first().unwrap(), &Membership::default()).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(client.read("a".into()).await, times(1));
    for id in 1..=3 {
        cluster.memory.set_cut(NodeId(id), NodeId(OUTSIDER), true);
    }
    assert_eq!(client.read("a".into()).await, times(1));
}

#[testbed::test]
async fn more_calls_than_the_limit_wait_for_their_turn() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.client(OUTSIDER);
    let answers = join_all((0..1_500).map(|nth| client.propose(format!("{nth}").into()))).await;
    assert!(answers.iter().all(|answer| *answer == times(1)));
}

#[testbed::test]
async fn a_group_that_no_member_serves_takes_no_calls() {
    let nodes = crate::fixture::start(3, |_| {});
    until(|| nodes[0].handle.role(GROUP).unwrap().borrow().leader.is_some()).await;
    for group in [GROUP, GroupId(77)] {
        let client = nodes[0].handle.client(group, (1..=3).map(NodeId), TIMEOUT);
        assert_eq!(client.propose("1".into()).await, Err(CallError::Unavailable));
    }
}

#[testbed::test]
async fn a_stopped_node_makes_no_calls() {
    let mut cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    let client = cluster.handle(OUTSIDER).client(GROUP, [NodeId(1)], Duration::MAX);
    cluster.kill(OUTSIDER).await;
    assert_eq!(client.propose("a".into()).await, Err(CallError::Stopped));
}

/// This test runs in real time, because a panic would fail the testbed.
#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_fail_in_the_same_way_on_a_member_and_on_another_node() {
    let cluster = Cluster::start(Engine::Raft, Network::Memory).await;
    for id in [1, OUTSIDER] {
        let client = cluster.handle(id).client(GROUP, (1..=3).map(NodeId), PATIENCE);
        let failed = client.read("fail".into()).await;
        assert_eq!(failed, Err(CallError::Query("no such query".into())));
        let panicked = client.read("panic".into()).await;
        assert!(matches!(panicked, Err(CallError::Query(_))), "{panicked:?}");
        assert_eq!(client.read("large".into()).await, Err(CallError::ReplyTooLarge));
        for bytes in [2 << 20, 9 << 20] {
            assert_eq!(client.propose(vec![0; bytes].into()).await, Err(CallError::TooLarge));
        }
        assert_eq!(client.read("a".into()).await, times(0));
    }
}
