//! Tests the removal of members that have no replicas, or whose replicas cannot leave.

use super::*;

impl Cluster {
    /// Adds a member that does not start. Its listener never answers.
    async fn add_silent(&self, learner: bool) -> (u64, TcpListener) {
        let silent = testbed::listen(0);
        let peer_urls = vec![format!("http://{}", silent.local_addr().unwrap())];
        let add = Change::Add(Add { peer_urls, learner });
        let id = self.open(0, "default").await.change_members(add).await.unwrap();
        (id, silent)
    }

    /// Creates the store `a`, and damages its replicas at these members.
    async fn create_without_quorum(&mut self, damaged: &[usize]) -> GroupId {
        self.create(0, "a").await;
        let group = GroupId(self.open(0, "a").await.store_id());
        // A slow member may not have started its replica yet.
        for at in damaged {
            self.open(*at, "a").await;
        }
        for at in damaged {
            self.stop(*at).await;
            self.damage(*at, group);
        }
        self.start_all().await;
        group
    }
}

#[testbed::test]
async fn learners_and_members_that_never_started_can_be_removed() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    let default = cluster.open(0, "default").await;
    for learner in [true, false] {
        let (id, _silent) = cluster.add_silent(learner).await;
        let mut catalog = cluster.stores(0).catalog.group().await.membership.clone();
        let is_there = |members: &conclave_consensus::Membership| {
            members.nodes.values().any(|node| node.0 == id)
        };
        let added = async { catalog.wait_for(is_there).await.is_ok() };
        assert!(within("the catalog gets a replica", added).await);
        default.change_members(Change::Remove(id)).await.unwrap();
    }
}

/// A newly elected leader does not know yet which members are running. In this test, one of three
/// members is down. If the leader removed a running member, the cluster would lose its quorum
/// forever.
#[testbed::test]
async fn a_new_leader_keeps_a_running_member_while_another_one_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let ids = [0, 1, 2].map(|at| cluster.stores(at).place.node);
    let leader = cluster.open(0, "default").await.raft().leader.unwrap();
    let at = ids.iter().position(|id| *id == leader).unwrap();
    let (next, lost) = ((at + 1) % 3, (at + 2) % 3);
    let [old, new] = [cluster.open(at, "default").await, cluster.open(next, "default").await];
    until("the members know each other", async || {
        !new.members().iter().any(|member| member.name.is_empty())
    })
    .await;
    cluster.stop(lost).await;
    within("a transfer", old.move_leader(ids[next])).await.unwrap();
    let removed = within("an answer", new.change_members(Change::Remove(leader))).await;
    assert_eq!(removed, Err(EtcdError::Unhealthy));
}

#[testbed::test]
async fn a_member_that_is_down_can_leave_a_store_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_without_quorum(&[1]).await;
    cluster.lose(2).await;
}

#[testbed::test]
async fn a_member_that_cannot_leave_a_store_keeps_its_place() {
    let mut cluster = Cluster::start(3).await;
    let group = cluster.create_without_quorum(&[0, 1]).await;
    let node = cluster.stores(2).place.node;
    let default = cluster.open(0, "default").await;
    assert!(default.change_members(Change::Remove(node)).await.is_err());
    let catalog = cluster.stores(0).catalog.group().await;
    let entry = || catalog.reader.nodes().into_iter().find(|entry| entry.id == node).unwrap();
    assert!(entry().draining && !entry().leaving);
    assert!(catalog.membership.borrow().nodes.values().any(|at| at.0 == node));
    // If the operator does not repeat the removal in time, the member can get replicas again.
    let (mut began, now) = (Default::default(), Instant::now());
    for now in [now, now + conclave_multistore::DEPARTURE_MAX] {
        assert!(entry().draining);
        cluster.stores(0).keeper.end_departures(catalog, &mut began, now).await;
    }
    assert!(!entry().draining);
    // No client needs the data of a deleted store. So the removal must succeed now, although the
    // store has no quorum.
    cluster
        .stores(0)
        .catalog
        .change(Command::Delete { group: group.0, purge_at: u64::MAX })
        .await
        .unwrap();
    cluster.remove(2).await;
}

#[testbed::test]
async fn the_cluster_deletes_a_store_whose_only_replica_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    let store = cluster.stores(0).admin().create(request).await.unwrap();
    let node = store.replicas[0].node;
    let lost = cluster.index_of(node);
    // Prevent a move of the store. The removal of a member begins moves even if they are stopped,
    // unless an operator already drains the member.
    cluster.stores(0).nodes().stop_moves(true).await.unwrap();
    cluster.set_draining(node, true).await;
    cluster.lose(lost).await;
    let stores = cluster.stores((lost + 1) % 3);
    let deleted = || {
        let entry = stores.catalog.get()?.reader.store(GroupId(store.group))?;
        (entry.state() == conclave_catalog::State::Deleted).then_some(())
    };
    within("the store is deleted", stores.changes.wait_for(deleted)).await;
}

#[testbed::test]
async fn a_store_is_lost_if_its_only_voter_is_gone_during_a_move() {
    let mut cluster = Cluster::start(4).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    let group = cluster.stores(0).admin().create(request).await.unwrap().group;
    cluster.stores(0).nodes().stop_moves(true).await.unwrap();
    let store = cluster.stores(0).catalog.group().await.reader.store(GroupId(group)).unwrap();
    let voter = store.replicas[0].node;
    let lost = cluster.index_of(voter);
    let target = (lost + 1) % 4;
    let other = (lost + 2) % 4;
    cluster.stop(lost).await;
    cluster.wait_for_catalog(other).await;
    let places = vec![cluster.stores(target).place];
    let begin = Command::Move { group, version: store.version, places };
    cluster.stores(other).catalog.change(begin).await.unwrap();
    cluster.remove_stopped(voter).await;

    let stores = Arc::clone(cluster.stores(other));
    until("the store is reported as lost", async || {
        stores.health().metrics().await.facts.iter().any(|facts| facts.is_lost)
    })
    .await;
    // A drain waits while any node expects a replica.
    let catalog = &stores.catalog.group().await.reader;
    let shares = conclave_catalog::shares(&catalog.stores(), &catalog.nodes(), &[]);
    assert!(shares.values().all(|share| share.arriving == 0), "{shares:?}");
    cluster.remove(target).await;
    cluster.wait_for_catalog(other).await;
    stores.admin().purge("a", true).await.unwrap();
}
