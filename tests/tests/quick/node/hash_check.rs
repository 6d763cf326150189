//! Changes the data on a member's disk, and checks that the members find the difference. The
//! members are real nodes in this process.

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, MoveLeaderRequest, RangeRequest, StatusRequest,
    alarm_request::AlarmAction,
};
use conclave_consensus::GroupId;
use conclave_node::{Config, Node, NodeError};
use conclave_storage::{LsmEngine, LsmOptions, StateEngine as _};
use prost::Message as _;
use testbed::eventually;
use tokio::time::timeout;

use crate::harness::Cluster;
use crate::node::http_client::ask;

/// Maximum time to wait for an event in these tests, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
/// The group that contains all keys.
const DATA: GroupId = GroupId(1);

/// Starts members that compare their data every second.
async fn start(members: usize) -> Cluster {
    Cluster::running(members, |config| {
        config.snapshot_count = 10;
        config.corrupt_check_time = Some(Duration::from_secs(1));
    })
    .await
}

impl Cluster {
    /// Returns this member's value for the key `changed`.
    async fn changed_value(&self, member: usize) -> Bytes {
        let key = "changed".into();
        let range = RangeRequest { key, serializable: true, ..RangeRequest::default() };
        let found = KvClient::new(self.channel(member)).range(range).await.unwrap().into_inner();
        found.kvs[0].value.clone()
    }

    async fn alarms(&self, member: usize) -> Vec<AlarmMember> {
        let mut client = MaintenanceClient::new(self.channel(member));
        let listed = client.alarm(AlarmRequest::default()).await;
        listed.map(|listed| listed.into_inner().alarms).unwrap_or_default()
    }

    async fn id(&self, member: usize) -> u64 {
        let mut client = MaintenanceClient::new(self.channel(member));
        let status = client.status(StatusRequest::default()).await.unwrap().into_inner();
        status.header.unwrap().member_id
    }

    /// Writes a key, and then changes its value on the disk of one member.
    async fn change_disk(&mut self, member: usize) {
        self.put(0, "changed", "right").await;
        self.stop_and_change(member, ["right", "wrong"], 0).await;
        self.start_member(member).await;
    }

    /// Runs a member until its disk contains the value `values[0]` and the given number of
    /// `alarms`. Then stops the member, and replaces the value on its disk with `values[1]`.
    async fn stop_and_change(&mut self, member: usize, values: [&str; 2], alarms: usize) {
        loop {
            // After some more writes, the member saves its state to disk.
            for _ in 0..20 {
                self.put(0, "other", "").await;
            }
            self.stop(member).await;
            let config = self.configs[member].clone();
            if change_value(&config, values, alarms) {
                return;
            }
            self.nodes[member] = Some(Node::start(config).await.unwrap());
        }
    }
}

/// Replaces the value `from` with `to` in the state of a stopped member. Returns false if the state
/// does not yet contain both `from` and the given number of `alarms`.
fn change_value(config: &Config, [from, to]: [&str; 2], alarms: usize) -> bool {
    let engine = LsmEngine::open(config.data_dir.join("state"), &LsmOptions::default()).unwrap();
    let store = engine.store(DATA, 0).unwrap();
    let pairs = store.scan(Bound::Unbounded, Bound::Unbounded, false).map(Result::unwrap);
    let changed = pairs.filter_map(|(key, value)| {
        let rest = value.strip_suffix(from.as_bytes())?;
        Some((key, Some(Bytes::from([rest, to.as_bytes()].concat()))))
    });
    let changed: Vec<_> = changed.collect();
    let Some(checkpoint) = store.checkpoint().filter(|_| !changed.is_empty()) else { return false };
    let record = CheckpointRecord::decode(checkpoint.record.clone()).unwrap();
    let is_ready = record.alarms.len() == alarms;
    if is_ready {
        store.ingest(checkpoint, &mut changed.into_iter()).unwrap();
    }
    is_ready
}

fn is_wrong_data(error: &NodeError) -> bool {
    error.to_string().contains("the data of this member is wrong")
}

/// A cluster whose third member has stopped, because its data is wrong. If `leads` is true, this
/// member becomes the leader before it stops.
async fn with_wrong_member(leads: bool) -> Cluster {
    let mut cluster = start(3).await;
    cluster.change_disk(2).await;
    let id = cluster.id(2).await;
    if leads {
        for member in 0..2 {
            // Only the leader accepts this request, and the test does not know which member leads.
            let request = MoveLeaderRequest { target_id: id };
            let _ = MaintenanceClient::new(cluster.channel(member)).move_leader(request).await;
        }
    }
    let stopped = timeout(PATIENCE, cluster.node(2).halted()).await.expect("the member stops");
    assert!(is_wrong_data(&stopped), "{stopped}");
    cluster.stop(2).await;
    cluster.put(0, "later", "").await;
    let alarm = AlarmMember { member_id: id, alarm: AlarmType::Corrupt.into() };
    assert_eq!(cluster.alarms(0).await, [alarm]);
    let health = ask(cluster.node(0).client_addr(), "GET", "/health").await;
    assert!(health.starts_with("200"), "{health}");

    let refused = Node::start(cluster.configs[2].clone()).await.unwrap_err();
    assert!(is_wrong_data(&refused), "{refused}");
    cluster
}

async fn check_rebuilding(leads: bool) {
    let mut cluster = with_wrong_member(leads).await;
    let mut config = cluster.configs[2].clone();
    config.rejoin = true;
    // After the first start, the flags do not have to list the members.
    config.initial_cluster.retain(|name, _| *name == config.name);
    cluster.nodes[2] = Some(Node::start(config).await.unwrap());
    timeout(PATIENCE, cluster.node(2).ready()).await.expect("the member is ready");
    assert_eq!(cluster.changed_value(2).await, "right");
    eventually(async || cluster.alarms(0).await.is_empty()).await;
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_follower_with_wrong_data_stops_until_it_is_rebuilt() {
    check_rebuilding(false).await;
}

#[testbed::test]
async fn a_leader_with_wrong_data_stops_until_it_is_rebuilt() {
    check_rebuilding(true).await;
}

#[testbed::test]
async fn a_disarm_does_not_let_a_member_with_wrong_data_start() {
    let cluster = with_wrong_member(false).await;
    let AlarmMember { member_id, alarm } = cluster.alarms(0).await[0];
    let disarm = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
    MaintenanceClient::new(cluster.channel(0)).alarm(disarm).await.unwrap();
    assert_eq!(cluster.alarms(0).await, []);
    let refused = Node::start(cluster.configs[2].clone()).await.unwrap_err();
    assert!(is_wrong_data(&refused), "{refused}");
    cluster.shutdown().await;
}

/// If a member's data differs from the majority's data, the member stops. `--rejoin` lets the
/// member replace its data. But the majority may be wrong, so the operator must decide. To allow
/// the replacement, the operator sets the flag after the member has stopped. If the flag was set
/// earlier, the member must keep its data.
#[testbed::test]
async fn a_member_that_always_has_the_flag_rejoin_keeps_its_data() {
    let mut cluster = start(3).await;
    cluster.put(0, "changed", "right").await;
    cluster.stop_and_change(2, ["right", "wrong"], 0).await;
    let config = Config { rejoin: true, ..cluster.configs[2].clone() };
    cluster.nodes[2] = Some(Node::start(config.clone()).await.unwrap());
    let stopped = timeout(PATIENCE, cluster.node(2).halted()).await.expect("the member stops");
    cluster.stop(2).await;
    for rejoin in [true, false] {
        let refused = Node::start(Config { rejoin, ..config.clone() }).await.unwrap_err();
        assert_eq!(refused.to_string(), stopped.to_string());
        assert!(refused.to_string().contains("empty the data directory"), "{refused}");
    }
    assert!(config.data_dir.join("state/group-1").is_dir(), "the data is gone");

    std::fs::remove_dir_all(&config.data_dir).unwrap();
    cluster.nodes[2] = Some(Node::start(config).await.unwrap());
    timeout(PATIENCE, cluster.node(2).ready()).await.expect("the member is ready");
    assert_eq!(cluster.changed_value(2).await, "right");
    cluster.shutdown().await;
}

#[testbed::test]
async fn wrong_data_is_better_than_none_if_the_other_members_are_lost() {
    let mut cluster = with_wrong_member(false).await;
    for member in 0..2 {
        cluster.stop(member).await;
    }
    // After a start with `--force-new-cluster`, the member must work without the other members. It
    // must also work after the next start, which does not use this flag.
    for force_new_cluster in [true, false] {
        let config = Config { force_new_cluster, ..cluster.configs[2].clone() };
        cluster.nodes[2] = Some(Node::start(config).await.unwrap());
        cluster.put(2, "later", "").await;
        assert_eq!(cluster.changed_value(2).await, "wrong");
        eventually(async || cluster.alarms(2).await.is_empty()).await;
        cluster.stop(2).await;
    }
}

#[testbed::test]
async fn an_alarm_that_has_ended_does_not_stop_a_member_after_a_restart() {
    let mut cluster = start(3).await;
    cluster.change_disk(2).await;
    // Let the member run until the alarm is on its disk, and then correct the wrong value there.
    // The real program would stop the member as soon as the alarm is raised.
    let raised = async { while cluster.alarms(2).await.is_empty() {} };
    timeout(PATIENCE, raised).await.expect("there is an alarm");
    cluster.stop_and_change(2, ["wrong", "right"], 1).await;
    // With this setting, the member writes no more checkpoints. So at the next start, its disk
    // still contains the alarm, although the alarm has ended.
    let config = Config { snapshot_count: 1_000_000, ..cluster.configs[2].clone() };
    cluster.nodes[2] = Some(Node::start(config.clone()).await.unwrap());
    let ended = async { while !cluster.alarms(2).await.is_empty() {} };
    timeout(PATIENCE, ended).await.expect("the next comparison ends the alarm");
    for node in &mut cluster.nodes {
        node.take().unwrap().shutdown().await;
    }
    cluster.nodes[2] = Some(Node::start(config).await.unwrap());
    for is_complete in [false, true] {
        if is_complete {
            for member in 0..2 {
                cluster.start_member(member).await;
            }
            cluster.put(2, "later", "").await;
        }
        let halted = timeout(Duration::from_millis(500), cluster.node(2).halted()).await;
        assert!(halted.is_err(), "{halted:?}");
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn two_members_that_differ_raise_an_alarm_and_continue() {
    let mut cluster = start(2).await;
    cluster.change_disk(1).await;
    let found = async { while cluster.alarms(0).await.is_empty() {} };
    timeout(PATIENCE, found).await.expect("there is an alarm");
    assert_eq!(cluster.alarms(0).await[0].alarm(), AlarmType::Corrupt);
    for member in 0..2 {
        cluster.put(member, "later", "").await;
        let halted = timeout(Duration::from_millis(500), cluster.node(member).halted()).await;
        assert!(halted.is_err(), "{halted:?}");
    }
    assert_eq!(cluster.changed_value(0).await, "right");
    assert_eq!(cluster.changed_value(1).await, "wrong");
    cluster.shutdown().await;
}
