//! Lists leases with their keys. When a lease ends, the server deletes its keys.

use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_kv::auth::Caller;
use tokio::time::timeout;
use tonic::Status;

use super::ConsoleService;
use super::paging::{details_max, numbers, rows_max};

/// Maximum time to wait for the leader's answer. Only the leader knows the remaining times of
/// leases.
const WAIT_MAX: Duration = Duration::from_secs(1);

impl ConsoleService {
    pub(super) async fn find_leases(
        &self,
        caller: Option<&Caller>,
        request: &pb::LeasesRequest,
    ) -> Result<pb::LeasesResponse, Status> {
        let keys_max = details_max("keys_limit", request.keys_limit)?;
        let (from, leases_max) = match (request.id, numbers::<1>(&request.page)?) {
            (0, page) => (page.map_or(i64::MIN, |[from]| from), rows_max(request.limit)?),
            (id, _) => (id, 1),
        };
        let (backend, reader) = (&self.context.backend, self.context.backend.reader());
        let mut found = reader.leases_from(from, leases_max);
        found.retain(|(lease, _)| request.id == 0 || lease.granted.id == request.id);
        let last = found.last().filter(|_| request.id == 0 && found.len() == leases_max);
        let next = last.and_then(|(last, _)| last.granted.id.checked_add(1));
        found.retain(|(lease, _)| reader.may_read_lease(caller, lease.granted.id));
        let ids: Vec<i64> = found.iter().map(|(lease, _)| lease.granted.id).collect();
        let left = timeout(WAIT_MAX, backend.leases_left(&ids));
        let (left, mut clients) = futures::join!(left, self.find_lease_clients(caller, &ids));
        let left = left.unwrap_or_default();
        let describe = |(at, (lease, key_count)): (usize, (conclave_kv::LeaseInfo, usize))| {
            let keys = reader.first_lease_keys(lease.granted, keys_max);
            pb::Lease {
                id: lease.granted.id,
                granted_ttl: lease.ttl_seconds,
                ttl: left.get(at).copied().flatten(),
                key_count: key_count as u64,
                keys: keys.unwrap_or_default(),
                client: clients.remove(&lease.granted.id),
            }
        };
        Ok(pb::LeasesResponse {
            leases: found.into_iter().enumerate().map(describe).collect(),
            next_page: next.map(|next| next.to_string()).unwrap_or_default(),
            count: reader.stats().leases as u64,
        })
    }
}
