//! Tests how replicas and leaders move when the nodes change.

use std::{collections::BTreeMap, time::Duration};

use conclave_catalog::{
    Command, Contact, Move, Node, Refusal, Share, Store, due, next_lost, plan, shares,
};

use crate::{
    harness::{Catalog, DIRECTORY, create, on, removed},
    places::{led, loads, with, zones},
};

/// The number of replicas that a node can receive at the same time in these tests.
const ROOM: usize = 8;

fn planned(catalog: &Catalog) -> Vec<Move> {
    plan(&catalog.reader.stores(), &catalog.reader.nodes()).unwrap()
}

/// The nodes that the plan gives to a store. `None` if the plan does not change the store.
fn wanted(catalog: &Catalog, name: &str) -> Option<Vec<u64>> {
    let moves = planned(catalog);
    let found = moves.iter().find(|of| of.store.name == name)?;
    Some(found.places.iter().map(|place| place.node).collect())
}

/// The commands of all moves that begin now. The nodes in `silent` do not answer.
fn begin(catalog: &Catalog, silent: &[u64]) -> Vec<Command> {
    let nodes = catalog.reader.nodes();
    let answering = nodes.iter().filter(|node| !silent.contains(&node.id));
    let room = answering.map(|node| (node.id, ROOM)).collect();
    let moves = planned(catalog);
    let due = due(&moves, &nodes, room, catalog.reader.moves_are_stopped());
    due.into_iter().map(Move::command).collect()
}

fn only(mut commands: Vec<Command>) -> Command {
    assert_eq!(commands.len(), 1, "{commands:?}");
    commands.remove(0)
}

pub(crate) fn change(catalog: &mut Catalog, id: u64, change: impl FnOnce(&mut Node)) {
    let mut node = catalog.reader.nodes().into_iter().find(|node| node.id == id).unwrap();
    change(&mut node);
    catalog.set(node);
}

/// Completes the move of a store.
fn finish(catalog: &mut Catalog, store: &Store) {
    let (group, voting) = (store.group, store.arriving.clone());
    let removed = store.leaving.iter().map(|of| of.id).collect();
    let store = catalog.store(Command::ReportMembers { group, voting, removed });
    assert!(!store.is_moving());
    for replica in &store.removed {
        catalog.store(Command::ReportDestroyed { group, replica: replica.id });
    }
}

/// Carries out all moves. Returns the number of new replicas.
pub(crate) fn complete_moves(catalog: &mut Catalog) -> usize {
    let mut arrived = 0;
    loop {
        let commands = begin(catalog, &[]);
        if commands.is_empty() {
            assert_eq!(planned(catalog), []);
            return arrived;
        }
        let mut received: BTreeMap<u64, usize> = BTreeMap::new();
        for command in commands {
            let store = catalog.store(command);
            for replica in store.replicas.iter().filter(|of| store.arriving.contains(&of.id)) {
                *received.entry(replica.node).or_default() += 1;
            }
            finish(catalog, &store);
        }
        assert!(received.values().all(|count| *count <= ROOM), "{received:?}");
        arrived += received.values().sum::<usize>();
    }
}

#[test]
fn a_new_node_gets_its_share_with_the_fewest_moves() {
    let mut catalog = Catalog::with_nodes(5);
    for nth in 0..1_000 {
        catalog.create(&format!("s{nth}"), 3);
    }
    catalog.set(Node { id: 6, incarnation: DIRECTORY, ..Node::default() });
    let moves = complete_moves(&mut catalog);
    // The exact share of the new node is 500 replicas. The planner allows a node to have 5 % less.
    assert!((475..=500).contains(&moves), "{moves}");
    assert_eq!(loads(&catalog)[&6], moves);
    assert!(led(&catalog).values().all(|led| (140..=190).contains(led)), "{:?}", led(&catalog));

    let before = loads(&catalog)[&1];
    change(&mut catalog, 1, |node| node.draining = true);
    let moves = complete_moves(&mut catalog);
    assert!(loads(&catalog)[&1] == 0 && moves <= before + before / 100, "{moves} for {before}");
    assert_eq!(led(&catalog)[&1], 0);

    // Node 2 is lost. The operator removes it from the cluster.
    catalog.command(Command::RemoveNode { id: 2 }).unwrap();
    complete_moves(&mut catalog);
    assert!(!loads(&catalog).contains_key(&2));
}

#[test]
fn a_few_stores_are_enough_for_a_new_node() {
    let mut catalog = Catalog::with_nodes(3);
    for name in ["a", "b", "c", "d"] {
        catalog.create(name, 3);
    }
    catalog.set(Node { id: 4, incarnation: DIRECTORY, ..Node::default() });
    assert!((2..=3).contains(&complete_moves(&mut catalog)));
    assert!(led(&catalog).values().all(|led| *led == 1), "{:?}", led(&catalog));
}

#[test]
fn each_store_gets_the_number_of_replicas_that_its_operator_chooses() {
    let mut catalog = Catalog::with_nodes(6);
    for nth in 0..20 {
        catalog.create(&format!("s{nth}"), 3);
    }
    let group = catalog.reader.named("s7").unwrap().group;
    let set = |replica_count| Command::SetReplicas { group, replica_count };
    // If the operator chooses seven replicas, the store gets only six, because there are only six
    // nodes.
    for (chosen, expected) in [(5, 5), (1, 1), (7, 6), (0, 3)] {
        catalog.store(set(chosen));
        complete_moves(&mut catalog);
        for store in catalog.reader.stores() {
            let expected = if store.group == group { expected } else { 3 };
            assert_eq!(store.replicas.len(), expected, "{chosen}: {store:?}");
        }
    }
    for invalid in [2, 4, 6, 8, 9] {
        assert_eq!(catalog.command(set(invalid)), Err(Refusal::ReplicaCount));
    }
}

#[test]
fn a_store_with_one_replica_waits_for_its_lost_node() {
    let mut catalog = Catalog::with_nodes(3);
    let Store { group, .. } = catalog.store(create("a", on([2])));
    catalog.store(Command::SetReplicas { group, replica_count: 1 });
    change(&mut catalog, 2, |node| node.lost = true);
    assert_eq!(wanted(&catalog, "a"), None, "no other node has the data");
    change(&mut catalog, 2, |node| (node.lost, node.draining) = (false, true));
    assert!(wanted(&catalog, "a").is_some_and(|nodes| nodes.len() == 1 && nodes != [2]));
}

#[test]
fn zones_and_weights_move_existing_replicas() {
    let mut catalog = with(&[("", 0); 6]);
    for nth in 0..60 {
        catalog.create(&format!("s{nth}"), 3);
    }
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "c", "c"]) {
        change(&mut catalog, id, |node| node.zone = zone.to_owned());
    }
    complete_moves(&mut catalog);
    assert!(catalog.reader.stores().iter().all(|store| zones(&catalog, store) == 3));
    change(&mut catalog, 1, |node| node.weight = 3_000);
    complete_moves(&mut catalog);
    let loads = loads(&catalog);
    assert!((42..=48).contains(&loads[&1]) && loads[&1] + loads[&2] == 60, "{loads:?}");
}

#[test]
fn the_last_replicas_stay_on_draining_nodes() {
    let mut catalog = Catalog::with_nodes(4);
    catalog.store(create("a", on([1, 2, 3])));
    change(&mut catalog, 2, |node| node.draining = true);
    assert_eq!(wanted(&catalog, "a"), Some(vec![1, 3, 4]));
    complete_moves(&mut catalog);
    change(&mut catalog, 4, |node| node.draining = true);
    assert_eq!(wanted(&catalog, "a"), Some(vec![1, 3]), "there are too few nodes");
    complete_moves(&mut catalog);
    for id in [1, 3] {
        change(&mut catalog, id, |node| node.draining = true);
    }
    assert_eq!(planned(&catalog), []);
    change(&mut catalog, 2, |node| node.draining = false);
    assert_eq!(wanted(&catalog, "a"), Some(vec![2]));
}

fn drain(node: &mut Node) {
    node.draining = true;
    node.drained = true;
}

/// The nodes of a store after all moves. The first one should lead.
fn settled(catalog: &mut Catalog, name: &str) -> Vec<u64> {
    complete_moves(catalog);
    catalog.reader.named(name).unwrap().replicas.iter().map(|replica| replica.node).collect()
}

#[test]
fn a_drain_moves_what_it_can_and_keeps_the_number_of_replicas() {
    let mut catalog = Catalog::with_nodes(4);
    catalog.store(create("a", on([1, 2, 3])));
    change(&mut catalog, 1, drain);
    assert_eq!(settled(&mut catalog, "a"), [2, 3, 4]);
    change(&mut catalog, 2, drain);
    assert_eq!(settled(&mut catalog, "a"), [3, 4, 2], "the replica stays, but does not lead");
    catalog.create("b", 3);
    assert!(matches!(settled(&mut catalog, "b")[..], [3 | 4, 3 | 4, 1 | 2]));
    for id in [3, 4] {
        change(&mut catalog, id, drain);
        assert_eq!(settled(&mut catalog, "a").len(), 3);
    }
}

#[test]
fn a_drained_node_gets_a_replica_that_has_no_other_place() {
    let mut catalog = Catalog::with_nodes(3);
    catalog.store(create("a", on([1, 2])));
    change(&mut catalog, 3, drain);
    assert_eq!(settled(&mut catalog, "a"), [1, 2, 3]);
    change(&mut catalog, 3, |node| node.lost = true);
    assert_eq!(planned(&catalog), [], "the replica stays on the lost node");
    change(&mut catalog, 3, |node| node.drained = false);
    assert_eq!(settled(&mut catalog, "a"), [1, 2], "only a removal shrinks the store");
}

#[test]
fn a_store_completes_its_move_unless_a_new_place_is_lost() {
    let mut catalog = Catalog::with_nodes(5);
    catalog.store(create("a", on([1, 2, 3])));
    change(&mut catalog, 3, |node| node.draining = true);
    let store = catalog.store(only(begin(&catalog, &[])));
    let target = store.replicas[2].node;
    assert_eq!(store.arriving, [store.replicas[2].id]);
    assert_eq!(store.voting().map(|of| of.node).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(begin(&catalog, &[]), []);
    change(&mut catalog, target, |node| node.draining = true);
    let store = catalog.store(only(begin(&catalog, &[])));
    assert!(store.leaving.len() == 2 && store.replicas[2].node == 9 - target, "{store:?}");
}

#[test]
fn a_node_destroys_its_replica_before_it_gets_another_one() {
    let mut catalog = Catalog::with_nodes(3);
    let store = catalog.store(create("a", on([1, 2, 3])));
    let store = catalog.store(removed(store.group, vec![store.replicas[2].id]));
    assert_eq!(begin(&catalog, &[]), []);
    let (group, replica) = (store.group, store.removed[0].id);
    catalog.store(Command::ReportDestroyed { group, replica });
    assert_eq!(begin(&catalog, &[]).len(), 1);
    assert_eq!(begin(&catalog, &[3]), [], "the node does not answer");
}

#[test]
fn lost_replicas_are_replaced_first() {
    let mut catalog = Catalog::with_nodes(5);
    for name in ["a", "b", "c", "d"] {
        catalog.store(create(name, on([1, 2, 3])));
    }
    let [a, d] = ["a", "d"].map(|name| catalog.reader.named(name).unwrap().group);
    // An operator has removed all replicas of the store `d` except the first one.
    let store = catalog.store(removed(d, vec![1 << 63 | 1, 1 << 63 | 2]));
    finish(&mut catalog, &store);
    change(&mut catalog, 1, |node| node.draining = true);
    let order: Vec<u64> = planned(&catalog).iter().map(|of| of.store.group).collect();
    assert_eq!((order[0], order[1]), (d, a));
}

#[test]
fn an_operator_can_stop_all_moves_except_those_of_a_removal() {
    let mut catalog = Catalog::with_nodes(4);
    catalog.store(create("a", on([1, 2, 3])));
    catalog.command(Command::StopMoves { is_stopped: true }).unwrap();
    change(&mut catalog, 3, |node| (node.draining, node.drained) = (true, true));
    assert!(planned(&catalog).len() == 1 && begin(&catalog, &[]).is_empty());
    change(&mut catalog, 3, |node| node.drained = false);
    assert_eq!(begin(&catalog, &[]).len(), 1, "the member is about to leave the cluster");
    catalog.checkpoint();
    assert!(Catalog::open(catalog.engine).reader.moves_are_stopped());
}

#[test]
fn the_shares_show_what_is_left_to_do() {
    let mut catalog = Catalog::with_nodes(4);
    for name in ["a", "b"] {
        catalog.store(create(name, on([1, 2, 3])));
    }
    let share = |catalog: &Catalog, id: u64| {
        let (stores, nodes) = (catalog.reader.stores(), catalog.reader.nodes());
        let shares = shares(&stores, &nodes, &planned(catalog));
        let Share { replicas, arriving, leaving } = shares.get(&id).copied().unwrap_or_default();
        (replicas, arriving, leaving)
    };
    change(&mut catalog, 3, |node| node.draining = true);
    assert_eq!([3, 4].map(|id| share(&catalog, id)), [(2, 0, 2), (0, 2, 0)]);
    let moved = catalog.store(begin(&catalog, &[]).remove(0));
    assert_eq!([3, 4].map(|id| share(&catalog, id)), [(2, 0, 2), (0, 2, 0)], "it has only begun");
    finish(&mut catalog, &moved);
    assert_eq!([3, 4].map(|id| share(&catalog, id)), [(1, 0, 1), (1, 1, 0)]);
    complete_moves(&mut catalog);
    assert_eq!([3, 4].map(|id| share(&catalog, id)), [(0, 0, 0), (2, 0, 0)]);
}

#[test]
fn lost_nodes_are_rebuilt_one_after_the_other() {
    let mut catalog = Catalog::with_nodes(7);
    for name in ["a", "b"] {
        catalog.store(create(name, on([1, 2, 3])));
        catalog.store(create(&format!("{name}{name}"), on([4, 2, 3])));
    }
    for id in [1, 4] {
        change(&mut catalog, id, |node| node.lost = true);
    }
    let first = begin(&catalog, &[1, 4]);
    assert_eq!(first.len(), 2);
    for command in first {
        let store = catalog.store(command);
        assert!(store.leaving[0].node == 1 && store.name.len() == 1, "{store:?}");
    }
    let second = begin(&catalog, &[1, 4]);
    assert_eq!(second.len(), 2);
    assert!(second.into_iter().all(|command| catalog.store(command).leaving[0].node == 4));
    assert!(catalog.reader.place("c", 3).unwrap().iter().all(|of| ![1, 4].contains(&of.node)));
}

#[test]
fn replicas_stay_on_a_lost_node_if_no_other_node_can_have_them() {
    let mut catalog = Catalog::with_nodes(3);
    let store = catalog.store(create("a", on([1, 2, 3])));
    change(&mut catalog, 1, |node| node.lost = true);
    assert_eq!(wanted(&catalog, "a"), Some(vec![2, 3, 1]), "another node leads");
    complete_moves(&mut catalog);
    let now = catalog.reader.named("a").unwrap();
    assert!(now.replicas.iter().all(|replica| store.replicas.contains(replica)));
    catalog.set(Node { id: 4, incarnation: DIRECTORY, ..Node::default() });
    assert_eq!(wanted(&catalog, "a"), Some(vec![2, 3, 4]));
}

#[test]
fn a_store_without_data_gets_no_replicas_that_no_node_could_fill() {
    let mut catalog = Catalog::with_nodes(6);
    catalog.store(create("a", on([1, 2, 3])));
    for id in [1, 2] {
        catalog.command(Command::RemoveNode { id }).unwrap();
    }
    assert_eq!(planned(&catalog).len(), 1);
    catalog.command(Command::RemoveNode { id: 3 }).unwrap();
    assert_eq!(planned(&catalog), []);
}

#[test]
fn a_node_is_lost_only_while_most_nodes_answer() {
    const LIMIT: Duration = Duration::from_secs(900);
    let mut nodes = Catalog::with_nodes(5).reader.nodes();
    let next = |nodes: &[Node], silent: &[u64], silent_for, repair_after| {
        let contact = |id: u64| match silent.contains(&id) {
            true => Contact { answers: false, silent_for },
            false => Contact { answers: true, silent_for: Duration::ZERO },
        };
        next_lost(nodes, contact, repair_after).map(|node| (node.id, node.lost))
    };
    let early = LIMIT - Duration::from_secs(1);
    assert_eq!(next(&nodes, &[2], early, Some(LIMIT)), None);
    assert_eq!(next(&nodes, &[2], LIMIT, None), None, "repairs are off");
    assert_eq!(next(&nodes, &[2, 3, 4], LIMIT, Some(LIMIT)), None, "two of five answer");
    assert_eq!(next(&nodes, &[2, 3], LIMIT, Some(LIMIT)), Some((2, true)));
    nodes[1].lost = true;
    assert_eq!(next(&nodes, &[2, 3], LIMIT, Some(LIMIT)), Some((3, true)));
    assert_eq!(next(&nodes, &[2], Duration::ZERO, Some(LIMIT)), None, "the leader is new");
    assert_eq!(next(&nodes, &[], LIMIT, None), Some((2, false)), "the node has returned");
}
