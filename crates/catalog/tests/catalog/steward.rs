//! Tests the steward, which decides which replicas a node starts and destroys. Each test
//! shows a situation in which a simpler design would fail.

use conclave_catalog::{
    Action, Command, Here, Place, Stage, State, Step, Steward, Store, next_step,
};
use conclave_consensus::{
    Ballot, Membership, MembershipChange, NodeId, Progress, ReplicaId, Slot, Status,
};

use crate::harness::{Catalog, DIRECTORY, create, group, on, removed};

fn place(node: u64) -> Place {
    Place { node, incarnation: DIRECTORY }
}

fn confirmed(node: u64) -> Steward {
    let mut steward = Steward::new(place(node));
    steward.confirm();
    steward
}

/// Creates a store on the nodes 1 to 3, and starts to move the replica on node 3 to node 4. Returns
/// the catalog, and the store's entry before and after the `Move` command.
fn moving() -> (Catalog, Store, Store) {
    let mut catalog = Catalog::with_nodes(5);
    let store = catalog.store(create("a", on([1, 2, 3])));
    let (group, version) = (store.group, store.version);
    let moved = catalog.store(Command::Move { group, version, places: on([1, 2, 4]) });
    (catalog, store, moved)
}

#[test]
fn only_the_listed_directory_founds_and_reopens_a_replica() {
    let (catalog, _, store) = moving();
    let listing = catalog.reader.listing(group(&store));
    let next = |place, here| Steward::new(place).next(group(&store), &listing, here);
    assert!(matches!(next(place(1), Here::Nothing), Some(Action::Found { .. })));
    assert!(matches!(next(place(1), Here::Stopped), Some(Action::Reopen { .. })));
    assert_eq!(next(place(1), Here::Started), None);
    let lost = Place { incarnation: 8, ..place(1) };
    assert_eq!(next(lost, Here::Nothing), None, "a node that has lost its disk");
    // The replica on the third node is leaving. The node starts it anyway, because the group could
    // need this replica for its first quorum.
    assert!(matches!(next(place(3), Here::Nothing), Some(Action::Found { .. })));
    assert!(matches!(next(place(4), Here::Nothing), Some(Action::Join { .. })));
    assert_eq!(next(place(5), Here::Nothing), None);
    assert_eq!(next(place(5), Here::Stopped), None, "the catalog is older than the log");
}

/// A store that is created from a snapshot must not start with an empty log. Otherwise, a restart
/// during the import would create the store without its data.
#[test]
fn a_store_with_a_snapshot_starts_only_after_its_import() {
    let mut catalog = Catalog::with_nodes(1);
    let Command::Create { name, engine, places, quota_bytes, client_names, .. } =
        create("a", on([1]))
    else {
        panic!("another command");
    };
    let snapshot_until = 9;
    let store = catalog.store(Command::Create {
        name,
        engine,
        places,
        quota_bytes,
        client_names,
        replica_count: 0,
        snapshot_until,
    });
    let id = group(&store);
    assert_eq!((store.state(), store.purge_at), (State::Deleted, 9));
    let next = |catalog: &Catalog, here| confirmed(1).next(id, &catalog.reader.listing(id), here);
    assert_eq!([next(&catalog, Here::Nothing), next(&catalog, Here::Stopped)], [None, None]);
    catalog.store(Command::Undelete { group: id.0, name: "a".to_owned() });
    assert!(matches!(next(&catalog, Here::Stopped), Some(Action::Reopen { .. })));
}

#[test]
fn a_replica_is_destroyed_only_after_its_group_has_removed_it() {
    let (mut catalog, _, store) = moving();
    let (id, steward) = (group(&store), confirmed(3));
    let next = |catalog: &Catalog, here| steward.next(id, &catalog.reader.listing(id), here);
    assert_eq!(next(&catalog, Here::Started), None);
    let third = store.leaving[0].id;
    catalog.store(removed(id.0, vec![third]));
    assert_eq!(next(&catalog, Here::Started), Some(Action::Destroy(id)));
    let report = Command::ReportDestroyed { group: id.0, replica: third };
    assert_eq!(next(&catalog, Here::Destroyed), Some(Action::Report(report.clone())));
    catalog.store(report);

    // A destroyed replica leaves a mark in the log, its *trace*. The trace must stay while the
    // durable catalog (the last checkpoint) lists the replica. After a crash, the node goes back to
    // the durable catalog. Without the trace, the replica would then start again.
    assert_eq!(next(&catalog, Here::Destroyed), None);
    catalog.checkpoint();
    assert_eq!(next(&catalog, Here::Destroyed), Some(Action::Forget(id)));
    assert_eq!(next(&catalog, Here::Nothing), None);
}

#[test]
fn a_late_entry_cannot_bring_back_a_destroyed_replica() {
    let (mut catalog, _, store) = moving();
    let (id, third) = (group(&store), store.leaving[0].id);
    catalog.checkpoint();
    let later =
        [removed(id.0, vec![third]), Command::ReportDestroyed { group: id.0, replica: third }];
    later.iter().for_each(|command| drop(catalog.store(command.clone())));

    // The node has destroyed its replica, and restarts with the catalog of its last checkpoint.
    let mut catalog = Catalog::open(catalog.engine);
    let mut steward = Steward::new(place(3));
    let next = |steward: &Steward, catalog: &Catalog| {
        steward.next(id, &catalog.reader.listing(id), Here::Destroyed)
    };
    assert_eq!(next(&steward, &catalog), None);
    later.into_iter().for_each(|command| drop(catalog.store(command)));
    steward.confirm();
    assert_eq!(next(&steward, &catalog), None);
    catalog.checkpoint();
    assert_eq!(next(&steward, &catalog), Some(Action::Forget(id)));
}

#[test]
fn the_data_of_a_purged_store_is_removed() {
    let mut catalog = Catalog::with_nodes(3);
    let store = catalog.store(create("a", on([1, 2, 3])));
    let id = group(&store);
    let deleted = catalog.store(Command::Delete { group: id.0, purge_at: 0 });
    let steward = confirmed(1);
    assert_eq!(steward.next(id, &catalog.reader.listing(id), Here::Started), None);
    catalog.command(Command::Purge { group: id.0, version: deleted.version }).unwrap();
    let next = |catalog: &Catalog, here| steward.next(id, &catalog.reader.listing(id), here);
    assert_eq!(next(&catalog, Here::Stopped), Some(Action::Destroy(id)));
    assert_eq!(next(&catalog, Here::Destroyed), None);
    catalog.checkpoint();
    assert_eq!(next(&catalog, Here::Destroyed), Some(Action::Forget(id)));
    assert_eq!(next(&catalog, Here::Nothing), None);
}

/// Builds the status of a leader. `held` returns the number of entries that a follower has, or
/// `None` if the follower does not answer.
fn status(config: &Membership, held: impl Fn(u64) -> Option<u64>) -> Status {
    let leader = *config.voters.first().unwrap();
    let last = Slot(5_000);
    let progress = |replica: ReplicaId| {
        let matched = held(config.nodes[&replica].0);
        Progress { replica, matched: Slot(matched.unwrap_or(0)), active: matched.is_some() }
    };
    Status {
        replica: leader,
        ballot: Ballot::term(1),
        leader: Some(leader),
        serving: true,
        last,
        persisted: last,
        committed: last,
        applied: last,
        config: config.clone(),
        progress: config.members().filter(|id| *id != leader).map(progress).collect(),
    }
}

#[test]
fn a_replica_is_replaced_in_single_steps() {
    let (mut catalog, first, store) = moving();
    let config = first.first_membership();
    let everything = |_| Some(5_000);
    let [third, fourth] = [store.leaving[0].id, store.replicas[2].id].map(ReplicaId);

    let add = Step::AddLearner { replica: fourth, node: NodeId(4) };
    assert_eq!(next_step(&store, &status(&config, everything)), Some(add));
    let config = config.with_learner(fourth, NodeId(4)).unwrap();

    let behind = |node| Some(if node == 4 { 3_000 } else { 5_000 });
    assert_eq!(next_step(&store, &status(&config, behind)), None, "the learner must catch up");
    let swap = vec![MembershipChange::Promote(fourth), MembershipChange::Remove(third)];
    let step = next_step(&store, &status(&config, everything));
    assert_eq!(step, Some(Step::Change(swap.clone())));
    let joint = config.changed(&swap, ReplicaId(0)).unwrap();
    assert_eq!(next_step(&store, &status(&joint, everything)), None);

    let config = joint.after_joint();
    let (group, voting, removed) = (store.group, vec![fourth.0], vec![third.0]);
    let report = Command::ReportMembers { group, voting, removed };
    let step = next_step(&store, &status(&config, everything));
    assert_eq!(step, Some(Step::Report(report.clone())));
    let store = catalog.store(report);
    assert_eq!(next_step(&store, &status(&config, everything)), None);

    // The leader's catalog can lag behind the group's membership. In that case, the leader must do
    // nothing. If it followed the old catalog, it would try to add the removed replica again.
    let step = next_step(&first, &status(&config, everything));
    assert_eq!(step, None, "this catalog is older than the membership");
}

#[test]
fn a_change_needs_a_majority_of_active_voters_afterwards() {
    let (_, first, store) = moving();
    let fourth = ReplicaId(store.replicas[2].id);
    let config = first.first_membership().with_learner(fourth, NodeId(4)).unwrap();
    let without = |silent: u64| move |node| (node != silent).then_some(5_000);
    assert!(next_step(&store, &status(&config, without(3))).is_some());
    assert!(next_step(&store, &status(&config, without(2))).is_some());
    let only_learner = |node| (node == 4).then_some(5_000);
    assert!(next_step(&store, &status(&config, only_learner)).is_some(), "two of three answer");
    let all_silent = |_| None;
    assert_eq!(next_step(&store, &status(&config, all_silent)), None);
}

#[test]
fn a_cancelled_addition_is_completed_so_that_it_cannot_happen_later() {
    let (mut catalog, first, moved) = moving();
    let (group, version) = (moved.group, moved.version);
    let back = catalog.store(Command::Move { group, version, places: on([1, 2, 3]) });
    let fourth = ReplicaId(back.leaving[0].id);
    let config = first.first_membership();
    let everything = |_| Some(5_000);
    let add = Step::AddLearner { replica: fourth, node: NodeId(4) };
    assert_eq!(next_step(&back, &status(&config, everything)), Some(add));
    let config = config.with_learner(fourth, NodeId(4)).unwrap();
    let remove = vec![MembershipChange::Remove(fourth)];
    let step = next_step(&back, &status(&config, everything));
    assert_eq!(step, Some(Step::Change(remove.clone())));
    let config = config.changed(&remove, ReplicaId(0)).unwrap();
    let report = removed(group, vec![fourth.0]);
    assert_eq!(next_step(&back, &status(&config, everything)), Some(Step::Report(report.clone())));

    // The fourth node never started its replica. `Destroy` still leaves a trace, which prevents a
    // later start.
    let store = catalog.store(report);
    assert_eq!(store.replica_at(place(4)).unwrap().1, Stage::Removed);
    let id = conclave_consensus::GroupId(group);
    let action = confirmed(4).next(id, &catalog.reader.listing(id), Here::Nothing);
    assert_eq!(action, Some(Action::Destroy(id)));
}

#[test]
fn a_lost_directory_makes_room_for_the_next_one_of_its_node() {
    let mut catalog = Catalog::with_nodes(3);
    let store = catalog.store(create("a", on([1, 2, 3])));
    let lost = catalog.reader.nodes().remove(2);
    catalog.set(conclave_catalog::Node { incarnation: 8, ..lost });
    let places = vec![place(1), place(2), Place { node: 3, incarnation: 8 }];
    let (group, version) = (store.group, store.version);
    let store = catalog.store(Command::Move { group, version, places });
    let config = store.first_membership();
    let third = ReplicaId(store.leaving[0].id);
    let remove = vec![MembershipChange::Remove(third)];
    let without_third = |node| (node != 3).then_some(5_000);
    let step = next_step(&store, &status(&config, without_third));
    assert_eq!(step, Some(Step::Change(remove.clone())));
    let only_leader = |_| None;
    assert_eq!(next_step(&store, &status(&config, only_leader)), None);
    let config = config.changed(&remove, ReplicaId(0)).unwrap().after_joint();
    let report = next_step(&store, &status(&config, without_third)).unwrap();
    let Step::Report(report) = report else { panic!("{report:?}") };
    let store = catalog.store(report);
    let next = ReplicaId(store.replicas[2].id);
    let add = Step::AddLearner { replica: next, node: NodeId(3) };
    assert_eq!(next_step(&store, &status(&config, without_third)), Some(add));
}
