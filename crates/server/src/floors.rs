//! Keeps the weak reads at this member from going back when another replica serves them.
//!
//! The *floor* of a store is the highest revision that this member has put into an answer or an
//! event. The member's own replica serves a weak read only if it has this revision. Another replica
//! must have shown the revision itself, or must have passed a barrier since the floor has risen.
//!
//! The floors are in memory, because a member with a hung disk still forwards calls. After a start,
//! a barrier therefore replaces them, unless a clean stop has recorded that a replica lacks
//! nothing.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use conclave_api::etcdserverpb::ResponseHeader;
use conclave_backend::{ServedStore, Stage};
use conclave_catalog::STORES_MAX;
use conclave_config::layout::{self, CLEAN_STOP, CLEAN_STOP_NEW};
use conclave_runtime::body_limits::{PREFIX_BYTES, length_of};
use conclave_services::methods::{Demand, Method, Server};
use http::header::{HeaderMap, HeaderName};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use prost::encoding::decode_varint;
use tokio::time::Instant;

/// The metadata of a forwarded read with the maximum age of its barrier, in microseconds.
const AGE_MAX: HeaderName = HeaderName::from_static("conclave-barrier-within");
/// The header of an answer lies within this many bytes at its start.
const START_BYTES: usize = 64;
/// No member has this id, so it stands for this member's own replica, or for an unknown one.
pub(super) const OWN: u64 = 0;

/// The maximum age of the barrier that a forwarded read needs.
pub(super) fn age_max(headers: &HeaderMap) -> Option<Duration> {
    headers.get(AGE_MAX)?.to_str().ok()?.parse().ok().map(Duration::from_micros)
}

/// The floors of all stores.
pub(super) struct Floors {
    started: Instant,
    data_dir: PathBuf,
    /// The stores whose replica had reached its floor at the last stop.
    recorded: HashSet<u64>,
    /// While only the own replica serves a store, it needs no entry.
    by_store: RwLock<HashMap<u64, Arc<Floor>>>,
}

/// The floor of one store.
pub(super) struct Floor {
    started: Instant,
    top: Mutex<Top>,
}

#[derive(Clone, Copy)]
struct Top {
    revision: i64,
    /// The member whose replica has shown the revision.
    member: u64,
    raised: Instant,
}

impl Floors {
    /// Takes the record of the last stop out of the data directory.
    pub(super) fn open(data_dir: &Path) -> Self {
        let take = || -> io::Result<HashSet<u64>> {
            let text = fs::read(data_dir.join(CLEAN_STOP))?;
            fs::remove_file(data_dir.join(CLEAN_STOP))?;
            fs::File::open(data_dir)?.sync_all()?;
            Ok(serde_json::from_slice(&text)?)
        };
        Self {
            started: Instant::now(),
            data_dir: data_dir.to_owned(),
            recorded: take().unwrap_or_default(),
            by_store: RwLock::default(),
        }
    }

    /// Records the replicas that have reached their floor. Call this after the last answer.
    pub(super) fn close(&self, replicas: impl Iterator<Item = Arc<dyn ServedStore>>) {
        let whole = replicas.filter(|own| self.is_known(&**own) && !self.is_above(&**own));
        let stores = Vec::from_iter(whole.map(|own| own.store_id()));
        let [temporary, file] = [CLEAN_STOP_NEW, CLEAN_STOP].map(|name| self.data_dir.join(name));
        if let Err(error) = layout::replace(&temporary, &file, &stores) {
            tracing::info!(%error, "after the next start, weak reads wait for a quorum");
        }
    }

    /// Whether a replica has all that this member has shown before its start.
    pub(super) fn is_known(&self, own: &dyn ServedStore) -> bool {
        own.standing().stage == Stage::Current
            || !own.awaits_first_barrier()
            || self.recorded.contains(&own.store_id())
    }

    /// Whether this member has shown more since its start than its replica has.
    pub(super) fn is_above(&self, own: &dyn ServedStore) -> bool {
        let floor = self.by_store.read().get(&own.store_id()).map(|it| it.top.lock().revision);
        floor.is_some_and(|floor| floor > own.reader().revision())
    }

    pub(super) fn of(&self, store: u64) -> Arc<Floor> {
        if let Some(floor) = self.by_store.read().get(&store) {
            return Arc::clone(floor);
        }
        let mut all = self.by_store.write();
        // The deletion of a store does not remove its entry.
        if all.len() >= 2 * STORES_MAX {
            let oldest = all.iter().min_by_key(|(_, floor)| floor.top.lock().raised);
            if let Some(oldest) = oldest.map(|(store, _)| *store) {
                all.remove(&oldest);
            }
        }
        let top = Mutex::new(Top { revision: 0, member: OWN, raised: self.started });
        let floor = all.entry(store).or_insert(Arc::new(Floor { started: self.started, top }));
        Arc::clone(floor)
    }
}

impl Floor {
    pub(super) fn raise(&self, revision: i64, member: u64) {
        let mut top = self.top.lock();
        if revision > top.revision {
            *top = Top { revision, member, raised: Instant::now() };
        }
    }

    /// Prepares a weak read for another member.
    pub(super) fn mark(&self, member: u64, headers: &mut HeaderMap) {
        let top = *self.top.lock();
        let since = if top.member == member { self.started } else { top.raised };
        let micros = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
        headers.insert(AGE_MAX, micros.into());
    }
}

/// Raises a floor with each message of another member's answer.
pub(super) struct Raising {
    floor: Arc<Floor>,
    member: u64,
    /// The header is field 1 of a message. In a list, it is field 1 of field 1.
    depth: usize,
    start: [u8; PREFIX_BYTES + START_BYTES],
    /// The number of bytes of the current message that have passed, with its prefix.
    passed_bytes: usize,
}

impl Raising {
    /// `None` if the answers of the method have no revision.
    pub(super) fn new(floor: Arc<Floor>, member: u64, method: &Method) -> Option<Self> {
        use Server::{Auth, Election, Kv, Lease, Lock, Watch};
        let has_revision = matches!(method.server, Kv | Watch | Lease | Lock | Election | Auth)
            || method.demand == Demand::Report;
        let depth = if method.is_list() { 2 } else { 1 };
        let start = [0; PREFIX_BYTES + START_BYTES];
        has_revision.then_some(Self { floor, member, depth, start, passed_bytes: 0 })
    }

    /// Follows the next bytes, before the client gets them.
    pub(super) fn pass(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let end = self.end().unwrap_or(PREFIX_BYTES);
            let (taken, rest) = data.split_at(data.len().min(end - self.passed_bytes));
            let room = self.start.get_mut(self.passed_bytes..).unwrap_or_default();
            let copied = room.len().min(taken.len());
            room[..copied].copy_from_slice(&taken[..copied]);
            self.passed_bytes += taken.len();
            data = rest;
            if self.end() == Some(self.passed_bytes) {
                let start = &self.start[PREFIX_BYTES..self.passed_bytes.min(self.start.len())];
                self.floor.raise(revision_of(start, self.depth).unwrap_or(0), self.member);
                self.passed_bytes = 0;
            }
        }
    }

    /// The length of the current message with its prefix, once the prefix has passed.
    fn end(&self) -> Option<usize> {
        length_of(&self.start[..self.passed_bytes.min(PREFIX_BYTES)])
    }
}

fn revision_of(mut start: &[u8], depth: usize) -> Option<i64> {
    const FIRST_FIELD: [u8; 1] = [0x0a];
    let mut length = 0;
    for _ in 0..depth {
        start = start.strip_prefix(&FIRST_FIELD)?;
        length = usize::try_from(decode_varint(&mut start).ok()?).ok()?;
    }
    Some(ResponseHeader::decode(start.get(..length)?).ok()?.revision)
}

#[cfg(test)]
mod tests {
    use conclave_api::etcdserverpb::{RangeResponse, RangeStreamResponse};
    use conclave_api::mvccpb::KeyValue;
    use conclave_services::methods::{METHODS, find};

    use super::*;
    use crate::messages::framed;

    fn range(revision: i64, value_bytes: usize) -> RangeResponse {
        let all = u64::MAX;
        let header = ResponseHeader { cluster_id: all, member_id: all, revision, raft_term: all };
        let kv = KeyValue { value: vec![1; value_bytes].into(), ..KeyValue::default() };
        RangeResponse { header: Some(header), kvs: vec![kv], ..RangeResponse::default() }
    }

    #[test]
    fn each_message_raises_the_floor_however_its_bytes_arrive() {
        let part = |range| framed(&RangeStreamResponse { range_response: Some(range) });
        let ranges = [framed(&range(7, 500)), framed(&()), framed(&range(9, 0))].concat();
        let list = [part(RangeResponse::default()), part(range(i64::MAX, 500))].concat();
        for (method, bytes, expected) in [("Range", ranges, 9), ("RangeStream", list, i64::MAX)] {
            let method = &METHODS[find(&format!("/etcdserverpb.KV/{method}")).unwrap()];
            for size in [1, 3, 70, 10_000] {
                let floor = Floors::open(Path::new("absent")).of(16);
                let mut raising = Raising::new(Arc::clone(&floor), 2, method).unwrap();
                bytes.chunks(size).for_each(|chunk| raising.pass(chunk));
                assert_eq!(floor.top.lock().revision, expected, "in chunks of {size}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_source_needs_a_barrier_after_the_floor_has_risen() {
        let floor = Floors::open(Path::new("absent")).of(16);
        tokio::time::advance(Duration::from_secs(60)).await;
        floor.raise(5, 2);
        tokio::time::advance(Duration::from_secs(1)).await;
        floor.raise(4, 3);
        let seconds = [2, 3].map(|member| {
            let mut headers = HeaderMap::new();
            floor.mark(member, &mut headers);
            age_max(&headers).unwrap().as_secs()
        });
        assert_eq!(seconds, [61, 1]);
    }
}
