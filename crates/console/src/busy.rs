//! Finds the busiest key prefixes, clients and stores. Adds up the measurements of all members.

use std::collections::HashMap;
use std::hash::Hash;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::end_of_prefix;
use conclave_api::etcdserverpb::Member;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_kv::auth::{Access, Caller};
use conclave_load::{Flow, Rates};
use conclave_services::ServiceContext;
use tokio::time::Instant;
use tonic::Status;

use super::peer_requests::Topic;
use super::{Console, ConsoleService};

/// Maximum number of prefixes, of clients and of stores in an answer.
const ROWS_MAX: usize = 50;

/// Sums the rates for each prefix, client or store. Returns all sums, the costliest first.
pub(super) fn busiest<K: Hash + Eq + Ord>(
    all: impl Iterator<Item = (K, Rates)>,
) -> Vec<(K, Rates)> {
    let mut sums: HashMap<K, Rates> = HashMap::new();
    for (key, rates) in all {
        let sum = sums.entry(key).or_default();
        *sum = sum.plus(rates);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(a, left), (b, right)| {
        right.cost().total_cmp(&left.cost()).then_with(|| a.cmp(b))
    });
    sums
}

/// Whether a caller can read the keys that are counted under a prefix.
pub(super) fn may_read_prefix(
    context: &ServiceContext,
    caller: Option<&Caller>,
    prefix: &Bytes,
) -> bool {
    if prefix.is_empty() {
        return context.may_read_all(caller);
    }
    // A prefix that does not end with `/` is usually a whole key, so check the permission only for
    // that key.
    let range_end = if prefix.ends_with(b"/") { end_of_prefix(prefix) } else { Bytes::new() };
    let access = Access::Read { key: prefix, range_end: &range_end };
    context.backend.reader().authorize(caller, access).is_ok()
}

impl Console {
    /// Returns this member's load: the busiest prefixes and clients of the store `id`, and the
    /// total load of each store that is in use.
    pub(super) fn own_load(&self, id: u64) -> pb::BusyResponse {
        let now = Instant::now().into_std();
        let flows = self.serving(id).map(|context| context.busy.measured(now).prefixes);
        let flows = flows.unwrap_or_default();
        let prefixes = flows.iter().map(|Flow { source, rates }| (source.keys.clone(), *rates));
        let addressed = flows.iter().filter(|flow| !flow.source.address.is_empty());
        let clients = addressed.map(|Flow { source, rates }| (source.address.clone(), *rates));
        let name = |id| match id == DEFAULT.0 {
            true => Some(DEFAULT_NAME.to_owned()),
            false => self.stores.replicas()?.name(id),
        };
        let others = self.peers.in_use();
        let stores = others.iter().chain([&self.default]).filter_map(|context| {
            Some(store((name(context.backend.store_id())?, context.busy.total(now))))
        });
        pb::BusyResponse {
            prefixes: busiest(prefixes).into_iter().map(prefix).collect(),
            clients: busiest(clients).into_iter().map(client).collect(),
            stores: stores.collect(),
            silent_members: Vec::new(),
        }
    }
}

fn prefix((prefix, Rates { reads, writes, .. }): (Bytes, Rates)) -> pb::BusyPrefix {
    pb::BusyPrefix { prefix, reads_per_second: reads, writes_per_second: writes }
}

fn client((address, Rates { reads, writes, .. }): (String, Rates)) -> pb::BusyClient {
    pb::BusyClient { address, reads_per_second: reads, writes_per_second: writes }
}

fn store((store, Rates { reads, writes, .. }): (String, Rates)) -> pb::BusyStore {
    pb::BusyStore { store, reads_per_second: reads, writes_per_second: writes }
}

impl ConsoleService {
    pub(super) async fn find_busy(
        &self,
        caller: Option<&Caller>,
        request: pb::BusyRequest,
    ) -> Result<pb::BusyResponse, Status> {
        let id = self.context.backend.store_id();
        let ask = |member: Member| async move {
            if ![0, member.id].contains(&request.member_id) {
                return Ok(pb::BusyResponse::default());
            }
            let here = |_| async { self.node.own_load(id) };
            self.node.ask(member.id, (Topic::Busy, id), request, here).await
        };
        let (answers, silent_members) = self.node.ask_all(ask).await;
        let is_readable = |prefix: &Bytes| may_read_prefix(&self.context, caller, prefix);
        let sees_all = self.context.may_oversee(caller);
        // The users of a named store must not learn about other stores.
        let own_name = self.node.stores.replicas().and_then(|replicas| replicas.name(id));
        let is_shown = |busy: &pb::BusyStore| {
            let has_load = busy.reads_per_second + busy.writes_per_second > 0.0;
            id == DEFAULT.0 || (own_name.as_ref() == Some(&busy.store) && has_load)
        };
        let rates = Rates::of_calls;
        let prefixes = answers.iter().flat_map(|answer| &answer.prefixes);
        let prefixes = busiest(prefixes.map(|busy| {
            (busy.prefix.clone(), rates(busy.reads_per_second, busy.writes_per_second))
        }));
        let clients = answers.iter().flat_map(|answer| &answer.clients).filter(|_| sees_all);
        let clients = busiest(clients.map(|busy| {
            (busy.address.clone(), rates(busy.reads_per_second, busy.writes_per_second))
        }));
        let stores = answers.iter().flat_map(|answer| &answer.stores);
        let stores = busiest(stores.filter(|busy| sees_all && is_shown(busy)).map(|busy| {
            (busy.store.clone(), rates(busy.reads_per_second, busy.writes_per_second))
        }));
        let readable = prefixes.into_iter().filter(|(prefix, _)| is_readable(prefix));
        Ok(pb::BusyResponse {
            prefixes: readable.take(ROWS_MAX).map(prefix).collect(),
            clients: clients.into_iter().take(ROWS_MAX).map(client).collect(),
            stores: stores.into_iter().take(ROWS_MAX).map(store).collect(),
            silent_members,
        })
    }
}
