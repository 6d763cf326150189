//! Tests members that never vote, in the testbed.

use std::{collections::BTreeSet, fs, sync::Arc, time::Duration};

use conclave_embed::{
    Builder, Bytes, Engine, Failure, InFile, MemberError, Node, RequestError, State,
    consensus::NodeId,
    read_backup,
    transport::{ClusterId, Doorkeeper, Inbound, Packet, TcpOptions, TcpTransport},
};
use conclave_tls::Authority;
use serde::Serialize;
use testbed::{cut, heal, retry};
use tokio::time::sleep;

use crate::{
    example::Database,
    fixture::{Group, Tickets, free_address, leader_of, shut_down, start_simulated, until, within},
    tls::with_tls,
};

const ENGINES: [Engine; 2] = [Engine::Raft, Engine::Paxos];
/// Many election timeouts. A leader promotes a new voter much sooner.
const WHILE: Duration = Duration::from_secs(10);

async fn start_voters(group: &Group) -> Vec<Node<Tickets>> {
    let numbers = 0..group.addresses.len();
    start_simulated(numbers.map(|nth| (nth, group.builder(nth), Tickets::default()))).await
}

/// A further node, which runs on the machine with its number.
struct Extra {
    nth: usize,
    address: String,
    builder: Builder,
}

impl Extra {
    fn new(group: &Group, nth: usize) -> Self {
        let address = free_address();
        let peers = [group.addresses.clone(), vec![address.clone()]].concat();
        let builder = group.builder_at(&nth.to_string(), &address, &peers);
        Self { nth, address, builder }
    }

    async fn start<S: State>(&self, state: S) -> Node<S> {
        start_simulated([(self.nth, self.builder.clone(), state)]).await.remove(0)
    }

    async fn join<S: State>(&self, member: &Node<S>, state: S) -> Node<S> {
        let adding = retry("add_non_voter", async || member.add_non_voter(&self.address).await);
        tokio::join!(self.start(state), adding).0
    }
}

async fn sell(node: &Node<Tickets>, count: usize) {
    for _ in 0..count {
        within(node.propose_once(())).await.unwrap();
    }
}

/// Gives the leader time for a promotion, and then checks the roles as each node lists them.
async fn check_roles<S: State>(nodes: &[Node<S>], voters: usize, non_voters: &[&Extra]) {
    sleep(WHILE).await;
    for node in nodes {
        node.read(|_| ()).await.unwrap();
        let members = node.members();
        assert_eq!(members.len(), voters + non_voters.len(), "{members:?}");
        for member in &members {
            let never_votes = non_voters.iter().any(|extra| extra.address == member.address);
            let roles = (member.votes, member.never_votes);
            assert_eq!(roles, (!never_votes, never_votes), "{members:?}");
        }
        assert_eq!(node.metrics().voters, voters as u64);
    }
}

fn isolate(nth: usize) {
    for other in (0..6).filter(|other| *other != nth) {
        cut(&nth.to_string(), &other.to_string());
        cut(&other.to_string(), &nth.to_string());
    }
}

#[testbed::test]
async fn a_non_voter_joins_by_a_snapshot_and_serves_reads_commands_and_backups() {
    for engine in ENGINES {
        let group = Group::new(3, engine);
        let mut nodes = start_voters(&group).await;
        sell(&nodes[0], 120).await;
        let extra = Extra::new(&group, 3);
        let reader = extra.join(&nodes[1], Tickets::default()).await;
        assert_eq!(reader.propose_once(()).await.unwrap(), 121);
        assert_eq!(reader.propose(()).await.unwrap(), 122);
        assert_eq!(reader.metrics().snapshots_installed, 1);

        // The group does not wait for the non-voter. Only a local read can be stale.
        isolate(3);
        sell(&nodes[0], 200).await;
        assert!(matches!(reader.read(|_| ()).await, Err(RequestError::Unavailable)));
        assert_eq!(reader.read_local(|tickets| tickets.sold).unwrap(), 122);
        heal();
        assert_eq!(reader.read(|tickets| tickets.sold).await.unwrap(), 322);
        assert_eq!(reader.metrics().snapshots_installed, 2);

        let backup = group.directory.path().join("backup");
        reader.back_up(&backup).await.unwrap();
        assert_eq!(read_backup::<Tickets>(&backup).unwrap().sold, 322);
        assert_eq!(reader.progress().await.unwrap().len(), 4);
        nodes.push(reader);
        check_roles(&nodes, 3, &[&extra]).await;
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn no_leader_promotes_a_non_voter_after_elections_and_restarts() {
    for engine in ENGINES {
        let group = Group::new(3, engine);
        let mut nodes = start_voters(&group).await;
        let extra = Extra::new(&group, 3);
        nodes.push(extra.join(&nodes[0], Tickets::default()).await);
        // The first restart finds the role in the log, and the second in a save.
        for commands in [1, 120] {
            nodes[leader_of(&nodes).await].hand_over().await.unwrap();
            sell(&nodes[3], commands).await;
            check_roles(&nodes, 3, &[&extra]).await;
            drop(nodes);
            nodes = start_voters(&group).await;
            nodes.push(extra.start(Tickets::default()).await);
            check_roles(&nodes, 3, &[&extra]).await;
        }
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_voter_that_joins_later_is_promoted_and_knows_the_role_from_its_snapshot() {
    for engine in ENGINES {
        let group = Group::new(1, engine);
        let mut nodes = start_voters(&group).await;
        let [extra, voter] = [1, 2].map(|nth| Extra::new(&group, nth));
        nodes.push(extra.join(&nodes[0], Tickets::default()).await);
        sell(&nodes[0], 120).await;
        let adding = retry("add", async || nodes[1].add(&voter.address).await);
        let (joined, ()) = tokio::join!(voter.start(Tickets::default()), adding);
        nodes.push(joined);
        let founder = nodes.remove(0);
        nodes[0].remove(founder.address()).await.unwrap();
        assert_eq!(nodes[1].metrics().snapshots_installed, 1);
        check_roles(&nodes, 1, &[&extra]).await;
        nodes.push(founder);
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_non_voter_returns_after_all_voters_were_replaced() {
    for engine in ENGINES {
        let group = Group::new(1, engine);
        let founder = start_voters(&group).await.remove(0);
        let [extra, voter] = [1, 2].map(|nth| Extra::new(&group, nth));
        extra.join(&founder, Tickets::default()).await.shutdown().await;
        let adding = retry("add", async || founder.add(&voter.address).await);
        let (successor, ()) = tokio::join!(voter.start(Tickets::default()), adding);
        successor.remove(founder.address()).await.unwrap();
        founder.shutdown().await;
        sell(&successor, 120).await;
        let nodes = vec![successor, extra.start(Tickets::default()).await];
        check_roles(&nodes, 1, &[&extra]).await;
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn non_voters_count_for_no_quorum() {
    for engine in ENGINES {
        let group = Group::new(2, engine);
        let mut nodes = start_voters(&group).await;
        let extras = [2, 3, 4].map(|nth| Extra::new(&group, nth));
        for extra in &extras {
            nodes.push(extra.join(&nodes[0], Tickets::default()).await);
        }
        sell(&nodes[0], 1).await;
        // Four of five members are no quorum, whether they have the leader or not.
        for follows in [1, 0] {
            let lost = (leader_of(&nodes).await + follows) % 2;
            isolate(lost);
            nodes[1 - lost].propose(()).await.unwrap_err();
            nodes[2].read(|_| ()).await.unwrap_err();
            assert!(nodes.iter().all(|node| !node.metrics().is_leader));
            heal();
            sell(&nodes[2], 1).await;
        }
        // Two of five are one.
        shut_down(nodes.split_off(2)).await;
        sell(&nodes[0], 1).await;
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_non_voter_is_replaced_and_removed_even_while_it_is_cut_off() {
    for engine in ENGINES {
        let group = Group::new(1, engine);
        let mut nodes = start_voters(&group).await;
        let extra = Extra::new(&group, 1);
        extra.join(&nodes[0], Tickets::default()).await.shutdown().await;
        fs::remove_dir_all(group.directory.path().join("1")).unwrap();
        nodes.push(extra.join(&nodes[0], Tickets::default()).await);
        check_roles(&nodes, 1, &[&extra]).await;

        isolate(1);
        nodes[0].remove(&extra.address).await.unwrap();
        // The leader gives up telling the node.
        sleep(6 * WHILE).await;
        heal();
        assert!(matches!(within(nodes[1].failed()).await, Failure::Removed));
        check_roles(&nodes[..1], 1, &[]).await;
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_member_keeps_its_role_and_the_last_voter_stays() {
    let group = Group::new(1, Engine::Raft);
    let mut nodes = start_voters(&group).await;
    let extra = Extra::new(&group, 1);
    nodes.push(extra.join(&nodes[0], Tickets::default()).await);
    let voter = &group.addresses[0];
    assert!(matches!(nodes[0].add(&extra.address).await, Err(MemberError::OtherRole(_))));
    assert!(matches!(nodes[1].add_non_voter(voter).await, Err(MemberError::OtherRole(_))));
    assert!(matches!(nodes[1].remove(voter).await, Err(MemberError::OnlyMember(_))));
    assert!(matches!(nodes[0].hand_over().await, Err(MemberError::NoSuccessor)));
    nodes[0].add_non_voter(&extra.address).await.unwrap();
    check_roles(&nodes, 1, &[&extra]).await;
    shut_down(nodes).await;
}

#[testbed::test]
async fn a_non_voter_with_a_database_joins_over_tls_and_writes_a_backup() {
    for engine in ENGINES {
        let group = Group::new(1, engine);
        let own = Authority::new("own").unwrap();
        let founder = with_tls(&group, group.builder(0), "0", &own, &own);
        let mut nodes = start_simulated([(0, founder, InFile::<Database>::new())]).await;
        let mut extra = Extra::new(&group, 1);
        extra.builder = with_tls(&group, extra.builder, "1", &own, &own);
        nodes.push(extra.join(&nodes[0], InFile::new()).await);
        let command = "CREATE TABLE items (name); INSERT INTO items VALUES ('x')";
        nodes[1].propose_once(command.to_owned()).await.unwrap().unwrap();
        let backup = group.directory.path().join("backup");
        nodes[1].back_up(&backup).await.unwrap();
        nodes.remove(1).shutdown().await;
        nodes.push(extra.start(InFile::new()).await);
        check_roles(&nodes, 1, &[&extra]).await;
        shut_down(nodes).await;

        let restored = Group::new(1, engine);
        let node = restored.builder(0).restore(InFile::<Database>::new(), backup).await.unwrap();
        let count = |database: &Database| database.query("SELECT name FROM items").unwrap().len();
        assert_eq!(node.read(count).await.unwrap(), 1);
        node.shutdown().await;
    }
}

/// Answers enquiries like a node of version 0.2.0 that waits for its group.
#[derive(Debug)]
struct Released;

impl Doorkeeper for Released {
    fn recognises(&self, _: NodeId, _: u64) -> std::io::Result<bool> {
        Ok(true)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> Bytes {
        #[derive(Default, Serialize)]
        struct About {
            engine: Engine,
            peers: BTreeSet<String>,
            group: Option<u64>,
            first_state: FirstState,
        }
        #[derive(Default, Serialize)]
        struct FirstState {
            fingerprint: Option<u64>,
            founds: bool,
        }
        rmp_serde::to_vec_named(&About::default()).unwrap().into()
    }
}

impl Inbound for Released {
    fn receive(&self, _: NodeId, _: Vec<Packet>) {}
}

async fn listen_as_released(address: &str) -> TcpTransport {
    let options = TcpOptions::new(NodeId(7), ClusterId(0), vec![address.to_owned()]);
    let options = TcpOptions { doorkeeper: Arc::new(Released), ..options };
    let transport = TcpTransport::bind(options).await.unwrap();
    transport.start(Arc::new(Released));
    transport
}

#[testbed::test]
async fn non_voters_and_nodes_of_0_2_0_never_meet_in_a_group() {
    let group = Group::new(3, Engine::Raft);
    let mut nodes = start_voters(&group).await;
    let is_refused_for = |outcome: Result<(), MemberError>, expected: &str| match outcome {
        Err(MemberError::Outdated { address, .. }) => address == expected,
        _ => false,
    };
    let extra = Extra::new(&group, 3);
    let adding = async {
        let third = &group.addresses[2];
        nodes.remove(2).shutdown().await;
        sleep(WHILE).await;
        assert!(is_refused_for(nodes[0].add_non_voter(&extra.address).await, third));
        let released = listen_as_released(third).await;
        assert!(is_refused_for(nodes[0].add_non_voter(&extra.address).await, third));
        released.shutdown().await;
        drop(released);
        nodes.extend(start_simulated([(2, group.builder(2), Tickets::default())]).await);
        nodes[0].add_non_voter(&extra.address).await.unwrap();
    };
    let (joined, ()) = tokio::join!(extra.start(Tickets::default()), adding);
    nodes.push(joined);

    let address = free_address();
    let released = listen_as_released(&address).await;
    assert!(is_refused_for(nodes[0].add(&address).await, &address));
    assert!(is_refused_for(nodes[0].add_non_voter(&address).await, &address));
    released.shutdown().await;
    until(|| nodes[3].members().len() == 4).await;
    shut_down(nodes).await;
}
