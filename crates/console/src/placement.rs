//! Lists the stores of the cluster. For each store, shows which nodes have a replica.

use std::collections::HashMap;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_catalog::{Replica, Store};
use tonic::Status;

use super::paging::{numbers, rows_max};
use super::peer_requests::{StoreIds, Topic};
use super::{Console, ConsoleService};

impl Console {
    /// Returns the stores in `ids` that this member leads.
    pub(super) fn own_leaderships(&self, StoreIds { mut ids }: StoreIds) -> StoreIds {
        let replicas = self.stores.replicas();
        let leads = |id: u64| replicas?.replica(id).map(|replica| replica.leads());
        ids.retain(|id| leads(*id) == Some(true));
        StoreIds { ids }
    }

    /// Returns the leader of each store in `ids`. The result has no entry for a store without a
    /// known leader.
    async fn leaders(&self, ids: &[u64]) -> HashMap<u64, u64> {
        let ask = |member: Member| async move {
            let asked = StoreIds { ids: ids.to_vec() };
            let here = |asked| async { self.own_leaderships(asked) };
            let led: StoreIds = self.ask(member.id, (Topic::Leads, 0), asked, here).await?;
            Ok((member.id, led.ids))
        };
        let (answers, _) = self.ask_all(ask).await;
        let leader = |(member, led): (u64, Vec<u64>)| led.into_iter().map(move |id| (id, member));
        answers.into_iter().flat_map(leader).collect()
    }
}

impl ConsoleService {
    pub(super) async fn find_placement(
        &self,
        request: &pb::PlacementRequest,
    ) -> Result<pb::PlacementResponse, Status> {
        let stores_max = rows_max(request.limit)?;
        let from = numbers::<1>(&request.page)?.map_or(0, |[from]| from.cast_unsigned());
        let all = self.node.stores.admin().list().await?;
        let first = all.partition_point(|store| store.group < from);
        let page = &all[first..all.len().min(first + stores_max)];
        let next = all.get(first + stores_max).map(|next| next.group.to_string());
        let ids: Vec<u64> = page.iter().map(|store| store.group).collect();
        let leaders = if ids.is_empty() { HashMap::new() } else { self.node.leaders(&ids).await };
        let describe = |store: &Store| placed(store, leaders.get(&store.group).copied());
        Ok(pb::PlacementResponse {
            stores: page.iter().map(describe).collect(),
            next_page: next.unwrap_or_default(),
            count: all.len() as u64,
        })
    }
}

fn placed(store: &Store, leader: Option<u64>) -> pb::PlacedStore {
    let is_arriving = |replica: &&Replica| store.arriving.contains(&replica.id);
    let (arriving, present): (Vec<_>, Vec<_>) = store.replicas.iter().partition(is_arriving);
    let nodes =
        |replicas: Vec<&Replica>| replicas.into_iter().map(|replica| replica.node).collect();
    pb::PlacedStore {
        name: store.name.clone(),
        id: store.group,
        state: conclave_services::state_text(store).to_owned(),
        nodes: nodes(present),
        arriving: nodes(arriving),
        leaving: nodes(store.leaving.iter().collect()),
        leader_id: leader.unwrap_or_default(),
    }
}
