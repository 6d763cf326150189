//! Provides the handle with which all threads read a store.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::RegisteredNode,
    errors::EtcdError,
    etcdserverpb::{HashKvResponse, HashResponse, RangeRequest, RangeResponse},
};
use conclave_consensus::mutant;

use crate::{
    command::KvError,
    hash,
    leases::{Granted, LeaseInfo},
    range::{self, RangeStream, header},
    state::Shared,
    validate::{validate_range, validate_range_stream},
};

/// Maximum number of attempts to read at the newest revision. A read starts again if a compaction
/// has meanwhile made its revision unreadable.
const ATTEMPTS_MAX: usize = 8;
/// A reader copies at most this many leases before it releases the lock. The same limit applies
/// when it copies the keys of a lease.
const LEASES_PAGE: usize = 4096;

/// Reads a store while its state machine continues to apply commands. A reader is cheap to clone,
/// and all threads can share it.
///
/// The caller decides how recent an answer must be. Before the read, the caller must wait until the
/// state machine has applied the log up to the required position.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(crate) shared: Arc<Shared>,
}

/// Sizes and revisions of a store at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The newest readable revision.
    pub revision: i64,
    /// The oldest readable revision.
    pub compact_revision: i64,
    /// Number of existing keys.
    pub keys: u64,
    /// Number of granted leases.
    pub leases: usize,
    /// Bytes of memory taken by the changes since the last completed checkpoint.
    pub pending_bytes: usize,
    /// Size of the cached values in bytes. A value counts only after a checkpoint has written it.
    pub cached_value_bytes: usize,
    /// Bytes that the state engine uses.
    pub engine_bytes: u64,
    /// How many versions of keys the store has read from the state engine since startup.
    pub engine_reads: u64,
}

impl Reader {
    /// Reads keys. The header has only the store's revision. May read from the state engine, so it
    /// can block on the disk.
    ///
    /// # Errors
    /// The errors of [`validate_range`], `Compacted`, `FutureRev`, and errors of the state engine.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        validate_range(request)?;
        for _ in 1..ATTEMPTS_MAX {
            let newest = self.shared.view();
            match range::execute(&self.shared, request, newest) {
                // During the read, a compaction has made the revision in `newest` unreadable, or a
                // snapshot has replaced the state. The client did not cause this, so retry.
                Err(KvError::Etcd(EtcdError::Compacted))
                    if request.revision <= 0
                        || self.shared.view().incarnation != newest.incarnation => {}
                outcome => return outcome,
            }
        }
        range::execute(&self.shared, request, self.shared.view())
    }

    /// Reads keys in chunks at one revision, for ranges that are too large for one answer.
    ///
    /// # Errors
    /// The errors of [`validate_range_stream`], and `FutureRev`. The chunks can return other
    /// errors.
    pub fn range_stream(&self, request: &RangeRequest) -> Result<RangeStream, KvError> {
        validate_range_stream(request)?;
        RangeStream::new(self.shared.clone(), request, self.shared.view())
    }

    /// The newest readable revision. See also `top_revision`.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.shared.state.peek().readable
    }

    /// The highest applied revision.
    ///
    /// Currently the result always equals the result of `revision`, because a command raises both
    /// numbers in one step. Checkpoints and snapshots store the two numbers separately. So the
    /// numbers could differ only after the store has loaded a checkpoint or snapshot with unequal
    /// values. But Conclave always writes equal values.
    #[must_use]
    pub fn top_revision(&self) -> i64 {
        self.shared.state.peek().top
    }

    /// The oldest readable revision, or −1 if the store was never compacted.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.shared.state.peek().compacted
    }

    /// The registered nodes, in the order of their ids.
    #[must_use]
    pub fn nodes(&self) -> Vec<RegisteredNode> {
        self.shared.state.peek().registry.nodes()
    }

    /// How many times the list of [`nodes`](Self::nodes) has changed since the store was opened.
    /// Poll this number to notice changes.
    #[must_use]
    pub fn nodes_version(&self) -> u64 {
        self.shared.state.peek().registry.version
    }

    /// The feature level of the group, which determines the allowed commands; see
    /// [`feature`](crate::feature).
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.shared.state.peek().feature_level
    }

    /// The lease with this id, or `None` if there is no such lease.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<LeaseInfo> {
        self.shared.state.read().leases.info(id)
    }

    /// All leases, in the order of their ids. If a lease is granted or ends during the call, the
    /// result may or may not include it.
    #[must_use]
    pub fn leases(&self) -> Vec<LeaseInfo> {
        // Every new leader calls this method, even for an idle store. Return early if there are no
        // leases, to avoid loading the store's keys into memory.
        if self.shared.state.peek().lease_count() == 0 {
            return Vec::new();
        }
        let mut all: Vec<LeaseInfo> = Vec::new();
        let mut from = Some(i64::MIN);
        while let Some(id) = from {
            let page = self.shared.state.read().leases.infos_from(id, LEASES_PAGE);
            from = page
                .last()
                .filter(|_| page.len() == LEASES_PAGE)
                .and_then(|last| last.granted.id.checked_add(1));
            all.extend(page);
        }
        all
    }

    /// At most `leases_max` leases in the order of their ids, beginning at the id `from`. Each
    /// lease comes with the number of its keys.
    #[must_use]
    pub fn leases_from(&self, from: i64, leases_max: usize) -> Vec<(LeaseInfo, usize)> {
        let state = self.shared.state.read();
        let leases = state.leases.infos_from(from, leases_max).into_iter();
        leases.map(|lease| (lease, state.leases.weight(lease.granted.id).0)).collect()
    }

    /// The first `keys_max` keys that are attached to a lease, in order. `None` if the lease has
    /// ended.
    #[must_use]
    pub fn first_lease_keys(&self, granted: Granted, keys_max: usize) -> Option<Vec<Bytes>> {
        self.shared.state.read().leases.keys(granted, None, keys_max)
    }

    /// The keys attached to a lease, in order. `None` if the lease has ended. If a key is attached
    /// or detached during the call, the result may or may not include it.
    #[must_use]
    pub fn lease_keys(&self, granted: Granted) -> Option<Vec<Bytes>> {
        let mut all: Vec<Bytes> = Vec::new();
        loop {
            let page = self.shared.state.read().leases.keys(
                granted,
                all.last().map(AsRef::as_ref),
                LEASES_PAGE,
            )?;
            let is_last = page.len() < LEASES_PAGE;
            all.extend(page);
            if is_last {
                return Some(all);
            }
        }
    }

    /// Returns the length of the longest prefix of `leases` that fits two limits. Together, the
    /// leases of the prefix may have at most `keys_max` keys and at most `bytes_max` bytes of keys.
    /// The first lease is always included, even if it exceeds the limits.
    #[must_use]
    pub fn leases_within(&self, leases: &[Granted], keys_max: usize, bytes_max: usize) -> usize {
        let state = self.shared.state.read();
        let (mut keys, mut bytes) = (0, 0);
        let fits = |lease: &&Granted| {
            let (more_keys, more_bytes) = state.leases.weight(lease.id);
            (keys, bytes) = (keys + more_keys, bytes + more_bytes);
            keys <= keys_max && bytes <= bytes_max
        };
        leases.iter().take_while(fits).count().max(1).min(leases.len())
    }

    /// A checksum of all readable data. Reads the whole history.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn hash(&self) -> Result<HashResponse, KvError> {
        let hashed = hash::history(&self.shared, 0)?;
        let mut hasher = crc32fast::Hasher::new_with_initial(hashed.hash);
        hasher.update(&hashed.compact_revision.to_le_bytes());
        hasher.update(&hashed.revision.to_le_bytes());
        Ok(HashResponse { header: header(hashed.newest_revision), hash: hasher.finalize() })
    }

    /// A checksum of the history up to `revision`, where 0 means the newest revision. Members with
    /// the same compaction revision return the same checksum. The answer contains the compaction
    /// revision. Reads the whole history.
    ///
    /// # Errors
    /// `Compacted`, `FutureRev`, and errors of the state engine.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, KvError> {
        let mut hashed = hash::history(&self.shared, revision)?;
        if mutant!(LocksInHistoryHash) {
            hashed.hash ^= self.prepared().len() as u32;
        }
        Ok(HashKvResponse {
            header: header(hashed.newest_revision),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.revision,
        })
    }

    /// The number of existing keys.
    #[must_use]
    pub fn live_keys(&self) -> u64 {
        self.shared.state.peek().live_keys
    }

    /// The current sizes and revisions of the store.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let engine_bytes = self.shared.store.size_bytes();
        let state = self.shared.state.peek();
        Stats {
            revision: state.readable,
            compact_revision: state.compacted,
            keys: state.live_keys,
            leases: state.lease_count(),
            pending_bytes: state.head.pending_bytes(),
            cached_value_bytes: state.cached_bytes(),
            engine_bytes,
            engine_reads: self.shared.engine_reads.load(Ordering::Relaxed),
        }
    }
}
