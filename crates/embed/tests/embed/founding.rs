//! Tests groups that begin with data: first states, back-ups, and the rescue after a lost quorum.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
};

use conclave_embed::{
    BackupError, Engine, Machine, Node, Save, SaveError, StartError, digest_of, read_backup,
    write_backup,
};
use serde::{Deserialize, Serialize};
use testbed::Process;

use crate::fixture::{
    Group, Tickets, Words, free_address, get, put, shut_down, start_each, within,
};

/// A state that needs two pieces.
fn jobs() -> Words {
    Words((0..100).map(|job| (job.to_string(), "x".repeat(3_000))).collect())
}

async fn found(group: &Group, state: Words) -> Vec<Node<Words>> {
    let last = group.addresses.len() - 1;
    let others = start_each((0..last).map(|nth| (group.builder(nth), Words::default())));
    let (mut nodes, founder) = tokio::join!(others, within(group.builder(last).found(state)));
    nodes.push(founder.unwrap());
    nodes
}

/// Adds a job, restarts all nodes with an empty first state, and adds a node.
async fn all_jobs_survive(group: &Group, nodes: Vec<Node<Words>>) {
    put(&nodes[0], "one more", "job").await;
    shut_down(nodes).await;
    let mut nodes = group.start_all().await;
    let peers = [free_address(), group.addresses[0].clone()];
    let joining = tokio::spawn(group.builder_at("new", &peers[0], &peers).start(Words::default()));
    within(async { while nodes[0].add(&peers[0]).await.is_err() {} }).await;
    nodes.push(within(joining).await.unwrap().unwrap());
    for node in &nodes {
        assert_eq!(node.read(|jobs| jobs.0.len()).await.unwrap(), 101);
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn the_first_state_of_start_survives_a_restart_and_reaches_a_new_member() {
    let group = Group::new(1, Engine::Raft);
    let node = group.builder(0).start(jobs()).await.unwrap();
    all_jobs_survive(&group, vec![node]).await;
}

#[tokio::test]
async fn a_directory_of_an_earlier_version_gets_its_first_state() {
    let group = Group::new(1, Engine::Raft);
    group.builder(0).start(jobs()).await.unwrap().shutdown().await;
    fs::remove_file(group.directory.path().join("0/FIRST_STATE")).unwrap();
    let node = group.builder(0).start(jobs()).await.unwrap();
    all_jobs_survive(&group, vec![node]).await;
}

#[tokio::test]
async fn a_first_state_without_a_migration_stops_the_start() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Newer(u64);

    impl Machine for Newer {
        type Command = ();
        type Reply = ();
        const STATE_VERSION: u32 = 1;

        fn apply(&mut self, (): ()) {}
    }
    let group = Group::new(1, Engine::Raft);
    group.builder(0).start(jobs()).await.unwrap().shutdown().await;
    let error = group.builder(0).start(Newer(0)).await.unwrap_err();
    assert!(matches!(error, StartError::Incompatible(_)), "{error}");
}

#[tokio::test]
async fn the_state_of_one_founder_is_stored_on_all_nodes() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let nodes = found(&group, jobs()).await;
        for nth in 0..3 {
            fs::remove_file(group.directory.path().join(format!("{nth}/FIRST_STATE"))).unwrap();
        }
        all_jobs_survive(&group, nodes).await;
    }
}

#[tokio::test]
async fn a_state_that_founds_no_group_is_reported() {
    let group = Group::new(2, Engine::Raft);
    let refused = async |nth, state, told: &str| {
        let error = within(group.builder(nth).found::<Words>(state)).await.unwrap_err();
        assert!(matches!(&error, StartError::Founding(why) if why.contains(told)), "{error}");
    };
    tokio::select! {
        () = refused(0, jobs(), "different states") => {}
        () = refused(1, Words::default(), "different states") => {}
    }
    let (group, mut nodes) = Group::start(2, Engine::Raft).await;
    nodes.remove(1).shutdown().await;
    for told in ["call `start`", "stop all nodes"] {
        let why = within(group.builder(1).found(jobs())).await.unwrap_err().to_string();
        assert!(why.contains(told), "{why}");
        fs::remove_dir_all(group.directory.path().join("1")).unwrap();
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn a_backup_restores_a_group_of_another_size_and_engine() {
    let (group, nodes) = Group::start(2, Engine::Raft).await;
    let path = group.directory.path().join("backup");
    for meaning in ["old", "new"] {
        put(&nodes[0], "a", meaning).await;
        nodes[1].back_up(&path).await.unwrap();
    }
    shut_down(nodes).await;
    let restored = Group::new(1, Engine::Paxos);
    let nodes = found(&restored, read_backup(&path).unwrap()).await;
    assert_eq!(get(&nodes[0], "a").await.unwrap(), "new");
    shut_down(nodes).await;
}

#[test]
fn each_damage_of_a_backup_is_noticed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    write_backup(&path, &Words([("a".into(), "b".into())].into())).unwrap();
    let file = fs::read(&path).unwrap();
    assert_eq!(file[..file.len() - 8], *b"conclave-embed state, format 1\n\0\0\0\0\x81\xa1a\xa1b");
    for offset in 0..file.len() {
        let mut flipped = file.clone();
        flipped[offset] ^= 1;
        for damaged in [&flipped, &file[..offset]] {
            fs::write(&path, damaged).unwrap();
            assert!(matches!(read_backup::<Words>(&path), Err(BackupError::Damaged(_))));
        }
    }
}

#[tokio::test]
async fn after_a_lost_quorum_a_new_group_has_all_commands_of_the_survivor() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (group, nodes) = Group::start(3, engine).await;
        let rescue = |nth| group.builder(nth).rescue(Words::default());
        for word in 0..70 {
            put(&nodes[0], &word.to_string(), "x").await;
        }
        nodes[2].shutdown().await;
        put(&nodes[0], "last", "x").await;
        assert!(matches!(rescue(0).await, Err(StartError::InUse(_))));
        shut_down(nodes).await;
        fs::remove_dir_all(group.directory.path().join("1")).unwrap();
        assert!(rescue(1).await.unwrap_err().to_string().contains("no state"));

        let rescued = rescue(0).await.unwrap();
        assert!(rescued.position > rescue(2).await.unwrap().position);
        let next = Group::new(2, engine);
        let nodes = found(&next, rescued.state).await;
        assert_eq!(nodes[0].read(|words| words.0.len()).await.unwrap(), 71);
        shut_down(nodes).await;
    }
}

/// Starts three founders in the testbed.
async fn founders<M: Machine>(states: [M; 3]) -> (Group, Vec<Result<Node<M>, StartError>>) {
    let group = Group::new(3, Engine::Raft);
    let starting = states.into_iter().enumerate().map(|(nth, state)| {
        let builder = group.builder(nth);
        Process::new(&nth.to_string()).run(async move || builder.start(state).await)
    });
    let mut outcomes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        outcomes.push(node.await.unwrap());
    }
    (group, outcomes)
}

#[testbed::test]
async fn founders_with_different_first_states_do_not_start() {
    let (_group, outcomes) = founders([7, 7, 8].map(|sold| Tickets { sold })).await;
    for outcome in outcomes {
        let why = outcome.unwrap_err().to_string();
        assert!(why.contains("different first states") && why.contains("`found`"), "{why}");
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Prices(HashMap<u32, u32>);

impl Machine for Prices {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

/// With the shifts 1 and 2, the states differ, but their saved forms consist of the same bytes.
#[testbed::test]
async fn founders_whose_first_states_differ_only_in_order_get_one_state() {
    let prices = |shift| Prices((0..50).map(|item| (item, (item + shift) % 50)).collect());
    for shifts in [[0, 0, 0], [0, 1, 2]] {
        let (_group, outcomes) = founders(shifts.map(prices)).await;
        let nodes: Vec<_> = outcomes.into_iter().map(Result::unwrap).collect();
        for node in &nodes {
            assert_eq!(node.read(Prices::clone).await.unwrap(), prices(0));
        }
        shut_down(nodes).await;
    }
}

/// Its saved form ends with a checksum, which changes with the order of the map.
#[derive(Clone, Debug)]
struct Checked(Prices);

impl Save for Checked {
    fn save(&self) -> Result<Vec<u8>, SaveError> {
        let bytes = self.0.save()?;
        Ok([&bytes[..], &digest_of(&bytes).unwrap().to_be_bytes()].concat())
    }

    fn restore(saved: &[u8]) -> Result<Self, SaveError> {
        Prices::restore(&saved[..saved.len() - 8]).map(Self)
    }
}

impl Machine for Checked {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}

    fn state_digest(&self) -> Option<u64> {
        digest_of(&self.0.0.iter().collect::<BTreeMap<_, _>>())
    }
}

#[testbed::test]
async fn founders_with_their_own_format_are_compared_by_their_digests() {
    let state = |shift| Checked(Prices((0..50).map(|item| (item, (item + shift) % 50)).collect()));
    let (_group, outcomes) = founders([0, 0, 0].map(state)).await;
    shut_down(outcomes.into_iter().map(Result::unwrap).collect()).await;
    let (_other, outcomes) = founders([0, 0, 1].map(state)).await;
    assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(StartError::Founding(_)))));
}
