//! Tests what each command changes, and when the catalog refuses it.

use conclave_catalog::{
    Command, Engine, NameError, Node, Place, Refusal, Stage, State, Store, catalog_replica,
};
use conclave_consensus::{GroupId, ReplicaId};

use crate::harness::{Catalog, DIRECTORY, create, group, on, removed};

fn ids(store: &Store) -> Vec<u64> {
    store.replicas.iter().map(|replica| replica.id - ReplicaId::ASSIGNED_MIN.0).collect()
}

#[test]
fn a_store_is_created_deleted_restored_and_purged() {
    let mut copy = Catalog::with_nodes(3);
    let store = copy.store(create("a", on([1, 2, 3])));
    assert_eq!((store.group, store.state(), store.engine()), (16, State::Active, Engine::Raft));
    assert_eq!(ids(&store), [0, 1, 2]);
    assert_eq!(store.first_membership().voters.len(), 3);
    assert_eq!(copy.reader.named("a").as_deref(), Some(&store));
    assert_eq!(copy.reader.store(group(&store)).as_deref(), Some(&store));

    assert_eq!(copy.command(create("a", on([1]))), Err(Refusal::Exists));
    let group = store.group;
    let larger = copy.store(Command::SetQuota { group, quota_bytes: 5 });
    assert!(larger.quota_bytes == 5 && larger.version > store.version);

    let deleted = copy.store(Command::Delete { group, purge_at: 9 });
    assert_eq!((deleted.state(), deleted.purge_at), (State::Deleted, 9));
    assert_eq!(copy.reader.named("a"), None);
    assert_eq!(copy.command(Command::Delete { group, purge_at: 1 }), Err(Refusal::NotFound));
    assert_eq!(copy.command(Command::SetQuota { group, quota_bytes: 1 }), Err(Refusal::NotFound));

    let other = copy.store(create("a", on([1])));
    assert_eq!(other.group, 17, "a group is never used twice");
    let undelete = |name: &str| Command::Undelete { group, name: name.to_owned() };
    assert_eq!(copy.command(undelete("a")), Err(Refusal::Exists));
    let restored = copy.store(undelete("b"));
    assert_eq!((restored.state(), restored.purge_at), (State::Active, 0));
    assert_eq!(copy.reader.named("b").as_deref(), Some(&restored));

    let version = deleted.version;
    assert_eq!(copy.command(Command::Purge { group, version }), Err(Refusal::NotFound));
    let again = copy.store(Command::Delete { group, purge_at: 99 });
    assert_eq!(copy.command(Command::Purge { group, version }), Err(Refusal::Outdated));
    assert_eq!(copy.command(Command::Purge { group, version: again.version }), Ok(None));
    assert_eq!(copy.reader.store(GroupId(group)), None);
    assert_eq!(copy.command(undelete("c")), Err(Refusal::NotFound));
}

#[test]
fn a_replica_keeps_its_id_until_its_node_has_destroyed_it() {
    let mut copy = Catalog::with_nodes(5);
    let first = copy.store(create("a", on([1, 2, 3])));
    let group = first.group;
    let move_to = |store: &Store, places| Command::Move { group, version: store.version, places };
    let place = |node| Place { node, incarnation: DIRECTORY };
    let stage = |store: &Store, node| store.replica_at(place(node)).map(|(_, stage)| stage);

    let moved = copy.store(move_to(&first, on([1, 2, 4])));
    assert_eq!(ids(&moved), [0, 1, 3]);
    assert_eq!(stage(&moved, 3), Some(Stage::Leaving));
    assert_eq!(moved.first_replicas(), first.replicas);

    // A former leader proposes a move that is based on an outdated version of the store's entry.
    assert_eq!(copy.command(move_to(&first, on([1, 2, 5]))), Err(Refusal::Outdated));

    let back = copy.store(move_to(&moved, on([1, 2, 3])));
    assert_eq!((ids(&back), stage(&back, 4)), (vec![0, 1, 2], Some(Stage::Leaving)));

    let fourth = moved.replicas[2].id;
    let replicas = vec![fourth, 99];
    let removed = copy.store(removed(group, replicas));
    assert_eq!(stage(&removed, 4), Some(Stage::Removed));
    assert_eq!(copy.command(move_to(&removed, on([1, 2, 4]))), Err(Refusal::Outdated));

    let clean = copy.store(Command::ReportDestroyed { group, replica: fourth });
    assert_eq!(stage(&clean, 4), None);
    let again = copy.store(move_to(&clean, on([1, 2, 4])));
    assert_eq!(ids(&again), [0, 1, 4], "the fourth node gets a new replica");
}

#[test]
fn a_move_does_not_wait_for_a_replica_in_a_lost_directory() {
    let mut copy = Catalog::with_nodes(4);
    let store = copy.store(create("a", on([1, 2, 3])));
    let (group, version) = (store.group, store.version);
    copy.set(Node { id: 3, incarnation: 8, ..Node::default() });
    let to_lost = Command::Move { group, version, places: on([1, 2, 3]) };
    assert_eq!(copy.command(to_lost), Err(Refusal::Outdated));
    copy.store(Command::Move { group, version, places: on([1, 2, 4]) });
    let replicas = vec![store.replicas[2].id];
    let left = copy.store(removed(group, replicas));
    assert!(left.leaving.is_empty() && left.removed.is_empty());
}

#[test]
fn a_change_of_a_node_names_the_entry_that_it_replaces() {
    let mut copy = Catalog::with_nodes(1);
    let known = copy.reader.nodes().remove(0);
    copy.command(Command::SetNode(Node { draining: true, ..known.clone() })).unwrap();
    let stale = Command::SetNode(Node { weight: 500, ..known });
    assert_eq!(copy.command(stale), Err(Refusal::Outdated));
    assert!(copy.reader.nodes()[0].draining);
    copy.command(Command::RemoveNode { id: 1 }).unwrap();
    assert!(copy.reader.nodes().is_empty());
    for id in 1..=64 {
        copy.set(Node { id, ..Node::default() });
    }
    let one_more = Command::SetNode(Node { id: 65, ..Node::default() });
    assert_eq!(copy.command(one_more), Err(Refusal::TooMany("nodes")));
}

#[test]
fn the_domain_is_a_dns_name() {
    let mut copy = Catalog::new();
    let mut set = |domain: &str| copy.command(Command::SetDomain { domain: domain.to_owned() });
    set("stores.example").unwrap();
    for invalid in [".example", "example.", "a..b", "Example", "a_b", &"a.".repeat(95)] {
        assert_eq!(set(invalid), Err(Refusal::Name(NameError::Domain)), "{invalid}");
    }
    assert_eq!(copy.reader.domain().as_deref(), Some("stores.example"));
    copy.command(Command::SetDomain { domain: String::new() }).unwrap();
    assert_eq!(copy.reader.domain(), None);
}

/// If the domain could change, requests to the old host names of the stores would go to the store
/// `default`.
#[test]
fn the_domain_stays_while_there_are_stores() {
    let mut copy = Catalog::with_nodes(1);
    let set = |domain: &str| Command::SetDomain { domain: domain.to_owned() };
    let group = copy.create("a", 1).group;
    copy.command(set("first.example")).unwrap();
    for other in ["", "second.example"] {
        assert_eq!(copy.command(set(other)), Err(Refusal::DomainInUse), "{other}");
    }
    assert_eq!(copy.command(set("first.example")), Ok(None), "this changes nothing");
    assert_eq!(copy.reader.domain().as_deref(), Some("first.example"));
    copy.store(Command::Delete { group, purge_at: 9 });
    copy.command(set("second.example")).unwrap();
    assert_eq!(copy.reader.domain().as_deref(), Some("second.example"));
}

#[test]
fn a_command_without_an_effect_is_no_change() {
    let mut copy = Catalog::with_nodes(3);
    let store = copy.store(create("a", on([1, 2, 3])));
    let (group, version) = (store.group, store.version);
    for command in [
        Command::SetNode(copy.reader.nodes()[0].clone()),
        Command::RemoveNode { id: 9 },
        Command::SetDomain { domain: String::new() },
        Command::StopMoves { is_stopped: false },
        Command::SetQuota { group, quota_bytes: 0 },
        Command::SetReplicas { group, replica_count: 0 },
        Command::Move { group, version, places: on([1, 2, 3]) },
        removed(group, vec![1]),
        Command::ReportDestroyed { group, replica: 1 },
    ] {
        copy.command(command).unwrap();
        assert_eq!(copy.reader.version(), version);
    }
}

#[test]
fn later_members_have_higher_replica_ids_in_the_catalog() {
    assert!(catalog_replica(ReplicaId(3)) < catalog_replica(ReplicaId(65_536)));
    assert!(catalog_replica(ReplicaId(1)) > ReplicaId::ASSIGNED_MIN);
}

/// Logs keep commands for a long time, and all later versions must be able to read them.
#[test]
fn the_encoding_of_commands_never_changes() {
    let (group, places) = (16, vec![Place { node: 1, incarnation: 2 }]);
    for (command, bytes) in [
        (
            Command::SetNode(Node {
                id: 1,
                incarnation: 2,
                zone: "z".to_owned(),
                weight: 4,
                draining: true,
                version: 6,
                leaving: true,
                drained: true,
                lost: true,
            }),
            "080112210901000000000000001102000000000000001a017a200428013006380140014801",
        ),
        (Command::RemoveNode { id: 9 }, "0802190900000000000000"),
        (
            Command::Create {
                name: "a".to_owned(),
                engine: Engine::Paxos,
                places: places.clone(),
                quota_bytes: 5,
                client_names: vec!["c".to_owned()],
                replica_count: 7,
                snapshot_until: 6,
            },
            "080332016138014212090100000000000000110200000000000000480550066201637807",
        ),
        (Command::SetQuota { group, quota_bytes: 5 }, "080420104805"),
        (Command::Delete { group, purge_at: 7 }, "080520105007"),
        (Command::Undelete { group, name: "b".to_owned() }, "08062010320162"),
        (Command::Purge { group, version: 3 }, "080720102803"),
        (
            Command::Move { group, version: 3, places },
            "0808201028034212090100000000000000110200000000000000",
        ),
        (
            Command::ReportMembers { group, voting: vec![2], removed: vec![1 << 63, 1] },
            "080920105a10000000000000008001000000000000006a080200000000000000",
        ),
        (Command::ReportDestroyed { group, replica: 1 << 63 }, "080a1900000000000000802010"),
        (Command::SetDomain { domain: "d".to_owned() }, "080b320164"),
        (Command::SetClients { group, client_names: vec!["c".to_owned()] }, "080c2010620163"),
        (Command::StopMoves { is_stopped: true }, "080d7001"),
        (Command::SetReplicas { group, replica_count: 5 }, "080e20107805"),
    ] {
        let payload = command.clone().encode();
        let hex: String = payload.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, bytes, "{command:?}");
        assert_eq!(Command::decode(&payload), Ok(command));
    }
}
