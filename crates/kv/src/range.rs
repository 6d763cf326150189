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
    budget::{Budget, Need, Room, contents_bytes},
    command::KvError,
    interval::Interval,
    pages::{Filter, PAGE_BYTES_MAX, Query, View, after},
    state::Shared,
    validate::{has_revision_filters, is_default_order},
};

/// Number of values that a sorted range reads before it checks its budget again.
const FILL_KEYS_MAX: usize = 8;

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
    execute_within(shared, request, newest, &mut Budget::new(Need::List, Room::Any))
}

/// Like [`execute`], but stops when the answer exceeds `budget`. The response is then incomplete,
/// and the caller must drop it.
pub(crate) fn execute_within(
    shared: &Shared,
    request: &RangeRequest,
    newest: View,
    budget: &mut Budget<'_>,
) -> Result<RangeResponse, KvError> {
    let view = choose_revision(request.revision, newest)?;
    let interval = Interval::new(&request.key, &request.range_end);
    let mut response =
        RangeResponse { header: header(newest.revision), ..RangeResponse::default() };
    if request.count_only {
        response.count = shared.count(&interval, view)?;
        return Ok(response);
    }
    let (target, order) = (request.sort_target(), request.sort_order());
    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    // Usually a sort needs all keys of the range. As in etcd, there is one exception: a request
    // with a sort target, no sort order and no revision filters. Such a request reads and sorts
    // only the first `limit` + 1 keys. See `is_default_order`.
    let is_sorted =
        !is_default_order(request) || (target != SortTarget::Key && has_revision_filters(request));
    let keys_max = if is_sorted { usize::MAX } else { limit.saturating_add(1) };
    // With a limit and another order than that of the pages, a later key can displace an earlier
    // one. Only the last page then shows which keys are in the answer.
    let selects = request.limit > 0 && (is_sorted || target != SortTarget::Key);
    let fills_later = selects && !budget.only_measures();
    let values = target == SortTarget::Value || !(request.keys_only || fills_later);
    let query = Query { view, filter: filter(request), values };
    let select = |kvs: &mut Vec<KeyValue>| {
        sort(kvs, target, order);
        kvs.truncate(limit);
    };
    let (mut kvs, mut passed) = (Vec::new(), 0);
    // The bytes that the sort needs, but that may not be in the answer.
    let (mut sorted_bytes, mut largest_bytes) = (0, 0);
    let mut rest = Some(interval);
    while let Some(part) = rest.take_if(|_| passed < keys_max) {
        let mut page = shared.page(&part, &query, keys_max - passed)?;
        let wanted = page.kvs.len().min(limit.saturating_sub(passed));
        passed += page.kvs.len();
        response.count += page.seen;
        rest = page.resume.map(|key| part.rest(key));
        budget.count_keys(wanted);
        if selects {
            select(&mut page.kvs);
            sorted_bytes += contents_bytes(&page.kvs, false);
        } else {
            page.kvs.truncate(wanted);
            budget.count_contents(&page.kvs, request.keys_only);
            if request.keys_only {
                sorted_bytes += page.kvs.iter().map(|kv| kv.value.len()).sum::<usize>();
            }
        }
        if selects && budget.only_measures() {
            let sizes = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
            largest_bytes = sizes.fold(largest_bytes, usize::max);
            // The sort holds the chosen keys, the slack, and the chosen keys of one page.
            sorted_bytes = sorted_bytes.min(limit.saturating_mul(3 * largest_bytes));
        }
        budget.ask(sorted_bytes);
        if !budget.is_open() {
            return Ok(response);
        }
        if budget.only_measures() {
            continue;
        }
        if selects || budget.is_limited() {
            detach(&mut page.kvs);
        }
        if kvs.is_empty() {
            kvs = page.kvs;
        } else {
            kvs.append(&mut page.kvs);
        }
        // The slack keeps a high limit from causing a long sort for each page.
        if kvs.len().saturating_sub(limit) > limit / 8 {
            select(&mut kvs);
            sorted_bytes = contents_bytes(&kvs, false);
        }
    }
    if budget.only_measures() {
        budget.assume(if selects { sorted_bytes } else { 0 });
        return Ok(response);
    }
    if let Some(part) = rest {
        response.count += shared.count(&part, view)?;
    }
    select(&mut kvs);
    if request.keys_only && values {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    if selects {
        for chunk in kvs.chunks_mut(FILL_KEYS_MAX) {
            if !request.keys_only && !values {
                shared.fill(chunk, view)?;
                detach(chunk);
            }
            budget.count_contents(chunk, request.keys_only);
            if !budget.is_open() {
                return Ok(response);
            }
        }
    }
    if budget.is_limited() {
        kvs.shrink_to_fit();
    }
    Ok(RangeResponse { kvs, more: passed > limit, ..response })
}

/// Gives each key and value its own memory. The keys and values of a page share their memory, so a
/// single short key would keep the whole page alive.
fn detach(kvs: &mut [KeyValue]) {
    for kv in kvs {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
}

fn filter(request: &RangeRequest) -> Filter {
    Filter {
        modified_min: request.min_mod_revision,
        modified_max: request.max_mod_revision,
        created_min: request.min_create_revision,
        created_max: request.max_create_revision,
    }
}

/// Sorts `kvs`. Elements that compare as equal keep their order. For the ascending order of keys,
/// `kvs` must already have this order.
fn sort(kvs: &mut [KeyValue], target: SortTarget, order: SortOrder) {
    let compare: fn(&KeyValue, &KeyValue) -> Ordering = match target {
        SortTarget::Key if order == SortOrder::Descend => |a, b| a.key.cmp(&b.key),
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
    /// The number of keys that probably fill the next chunk with [`PAGE_BYTES_MAX`]. The client
    /// receives such a chunk while the next one is read.
    chunk_keys: usize,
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
            chunk_keys: CHUNK_KEYS_MAX,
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
            let keys_max = self.left.unwrap_or(usize::MAX).min(self.chunk_keys);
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
                let pair_bytes = contents_bytes(&response.kvs, false) / response.kvs.len();
                self.chunk_keys = PAGE_BYTES_MAX.div_ceil(pair_bytes.max(1)).min(CHUNK_KEYS_MAX);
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
