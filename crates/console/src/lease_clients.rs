//! Finds the clients of leases. A client can grant a lease through one member, and renew it through
//! another. So this module combines what all members have seen.

use std::collections::HashMap;

use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::Member;
use conclave_kv::auth::Caller;

use super::peer_requests::Topic;
use super::{Console, ConsoleService};

/// Maximum number of leases in one request to another member. The limit keeps the message below
/// the maximum size. The console shows no client for the leases beyond this limit.
const LEASES_MAX: usize = 5_000;

/// Asks another member which clients it has seen for these leases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct LeaseIds {
    #[prost(sfixed64, repeated, tag = "1")]
    ids: Vec<i64>,
}

/// The clients that a member has seen, by the id of their lease.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Seen {
    #[prost(map = "sfixed64, message", tag = "1")]
    clients: HashMap<i64, pb::LeaseClient>,
}

/// Combines what two members have seen of one lease.
fn combine(one: pb::LeaseClient, other: pb::LeaseClient) -> pb::LeaseClient {
    let first_seen_ms = one.first_seen_ms.min(other.first_seen_ms);
    let grant_seen = one.grant_seen || other.grant_seen;
    let last = if one.last_seen_ms > other.last_seen_ms { one } else { other };
    pb::LeaseClient { first_seen_ms, grant_seen, ..last }
}

impl Console {
    /// The clients of these leases, as this member has seen them.
    pub(super) async fn own_lease_clients(&self, store: u64, asked: LeaseIds) -> Seen {
        let Some(context) = self.serving(store) else { return Seen::default() };
        let leases = context.blocking(move |reader| {
            Ok(asked.ids.iter().filter_map(|id| Some(reader.lease(*id)?.granted)).collect())
        });
        let leases: Vec<_> = leases.await.unwrap_or_default();
        let known = context.lease_clients.as_ref();
        let seen = leases.into_iter().filter_map(|lease| Some((lease.id, known?.seen(lease)?)));
        Seen { clients: seen.collect() }
    }
}

impl ConsoleService {
    /// Asks all members which clients they have seen for these leases, and combines the answers.
    pub(super) async fn find_lease_clients(
        &self,
        caller: Option<&Caller>,
        ids: &[i64],
    ) -> HashMap<i64, pb::LeaseClient> {
        let mut all = HashMap::new();
        if ids.is_empty() {
            return all;
        }
        let store = self.context.backend.store_id();
        let ask = |member: Member| async move {
            let asked = LeaseIds { ids: ids[..ids.len().min(LEASES_MAX)].to_vec() };
            let here = |asked| self.node.own_lease_clients(store, asked);
            self.node.ask(member.id, (Topic::LeaseClients, store), asked, here).await
        };
        let (answers, _) = self.node.ask_all(ask).await;
        // A lease without keys is visible to every user. So hide the client's address and user
        // name, unless the caller may read all keys.
        let sees_all = self.context.may_read_all(caller);
        for (id, mut client) in answers.into_iter().flat_map(|seen| seen.clients) {
            if !sees_all {
                (client.address, client.user) = Default::default();
            }
            if let Some(known) = all.remove(&id) {
                client = combine(known, client);
            }
            all.insert(id, client);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_member_knows_the_age_and_the_last_member_knows_the_client() {
        let seen = |address: &str, first_seen_ms, last_seen_ms, grant_seen| pb::LeaseClient {
            address: address.to_owned(),
            user: String::new(),
            first_seen_ms,
            grant_seen,
            last_seen_ms,
        };
        let (granted, renewed) = (seen("a", 1, 2, true), seen("b", 3, 4, false));
        assert_eq!(combine(granted.clone(), renewed.clone()), seen("b", 1, 4, true));
        assert_eq!(combine(renewed, granted), seen("b", 1, 4, true));
    }
}
