//! Tests both kinds of state on disk with the same scenarios, in the testbed.

use std::{fs, path::Path, time::Duration};

use conclave_embed::{
    BackupError, Builder, Bytes, Engine, Failure, InFile, Node, OnDisk, RequestError, StartError,
    State,
    consensus::GroupId,
    storage::{MapMachine, MapReader, MemoryEngine, StateEngine as _},
};
use rusqlite::types::Value;
use testbed::{Process, Speed, Work, set_speed};

use crate::{
    example::Database,
    fixture::{Group, Tickets, free_address, leader_of, shut_down, start_simulated, until, within},
    once::propose_across_a_snapshot,
};

/// A state to which each command adds one item.
trait Items: State {
    fn unopened() -> Self;
    fn command() -> Self::Command;
    fn count(view: &Self::View) -> usize;
}

type Map = OnDisk<MapReader>;
type Sql = InFile<Database>;

impl Items for Map {
    fn unopened() -> Self {
        OnDisk::new(|storage| {
            Ok(MapMachine::open(storage.store()?, |map, command| {
                assert_eq!(command, b"add", "an unknown command");
                let next = (map.list("")?.len() + 1).to_string();
                map.put(&next, "")?;
                Ok(next.into())
            }))
        })
    }

    fn command() -> Bytes {
        Bytes::from("add")
    }

    fn count(reader: &MapReader) -> usize {
        reader.read(|map| map.list("")).unwrap().len()
    }
}

impl Items for Sql {
    fn unopened() -> Self {
        InFile::new()
    }

    fn command() -> String {
        "CREATE TABLE IF NOT EXISTS items (name); INSERT INTO items VALUES ('x')".to_owned()
    }

    fn count(database: &Database) -> usize {
        database.query("SELECT name FROM items").unwrap().len()
    }
}

async fn start<S: Items>(group: &Group, nodes: &[usize]) -> Vec<Node<S>> {
    start_simulated(nodes.iter().map(|nth| (*nth, group.builder(*nth), S::unopened()))).await
}

async fn add_items<S: Items>(node: &Node<S>, count: usize) {
    for _ in 0..count {
        within(node.propose_once(S::command())).await.map(drop).unwrap();
    }
}

async fn check<S: Items>(nodes: &[Node<S>], count: usize) {
    for node in nodes {
        assert_eq!(node.read(S::count).await.unwrap(), count, "{node:?}");
    }
}

/// Adds a node that runs on the machine `3`.
async fn grow<S: Items>(group: &Group, nodes: &mut Vec<Node<S>>) -> Builder {
    let peers = [free_address(), nodes[0].address().to_owned()];
    let builder = group.builder_at("new", &peers[0], &peers);
    let joining = start_simulated([(3, builder.clone(), S::unopened())]);
    let adding = testbed::retry("add", async || nodes[0].add(&peers[0]).await);
    let (joined, ()) = tokio::join!(joining, adding);
    nodes.extend(joined);
    builder
}

async fn members_change_and_survive_restarts<S: Items>(engine: Engine) {
    let group = Group::new(3, engine);
    let mut nodes = start::<S>(&group, &[0, 1, 2]).await;
    add_items(&nodes[0], 120).await;
    let new = grow(&group, &mut nodes).await;
    add_items(&nodes[3], 10).await;
    assert_eq!(nodes[3].metrics().snapshots_installed, 1);
    let removed = nodes.remove(1);
    nodes[0].remove(removed.address()).await.unwrap();
    assert!(matches!(within(removed.failed()).await, Failure::Removed));
    removed.shutdown().await;
    assert!(matches!(removed.read_local(|_| ()), Err(RequestError::Stopped(_))));
    // The first restart finds the change of the members in the log, and the second in a checkpoint.
    for count in [130, 200] {
        drop(nodes);
        nodes = start(&group, &[0, 2]).await;
        nodes.extend(start_simulated([(3, new.clone(), S::unopened())]).await);
        check(&nodes, count).await;
        for node in &nodes {
            let members: Vec<_> = node.members().into_iter().map(|member| member.address).collect();
            assert!(members.len() == 3 && !members.contains(&group.addresses[1]), "{members:?}");
        }
        add_items(&nodes[2], 70).await;
    }
    shut_down(nodes).await;
}

#[testbed::test]
async fn a_map_changes_its_members() {
    members_change_and_survive_restarts::<Map>(Engine::Raft).await;
}

#[testbed::test]
async fn a_file_changes_its_members() {
    members_change_and_survive_restarts::<Sql>(Engine::Paxos).await;
}

async fn restore<S: Items>(group: &Group, backup: &Path) -> Vec<Node<S>> {
    let (builder, backup) = (group.builder(1), backup.to_owned());
    let founder = Process::new("1").run(async move || builder.restore(S::unopened(), backup).await);
    let mut nodes = start(group, &[0]).await;
    nodes.push(founder.await.unwrap().unwrap());
    nodes
}

async fn a_backup_founds_a_group_that_grows<S: Items>(engine: Engine) {
    let group = Group::new(1, Engine::Raft);
    let nodes = start::<S>(&group, &[0]).await;
    let backup = group.directory.path().join("backup");
    nodes[0].back_up(&backup).await.unwrap();
    add_items(&nodes[0], 70).await;
    nodes[0].back_up(&backup).await.unwrap();
    add_items(&nodes[0], 5).await;
    shut_down(nodes).await;

    let group = Group::new(2, engine);
    let mut nodes = restore::<S>(&group, &backup).await;
    check(&nodes, 70).await;
    add_items(&nodes[0], 1).await;
    grow(&group, &mut nodes).await;
    check(&nodes, 71).await;
    shut_down(nodes).await;
    let nodes = start::<S>(&group, &[0, 1]).await;
    check(&nodes, 71).await;
    shut_down(nodes).await;
}

#[testbed::test]
async fn a_map_is_backed_up_and_restored() {
    a_backup_founds_a_group_that_grows::<Map>(Engine::Paxos).await;
}

#[testbed::test]
async fn a_file_is_backed_up_and_restored() {
    a_backup_founds_a_group_that_grows::<Sql>(Engine::Raft).await;
}

/// The survivor has a command that was never committed. The rescued state has it too, but the
/// survivor's own files must not get it.
async fn a_rescue_leaves_the_directory_unchanged<S: Items>() {
    let group = Group::new(3, Engine::Raft);
    let nodes = start::<S>(&group, &[0, 1, 2]).await;
    add_items(&nodes[0], 70).await;
    let survivor = leader_of(&nodes).await;
    let others: Vec<_> = (0..3).filter(|nth| *nth != survivor).collect();
    check(&nodes, 70).await;
    for other in &others {
        testbed::cut(&survivor.to_string(), &other.to_string());
        testbed::cut(&other.to_string(), &survivor.to_string());
    }
    nodes[survivor].propose(S::command()).await.map(drop).unwrap_err();
    shut_down(nodes).await;
    testbed::heal();
    let backup = group.directory.path().join("backup");
    group.builder(survivor).rescue_to(S::unopened(), &backup).await.unwrap();
    assert_eq!(fs::read_dir(group.directory.path()).unwrap().count(), 4);

    let mut nodes = start::<S>(&group, &others).await;
    check(&nodes, 70).await;
    nodes.extend(start(&group, &[survivor]).await);
    check(&nodes, 70).await;
    shut_down(nodes).await;
    let group = Group::new(2, Engine::Raft);
    let nodes = restore::<S>(&group, &backup).await;
    add_items(&nodes[0], 1).await;
    check(&nodes, 72).await;
    shut_down(nodes).await;
}

#[testbed::test]
async fn a_map_is_rescued() {
    a_rescue_leaves_the_directory_unchanged::<Map>().await;
}

#[testbed::test]
async fn a_file_is_rescued() {
    a_rescue_leaves_the_directory_unchanged::<Sql>().await;
}

async fn reply_across_a_snapshot<S: Items>() -> S::Reply {
    let group = Group::new(3, Engine::Raft);
    let nodes = start::<S>(&group, &[0, 1, 2]).await;
    let reply = propose_across_a_snapshot(&nodes, S::command(), S::command).await.unwrap();
    check(&nodes, 201).await;
    shut_down(nodes).await;
    reply
}

#[testbed::test]
async fn the_snapshot_of_a_state_on_disk_brings_the_reply() {
    assert_eq!(reply_across_a_snapshot::<Map>().await, "1");
    assert_eq!(reply_across_a_snapshot::<Sql>().await, Ok(1));
}

/// The group applies the command while it still takes the checkpoint for the new node. The file in
/// the snapshot then has a command that the checkpoint lacks.
#[testbed::test]
async fn a_joining_node_gets_the_reply_to_its_first_command() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let mut nodes = start::<Sql>(&group, &[0, 1, 2]).await;
        add_items(&nodes[0], 5).await;
        for machine in ["0", "1", "2"] {
            set_speed(machine, Work::State, Speed::delay(Duration::from_secs(3)));
        }
        grow(&group, &mut nodes).await;
        assert_eq!(within(nodes[3].propose_once(Sql::command())).await.unwrap(), Ok(1));
        check(&nodes, 6).await;
        testbed::heal();
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn an_existing_database_founds_a_group() {
    let group = Group::new(2, Engine::Raft);
    let file = group.directory.path().join("old.db");
    let missing = group.builder(1).import::<Database>(&file).await.unwrap_err();
    assert!(matches!(missing, StartError::FirstState(BackupError::File { .. })), "{missing}");
    rusqlite::Connection::open(&file).unwrap().execute_batch(&Sql::command()).unwrap();
    let builder = group.builder(1);
    let founder = Process::new("1").run(async move || builder.import::<Database>(file).await);
    let mut nodes = start::<Sql>(&group, &[0]).await;
    nodes.push(founder.await.unwrap().unwrap());
    add_items(&nodes[0], 1).await;
    grow(&group, &mut nodes).await;
    let rows = nodes[2].read(|database| database.query("SELECT count(*) FROM items")).await;
    assert_eq!(rows.unwrap().unwrap(), [[Value::Integer(2)]]);
    shut_down(nodes).await;
}

#[testbed::test]
async fn another_kind_of_state_and_a_damaged_backup_are_refused() {
    let group = Group::new(1, Engine::Raft);
    let nodes = start::<Map>(&group, &[0]).await;
    let backup = group.directory.path().join("backup");
    add_items(&nodes[0], 1).await;
    nodes[0].back_up(&backup).await.unwrap();
    let peers = [free_address(), group.addresses[0].clone()];
    let new = || group.builder_at("new", &peers[0], &peers);
    let why = new().start(Sql::unopened()).await.unwrap_err().to_string();
    assert!(why.contains("runs the kind `OnDisk`") && why.contains("`InFile`"), "{why}");
    shut_down(nodes).await;
    let why = group.builder(0).start(Tickets::default()).await.unwrap_err().to_string();
    assert!(why.contains("runs the kind `OnDisk`") && why.contains("`Machine`"), "{why}");

    let why = new().restore(Sql::unopened(), &backup).await.unwrap_err().to_string();
    assert!(why.contains("has the kind `OnDisk`, not `InFile`"), "{why}");
    let whole = fs::read(&backup).unwrap();
    for offset in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[offset] ^= 1;
        for damaged in [&flipped, &whole[..offset]] {
            fs::write(&backup, damaged).unwrap();
            let why = new().restore(Map::unopened(), &backup).await.unwrap_err();
            assert!(matches!(why, StartError::FirstState(BackupError::Damaged(_))), "{why}");
        }
    }
}

#[testbed::test]
async fn a_node_that_has_lost_its_file_does_not_start() {
    let group = Group::new(1, Engine::Raft);
    let nodes = start::<Sql>(&group, &[0]).await;
    add_items(&nodes[0], 120).await;
    until(|| nodes[0].metrics().saves == 2).await;
    shut_down(nodes).await;
    fs::remove_dir_all(group.directory.path().join("0/machine")).unwrap();
    let why = group.builder(0).start(Sql::unopened()).await.unwrap_err().to_string();
    assert!(why.contains("has lost a completed checkpoint"), "{why}");
}

/// The node would skip the commands that such a machine seems to have.
#[testbed::test]
async fn a_new_node_refuses_a_machine_that_has_the_entries_of_another_group() {
    let engine = MemoryEngine::new();
    let state = || {
        let store = engine.store(GroupId(1), 0).unwrap();
        OnDisk::new(|_| Ok(MapMachine::open(store, |_, _| Ok(Bytes::new()))))
    };
    let group = Group::new(1, Engine::Raft);
    let node = group.builder(0).start(state()).await.unwrap();
    add_items(&node, 60).await;
    until(|| node.metrics().saves == 1).await;
    node.shutdown().await;
    let other = Group::new(1, Engine::Raft);
    let why = other.builder(0).start(state()).await.unwrap_err().to_string();
    assert!(why.contains("the node is new, but") && why.contains("`Builder::restore`"), "{why}");
}

/// The testbed would count the panic as a failure of the test.
#[tokio::test]
async fn a_panic_of_the_machine_stops_the_node_with_its_message() {
    let group = Group::new(1, Engine::Raft);
    let node = group.builder(0).start(Map::unopened()).await.unwrap();
    within(node.propose(Bytes::from("nonsense"))).await.unwrap_err();
    let why = within(node.failed()).await.to_string();
    assert!(why.contains("an unknown command"), "{why}");
    node.shutdown().await;
}

#[tokio::test]
async fn a_panic_in_a_read_of_a_file_stops_only_its_caller() {
    let group = Group::new(1, Engine::Raft);
    let node = group.builder(0).start(Sql::unopened()).await.unwrap();
    let reader = node.clone();
    // The table does not exist yet.
    assert!(
        tokio::spawn(async move { reader.read(Sql::count).await }).await.unwrap_err().is_panic()
    );
    add_items(&node, 1).await;
    assert_eq!(node.read(Sql::count).await.unwrap(), 1);
    node.shutdown().await;
}
