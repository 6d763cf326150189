//! Tests members that have a damaged replica of an individual store.

use conclave_catalog::CATALOG;

use super::*;

impl Cluster {
    /// Damages the state of a group at a stopped member.
    pub(super) fn damage(&self, at: usize, group: GroupId) {
        let state = format!("state/group-{}/generation-0", group.0);
        let state = self.configs[at].data_dir.join(state);
        // A group without a checkpoint has no files yet.
        std::fs::create_dir_all(&state).unwrap();
        std::fs::write(state.join("current"), "damaged").unwrap();
    }

    /// Stops all members, and damages the data of a group at the first member. Then starts only the
    /// first member, as a new cluster.
    async fn survive_with_damage(&mut self, group: GroupId) {
        for at in 0..self.nodes.len() {
            self.stop(at).await;
        }
        self.damage(0, group);
        self.configs.truncate(1);
        self.nodes.truncate(1);
        self.configs[0].force_new_cluster = true;
        self.start_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_store_does_not_keep_the_survivor_of_a_lost_quorum_from_starting() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    cluster.create(0, "b").await;
    put(&cluster.open(0, "b").await, "k", "1").await;
    let damaged = GroupId(cluster.open(0, "a").await.store_id());
    cluster.survive_with_damage(damaged).await;
    put(&cluster.open(0, "default").await, "k", "1").await;
    assert_eq!(get(&cluster.open(0, "b").await, "k").await, Some("1".to_owned()));
    assert!(cluster.stores(0).running("a").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_catalog_does_not_keep_the_survivor_of_a_lost_quorum_from_starting() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    cluster.survive_with_damage(CATALOG).await;
    put(&cluster.open(0, "default").await, "k", "1").await;
}
