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
        let (backend, only, user) = (&self.context.backend, request.id, caller.cloned());
        let listing = self.context.blocking(move |reader| {
            let mut found = reader.leases_from(from, leases_max);
            found.retain(|(lease, _)| only == 0 || lease.granted.id == only);
            let last = found.last().filter(|_| only == 0 && found.len() == leases_max);
            let next = last.and_then(|(last, _)| last.granted.id.checked_add(1));
            found.retain(|(lease, _)| reader.may_read_lease(user.as_ref(), lease.granted.id));
            let leases = found.into_iter().map(|(lease, key_count)| pb::Lease {
                id: lease.granted.id,
                granted_ttl: lease.ttl_seconds,
                key_count: key_count as u64,
                keys: reader.first_lease_keys(lease.granted, keys_max).unwrap_or_default(),
                ..pb::Lease::default()
            });
            Ok((leases.collect::<Vec<_>>(), next))
        });
        let (mut leases, next) = listing.await?;
        let ids: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
        let left = timeout(WAIT_MAX, backend.leases_left(&ids));
        let (left, mut clients) = futures::join!(left, self.find_lease_clients(caller, &ids));
        let mut left = left.unwrap_or_default().into_iter();
        for lease in &mut leases {
            (lease.ttl, lease.client) = (left.next().flatten(), clients.remove(&lease.id));
        }
        Ok(pb::LeasesResponse {
            leases,
            next_page: next.map(|next| next.to_string()).unwrap_or_default(),
            count: backend.reader().stats().leases as u64,
        })
    }
}
