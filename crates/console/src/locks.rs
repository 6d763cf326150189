//! Lists locks and elections, with their owners and the clients that wait.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use conclave_api::etcdserverpb::{RangeRequest, RangeResponse};
use conclave_api::mvccpb::KeyValue;
use conclave_kv::auth::{Access, Caller};
use conclave_kv::queue::keys_of;
use conclave_kv::{KvError, Reader};
use conclave_load::HeldSince;
use conclave_runtime::utc::now_ms;
use tonic::Status;

use super::ConsoleService;
use super::paging::{details_max, key, page_of_key, rows_max};

/// Maximum number of bytes that the list shows of a candidate's value.
const VALUE_BYTES_MAX: usize = 256;

/// Whether the caller is allowed to read all keys in the queue of a lock or an election.
fn may_read(reader: &Reader, caller: Option<&Caller>, folder: &Bytes) -> bool {
    let RangeRequest { key, range_end, .. } = &keys_of(folder);
    reader.authorize(caller, Access::Read { key, range_end }).is_ok()
}

/// Reads a queue in the order in which its keys were created. Shortens each value to
/// [`VALUE_BYTES_MAX`].
fn queue(reader: &Reader, folder: &Bytes, keys_max: usize) -> Result<RangeResponse, KvError> {
    let mut found = reader.range(&RangeRequest {
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        limit: i64::try_from(keys_max).unwrap_or(i64::MAX),
        ..keys_of(folder)
    })?;
    for kv in &mut found.kvs {
        // Copy the bytes, because a slice would keep the whole value in memory.
        kv.value = Bytes::copy_from_slice(&kv.value[..kv.value.len().min(VALUE_BYTES_MAX)]);
    }
    Ok(found)
}

impl ConsoleService {
    pub(super) async fn find_locks(
        &self,
        caller: Option<Caller>,
        request: pb::LocksRequest,
    ) -> Result<pb::LocksResponse, Status> {
        let locks_max = rows_max(request.limit)?;
        let waiting_max = details_max("waiting_limit", request.waiting_limit)?;
        let from = key(&request.page)?.unwrap_or_default();
        let prefix = request.prefix;
        let (context, reading) = (Arc::clone(&self.context), caller.clone());
        // This search can read the keys of all leases, so it can take long.
        let search = move |reader: &Reader| {
            let all = context.known_locks.folders(reader);
            let first = all.partition_point(|folder| *folder < from || *folder < prefix);
            let folders = all[first..].iter().take_while(|folder| folder.starts_with(&prefix));
            let mut folders = folders.filter(|folder| may_read(reader, reading.as_ref(), folder));
            let mut queues = Vec::new();
            for folder in folders.by_ref().take(locks_max) {
                let found = queue(reader, folder, 1 + waiting_max)?;
                // The queue may be empty now, although it had keys when `known_locks` found its
                // folder.
                let Some(owner) = found.kvs.first() else { continue };
                let held = context.known_locks.held_since(reader, folder, owner.create_revision)?;
                queues.push((folder.clone(), found, held));
            }
            Ok((queues, folders.next().cloned()))
        };
        let (queues, next) = self.context.blocking(search).await?;
        // The timeline records when revisions were created, but it can be up to a second behind.
        // Add the current revision now, so that the newest changes also have a timestamp.
        self.context.timeline.record(now_ms(), self.context.backend.reader().revision());
        let entries = queues.iter().flat_map(|(_, queue, _)| &queue.kvs);
        let leases: Vec<i64> = entries.map(|kv| kv.lease).collect();
        let clients = self.find_lease_clients(caller.as_ref(), &leases).await;
        let describe = |(folder, queue, held): (Bytes, RangeResponse, HeldSince)| {
            let holder = |kv: KeyValue| self.holder(clients.get(&kv.lease).cloned(), kv);
            let mut holders = queue.kvs.into_iter().map(holder);
            pb::Lock {
                name: folder.slice(..folder.len() - 1),
                owner: holders.next(),
                waiting_count: super::count(queue.count - 1),
                waiting: holders.collect(),
                held_since_revision: held.revision,
                held_since_ms: self.context.timeline.time_ms(held.revision),
                held_longer: held.may_be_earlier,
            }
        };
        Ok(pb::LocksResponse {
            locks: queues.into_iter().map(describe).collect(),
            next_page: next.map(|next| page_of_key(&next)).unwrap_or_default(),
        })
    }

    fn holder(&self, client: Option<pb::LeaseClient>, kv: KeyValue) -> pb::Holder {
        pb::Holder {
            lease: kv.lease,
            create_revision: kv.create_revision,
            since_ms: self.context.timeline.time_ms(kv.create_revision),
            value: kv.value,
            key: kv.key,
            client,
        }
    }
}
