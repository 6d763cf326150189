//! Tests plans for clusters with fewer nodes or zones than replicas. Also tests the names of nodes
//! in explanations and errors.

use conclave_hashring::{
    Cluster, HashRing, Member, NodeId, Plan, PlanError, Slot, Table, Throttle, Weight,
};

use super::Rng;

fn cluster(members: Vec<Member>) -> Cluster {
    Cluster { members, ..Cluster::default() }
}

fn plan(table: &Table, cluster: &Cluster) -> Plan {
    Plan::best_effort(table, cluster, &[], &Throttle::NONE).unwrap()
}

fn carry_out(table: &mut Table, plan: &Plan) {
    plan.steps.iter().for_each(|step| table.apply(step).unwrap());
}

#[test]
fn fewer_nodes_than_replicas_leave_places_vacant() {
    let mut table = Table::vacant(16, 3).unwrap();
    let mut ring = HashRing::<&str>::new();
    let nothing = ring.plan(&table).unwrap();
    assert!(nothing.steps.is_empty());
    assert_eq!(nothing.vacancy.unwrap().placed, 0);

    ring.extend(["a", "b"]);
    let two = ring.plan(&table).unwrap();
    carry_out(&mut table, &two);
    assert!((0..16).all(|slot| table.row(Slot(slot)).count() == 2));
    let vacancy = two.vacancy.unwrap();
    assert_eq!((vacancy.replicas, vacancy.placed, vacancy.lacks_zones), (3, 2, false));
    assert_eq!(
        vacancy.to_string(),
        "2 of 3 replicas of each slot get a node: there are too few nodes"
    );
    assert!(ring.plan(&table).unwrap().steps.is_empty());

    ring.add("c");
    let three = ring.plan(&table).unwrap();
    assert_eq!(three.vacancy, None);
    let change = three.moves().next().unwrap();
    let text = three.explain(change);
    assert_eq!(text, format!("slot {}: → c, because it has too few replicas", change.slot));
    // Each new replica must copy data. So the plan limits the number of new replicas per step.
    assert!(three.steps.iter().all(|step| step.moves.len() <= 8) && three.steps.len() == 2);
    carry_out(&mut table, &three);
    assert!((0..16).all(|slot| table.row(Slot(slot)).count() == 3));
}

/// If no other node can take a replica, the replica stays on its node, even if this node is
/// draining or was removed.
#[test]
fn a_replica_without_another_node_stays() {
    let mut ring = HashRing::from_iter(["a", "b", "c"]);
    let mut table = Table::vacant(16, 3).unwrap();
    let first = ring.plan(&table).unwrap();
    carry_out(&mut table, &first);
    ring.remove("a");
    let plan = ring.plan(&table).unwrap();
    assert_eq!((plan.steps.len(), plan.vacancy.unwrap().placed), (0, 2));
    let nodes = |ring: &HashRing<&'static str>, table: &Table, slot| {
        table.row(Slot(slot)).filter_map(|id| ring.node(id).copied()).count()
    };
    assert!((0..16).all(|slot| nodes(&ring, &table, slot) == 2));
    ring.add("d");
    let plan = ring.plan(&table).unwrap();
    assert!(plan.moves().all(|change| plan.explain(change).ends_with("a → d, because a is gone")));
    carry_out(&mut table, &plan);
    assert!((0..16).all(|slot| nodes(&ring, &table, slot) == 3));
}

#[test]
fn replicas_that_must_not_share_a_zone_stay_vacant() {
    let member = |number: usize| Member::new(&format!("n{number}")).in_zone(["x", "y"][number % 2]);
    let mut cluster = cluster((0..6).map(member).collect());
    let mut table = Table::vacant(32, 3).unwrap();
    let error = Plan::new(&table, &cluster, &[], &Throttle::NONE).map(|_| ());
    assert_eq!(error, Err(PlanError::TooFewZones { replicas: 3, zones: 2 }));
    let apart = plan(&table, &cluster);
    carry_out(&mut table, &apart);
    assert!((0..32).all(|slot| table.row(Slot(slot)).count() == 2));
    let vacancy = apart.vacancy.unwrap();
    assert!(vacancy.lacks_zones && vacancy.to_string().ends_with("too few zones"));

    cluster.may_share_zones = true;
    let shared = plan(&table, &cluster);
    assert_eq!(shared.vacancy, None);
    carry_out(&mut table, &shared);
    // Each slot now has a third replica, in the same zone as another replica. The planner cannot
    // reduce the number of replicas, so planning fails if sharing a zone is forbidden.
    cluster.may_share_zones = false;
    let error = Plan::best_effort(&table, &cluster, &[], &Throttle::NONE).map(|_| ());
    assert_eq!(error, Err(PlanError::TooFewZones { replicas: 3, zones: 2 }));
}

/// Nodes join, leave and drain at random. With too few nodes, each slot must have as many replicas
/// as there are nodes, and a second plan must change nothing. With enough nodes, the plan must
/// equal the plan from [`Plan::new`].
#[test]
#[ignore = "long: many random cases"]
fn each_slot_has_as_many_replicas_as_possible() {
    let mut short = 0;
    for seed in 0..2_000 {
        let mut rng = Rng::new(seed);
        let (rows, replicas) = (rng.between(1, 16) as u32, rng.between(1, 5) as u8);
        let mut table = Table::vacant(rows, replicas).unwrap();
        let mut cluster = Cluster { may_share_zones: true, ..cluster(Vec::new()) };
        for event in 0..8 {
            let at = rng.index(cluster.members.len() + 1);
            match rng.below(4) {
                0 if at < cluster.members.len() => drop(cluster.members.remove(at)),
                1 if at < cluster.members.len() => cluster.members[at].draining ^= true,
                _ => {
                    let member = Member::new(&format!("n{event}"))
                        .weighing(Weight::new([1.0, 0.1, 30.0][rng.index(3)]).unwrap());
                    let zone = rng.below(4);
                    cluster.members.push(match zone {
                        0 => member,
                        _ => member.in_zone(&format!("z{zone}")),
                    });
                }
            }
            let before = table.clone();
            let made = plan(&table, &cluster);
            carry_out(&mut table, &made);
            let usable = |id: NodeId| {
                cluster.members.iter().any(|member| member.id == id && !member.draining)
            };
            let nodes = cluster.members.iter().filter(|member| !member.draining).count();
            let placed = nodes.min(usize::from(replicas));
            assert_eq!(made.vacancy.map(|of| usize::from(of.placed)), {
                (placed < usize::from(replicas)).then_some(placed)
            });
            for slot in (0..rows).map(Slot) {
                let count = table.row(slot).filter(|id| usable(*id)).count();
                assert_eq!(count, placed, "seed {seed}, event {event}, slot {slot}");
            }
            assert!(plan(&table, &cluster).steps.is_empty(), "seed {seed}, event {event}");
            match Plan::new(&before, &cluster, &[], &Throttle::NONE) {
                Ok(full) => assert_eq!((full.steps, full.bounds), (made.steps, made.bounds)),
                Err(error) => {
                    assert!(matches!(error, PlanError::NoNodes | PlanError::TooFewNodes { .. }));
                    short += 1;
                }
            }
        }
    }
    assert!(short > 2_000, "{short} plans with too few nodes");
}

#[test]
fn errors_name_the_nodes() {
    let table = Table::vacant(8, 1).unwrap();
    let refused = |cluster: &Cluster| {
        cluster.explain(&Plan::new(&table, cluster, &[], &Throttle::NONE).map(|_| ()).unwrap_err())
    };
    let members = |names: &[&str]| names.iter().map(|name| Member::new(name)).collect::<Vec<_>>();
    assert_eq!(refused(&cluster(members(&["a", "b", "a"]))), "two nodes have the name \"a\"");
    let mut same = members(&["a", "b"]);
    same[1].id = same[0].id;
    assert_eq!(refused(&cluster(same)), "the nodes a and b have the same id");
    let pinned = |slot, name| {
        let mut members = members(&["a", "b", "c"]);
        members[1].draining = true;
        refused(&Cluster { pins: vec![(Slot(slot), NodeId::named(name))], ..cluster(members) })
    };
    assert_eq!(pinned(1, "b"), "slot 1 cannot be pinned to b, because b drains");
    assert_eq!(pinned(8, "a"), "slot 8 does not exist, so it is not pinned to a");
    assert_eq!(pinned(1, "z"), "slot 1 cannot be pinned to a node that is not a member");
    assert_eq!(refused(&cluster(Vec::new())), "there is no node to place slots on");
}

#[test]
fn the_text_of_an_error_has_no_hash_of_a_name() {
    let table = Table::vacant(8, 1).unwrap();
    let refused = |cluster: &Cluster| {
        Plan::new(&table, cluster, &[], &Throttle::NONE).unwrap_err().to_string()
    };
    let (a, id) = (Member::new("a"), NodeId::named("a"));
    let twice = Table::from_rows(&[vec![id, id]]).unwrap_err();
    let only_a = cluster(vec![a.clone()]);
    for text in [
        refused(&cluster(vec![a, Member { id, ..Member::new("b") }])),
        refused(&Cluster { pins: vec![(Slot(8), id)], ..only_a.clone() }),
        twice.to_string(),
    ] {
        assert!(!text.contains(&id.to_string()), "{text}");
    }
    assert_eq!(only_a.explain(&twice.into()), "slot 0 has a twice");
}
