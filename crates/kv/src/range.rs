//! Answers range requests with all their options, in one response or in chunks.

use std::{cmp::Ordering, sync::Arc};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};

use crate::{
    command::KvError,
    interval::Interval,
    pages::{Filter, Query, View, after, read_all},
    state::Shared,
    validate::{has_revision_filters, is_default_order},
};

/// A response header with only the store's revision. The server adds the other fields.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Chooses the revision at which a request reads. A requested revision can be in the past, but not
/// in the future.
pub(crate) fn choose_revision(asked: i64, newest: View) -> Result<View, KvError> {
    if asked > newest.revision {
        return Err(EtcdError::FutureRev.into());
    }
    Ok(View { revision: if asked <= 0 { newest.revision } else { asked }, ..newest })
}

/// Answers a validated range request. `newest` is the newest revision.
pub(crate) fn execute(
    shared: &Shared,
    request: &RangeRequest,
    newest: View,
) -> Result<RangeResponse, KvError> {
    let view = choose_revision(request.revision, newest)?;
    let interval = Interval::new(&request.key, &request.range_end);
    let mut response =
        RangeResponse { header: header(newest.revision), ..RangeResponse::default() };
    if request.count_only {
        response.count = shared.count(&interval, view)?;
        return Ok(response);
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    // Usually a sort needs all keys of the range. As in etcd, there is one exception: a request
    // with a sort target, no sort order and no revision filters. Such a request reads and sorts
    // only the first `limit` + 1 keys. See `is_default_order`.
    let is_sorted = !is_default_order(request)
        || (request.sort_target() != SortTarget::Key && has_revision_filters(request));
    let keys_max = if limit == 0 || is_sorted { usize::MAX } else { limit.saturating_add(1) };
    let sorts_values = request.sort_target() == SortTarget::Value;
    let reads_all_values = sorts_values || (!request.keys_only && (limit == 0 || !is_sorted));
    let query = Query { view, filter: filter(request), values: reads_all_values };
    let page = read_all(shared, &interval, &query, keys_max)?;
    response.count = page.seen;
    if let Some(key) = page.resume {
        response.count += shared.count(&interval.rest(key), view)?;
    }
    response.kvs = page.kvs;
    sort(&mut response.kvs, request.sort_target(), request.sort_order());
    if limit > 0 && response.kvs.len() > limit {
        response.kvs.truncate(limit);
        response.more = true;
    }
    if request.keys_only {
        if sorts_values {
            response.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
    } else if !reads_all_values {
        shared.fill(&mut response.kvs, view)?;
    }
    Ok(response)
}

fn filter(request: &RangeRequest) -> Filter {
    Filter {
        modified_min: request.min_mod_revision,
        modified_max: request.max_mod_revision,
        created_min: request.min_create_revision,
        created_max: request.max_create_revision,
    }
}

/// Sorts `kvs`, which must be ordered by key. Elements that compare as equal stay ordered by key.
fn sort(kvs: &mut [KeyValue], target: SortTarget, order: SortOrder) {
    let compare: fn(&KeyValue, &KeyValue) -> Ordering = match target {
        SortTarget::Key if order == SortOrder::Descend => return kvs.reverse(),
        SortTarget::Key => return,
        SortTarget::Version => |a, b| a.version.cmp(&b.version),
        SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => |a, b| a.value.cmp(&b.value),
    };
    match order {
        SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
        SortOrder::None | SortOrder::Ascend => kvs.sort_by(compare),
    }
}

/// Maximum number of keys in a chunk of a [`RangeStream`].
const CHUNK_KEYS_MAX: usize = 1024;

/// The answer to a range request in chunks. All chunks have the same revision. The stream reads a
/// chunk only when the caller requests that chunk. Only the last chunk has the header, `more` and
/// `count`.
///
/// If the request has a sort target but no sort order, each chunk is sorted separately. So the
/// stream and an ordinary range request can return the keys in different orders. etcd behaves in
/// the same way.
///
/// The store continues to change between two chunks. If a compaction makes the stream's revision
/// unreadable, the stream ends with `Compacted`.
#[derive(Debug)]
pub struct RangeStream {
    shared: Arc<Shared>,
    interval: Interval,
    view: View,
    newest_revision: i64,
    target: SortTarget,
    keys_only: bool,
    count_only: bool,
    /// Maximum number of keys in all remaining chunks together; `None` means no limit.
    left: Option<usize>,
    given: i64,
    done: bool,
}

impl RangeStream {
    pub(crate) fn new(
        shared: Arc<Shared>,
        request: &RangeRequest,
        newest: View,
    ) -> Result<Self, KvError> {
        let view = choose_revision(request.revision, newest)?;
        Ok(Self {
            interval: Interval::new(&request.key, &request.range_end),
            view,
            newest_revision: newest.revision,
            target: request.sort_target(),
            keys_only: request.keys_only,
            count_only: request.count_only,
            left: usize::try_from(request.limit).ok().filter(|limit| *limit > 0),
            given: 0,
            done: false,
            shared,
        })
    }

    /// The revision at which all chunks are read.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.view.revision
    }

    fn chunk(&mut self) -> Result<RangeResponse, KvError> {
        let mut response = RangeResponse::default();
        if !self.count_only {
            let values = !self.keys_only || self.target == SortTarget::Value;
            let query = Query { values, ..Query::keys(self.view) };
            let keys_max = self.left.map_or(CHUNK_KEYS_MAX, |left| left.min(CHUNK_KEYS_MAX));
            // A page is empty if none of its keys exists at the revision. In that case, read the
            // next page, because only the last chunk is allowed to be empty.
            let mut rest = Some(self.interval.clone());
            while let Some(part) = rest.take() {
                let page = self.shared.page(&part, &query, keys_max)?;
                response.kvs = page.kvs;
                rest = page.resume.map(|key| self.interval.rest(key));
                if !response.kvs.is_empty() {
                    break;
                }
            }
            self.given += response.kvs.len() as i64;
            if let Some(left) = &mut self.left {
                *left -= response.kvs.len();
            }
            if let Some(last) = response.kvs.last() {
                self.interval = after(&self.interval, &last.key);
            }
            sort(&mut response.kvs, self.target, SortOrder::None);
            if self.keys_only {
                response.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
            }
            if rest.is_some() && self.left != Some(0) {
                return Ok(response);
            }
        }
        // This is the last chunk. Count the remaining keys of the range, but do not read them.
        self.done = true;
        let uncounted = self.shared.count(&self.interval, self.view)?;
        response.header = header(self.newest_revision);
        response.more = !self.count_only && uncounted > 0;
        response.count = self.given + uncounted;
        Ok(response)
    }
}

impl Iterator for RangeStream {
    type Item = Result<RangeResponse, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let chunk = self.chunk();
        self.done |= chunk.is_err();
        Some(chunk)
    }
}
