//! Calls the service `Room`.

use std::collections::{BTreeMap, BTreeSet};

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::room_client::RoomClient;
use conclave_catalog::{REPLICAS_DEFAULT, pool_text};
use conclave_client::Client;

use crate::{Failure, store::calls::explained};

/// The nodes as they are, or as they would be after `preview`. Each node has an entry in `rooms`.
pub async fn survey(
    client: &Client,
    preview: Option<pb::NodeSettings>,
) -> Result<pb::SurveyResponse, Failure> {
    let mut request = pb::SurveyRequest::default();
    request.preview = preview;
    let call = |way, request| async move { RoomClient::new(way).survey(request).await };
    client.ask(request, call).await.map_err(explained)
}

/// The nodes of a survey, each with its room.
pub fn rooms(survey: &pb::SurveyResponse) -> impl Iterator<Item = (&pb::Node, &pb::NodeRoom)> {
    survey.list.iter().flat_map(|list| &list.nodes).zip(&survey.rooms)
}

pub async fn set(client: &Client, settings: pb::NodeSettings) -> Result<pb::Node, Failure> {
    let call = |way, request| async move { RoomClient::new(way).set_node(request).await };
    client.ask_once(settings, call).await.map_err(explained)
}

/// Warns of each pool whose stores would not survive the loss of a zone, although the cluster has
/// the zones for that.
pub fn zone_warnings(survey: &pb::SurveyResponse) -> Vec<String> {
    let mut pools = BTreeMap::<&str, Vec<&str>>::new();
    for (node, room) in rooms(survey).filter(|(node, _)| !node.draining && !node.lost) {
        pools.entry(pool_text(&room.pool)).or_default().push(&node.zone);
    }
    // A node without a zone counts as its own zone.
    let count = |zones: &[&str]| {
        let named = BTreeSet::from_iter(zones.iter().filter(|zone| !zone.is_empty()));
        named.len() + zones.iter().filter(|zone| zone.is_empty()).count()
    };
    if count(&Vec::from_iter(pools.values().flatten().copied())) < REPLICAS_DEFAULT {
        return Vec::new();
    }
    pools.retain(|_, zones| zones.len() >= REPLICAS_DEFAULT && count(zones) < REPLICAS_DEFAULT);
    let warning = |pool| {
        format!(
            "warning: the pool {pool} has fewer than three zones, so the loss of one zone can stop \
             its stores: give it nodes in other zones"
        )
    };
    pools.into_keys().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a node, with its zone and its pool.
    fn warnings(nodes: &str) -> usize {
        let mut survey = pb::SurveyResponse::default();
        for (zone, pool) in nodes.split(' ').map(|node| node.split_at(1)) {
            let node = pb::Node { zone: zone.to_owned(), ..pb::Node::default() };
            survey.list.get_or_insert_default().nodes.push(node);
            let mut room = pb::NodeRoom::default();
            room.pool = pool.to_owned();
            survey.rooms.push(room);
        }
        zone_warnings(&survey).len()
    }

    #[test]
    fn a_pool_with_fewer_zones_than_the_cluster_gets_a_warning() {
        assert_eq!(warnings("a b c ax bx cx"), 0);
        assert_eq!(warnings("a a b bx cx cx"), 2);
        assert_eq!(warnings("a a b b c cx"), 0);
        assert_eq!(warnings("a a b ax bx bx"), 0);
    }
}
