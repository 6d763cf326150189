//! Checks and applies the batches with which a store follows its source.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_api::{
    authpb::{Role, User},
    conclave::kv::v1::command::Operation,
    errors::EtcdError,
    etcdserverpb::PutRequest,
    mvccpb::KeyValue,
};
use conclave_consensus::Slot;
use prost::Message;

use super::{FollowPiece, OUT_OF_ORDER, REFUSED, UNUSED_REVISION};
use crate::{
    auth::{Auth, EtcdAuth},
    command::{AnyOperation, KvError, Reply},
    execution::{Execution, StateGuard},
    feature::Feature,
    layout::Numbers,
    leases::{LEASE_TTL_MAX_SECONDS, LEASES_MAX},
    state::State,
    validate::KEY_BYTES_MAX,
};

/// Number of changes after which a batch lets readers take the lock of the state.
const SLICE_CHANGES: usize = 1024;
/// The time to live of a lease that a batch uses but does not describe. Such a lease has usually
/// ended at the source, and a later revision deletes its keys.
const UNKNOWN_TTL_SECONDS: i64 = 60;

/// The cluster that a store follows.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct Source {
    /// Identifies the source. The store refuses the batches of another source.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The flags with which a command reaches the source. They contain no secrets.
    #[prost(btree_map = "string, string", tag = "2")]
    pub flags: BTreeMap<String, String>,
}

impl Source {
    /// This key in `flags` says that the source has another past than the store. Replicas of older
    /// versions would drop a new field, and their states would then differ.
    #[doc(hidden)]
    pub const DIVERGED: &str = "diverged";
}

/// All users and roles of a source.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct Users {
    /// Whether the source requires users.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// The number that each change of users and roles increases.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) users: Vec<User>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) roles: Vec<Role>,
}

/// News from the source. A batch has all of its effects, or none.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct Batch {
    /// The source of this batch.
    #[prost(message, optional, tag = "1")]
    pub source: Option<Source>,
    /// The store must have this revision.
    #[prost(int64, tag = "2")]
    pub after: i64,
    /// All changes of the next revisions, in order. A deletion has the version 0.
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<KeyValue>,
    /// If not 0, the changes can leave out revisions. The store must be exactly at `after`. It
    /// continues at this revision, and compacts all earlier ones.
    #[prost(int64, tag = "4")]
    pub gap_end: i64,
    /// With `gap_end`: whether another batch must close the rest of the gap.
    #[prost(bool, tag = "5")]
    pub is_partial: bool,
    /// Leases that exist at the source, each with its time to live in seconds.
    #[prost(btree_map = "int64, int64", tag = "6")]
    pub leases: BTreeMap<i64, i64>,
    /// Leases that have ended at the source. The store keeps those that still have keys.
    #[prost(int64, repeated, tag = "7")]
    pub ended_leases: Vec<i64>,
    /// If not 0, the store compacts its history up to this revision, or as far as it can.
    #[prost(int64, tag = "8")]
    pub compact_revision: i64,
    /// Replaces the users and roles, unless the store has newer ones.
    #[prost(message, optional, tag = "9")]
    pub users: Option<Users>,
    /// The newest revision of the source, if it is known.
    #[prost(int64, tag = "10")]
    pub source_revision: i64,
    /// If not 0, the time at which the source has answered, in seconds since 1970.
    #[prost(uint64, tag = "11")]
    pub contact_seconds: u64,
    /// Whether the store then stops following, and accepts the writes of clients.
    #[prost(bool, tag = "12")]
    pub promotes: bool,
    /// Whether the batch has all data for an unused store that does not follow. Such a batch has no
    /// source, and closes a whole gap.
    #[prost(bool, tag = "13")]
    pub fills: bool,
    /// With `fills`: which restore this is. It has no effect below [`Feature::Timelines`].
    #[doc(hidden)]
    #[prost(message, optional, tag = "30")]
    pub restore: Option<Restore>,
}

/// The restore that has filled a store.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Restore {
    /// A random number, which changes the `cluster_id` in the store's headers.
    #[prost(fixed64, tag = "1")]
    pub timeline: u64,
    /// The history in the archive that had the data.
    #[prost(fixed64, tag = "2")]
    pub history: u64,
    /// The restored position in the log of this history.
    #[prost(uint64, tag = "3")]
    pub slot: u64,
}

impl Batch {
    /// Divides the batch into pieces with at most `bytes_max` bytes of data each.
    #[must_use]
    pub fn pieces(&self, bytes_max: usize) -> Vec<FollowPiece> {
        let mut rest = Bytes::from(self.encode_to_vec());
        let checksum = crc32fast::hash(&rest);
        let mut pieces = Vec::new();
        while !rest.is_empty() {
            let mut piece = FollowPiece::default();
            (piece.checksum, piece.index) = (checksum, pieces.len() as u32);
            piece.data = rest.split_to(bytes_max.clamp(1, rest.len()));
            piece.is_last = rest.is_empty();
            pieces.push(piece);
        }
        pieces
    }

    fn check(&self, state: &State) -> Result<(), KvError> {
        let record = &state.stores.follower.record;
        if self.source.as_ref().map(|of| &of.id) != record.source.as_ref().map(|of| &of.id) {
            return Err(REFUSED.into());
        }
        let is_whole = self.fills && self.gap_end > 0 && !self.is_partial;
        if record.source.is_none() && !is_whole {
            return Err(REFUSED.into());
        }
        let fits = match self.gap_end {
            0 => self.after <= state.top && (!record.is_partial || self.changes.is_empty()),
            end => self.after == state.top && end > self.after && end < i64::MAX / 2,
        };
        if !fits || self.promotes && (record.is_partial || self.is_partial) {
            return Err(OUT_OF_ORDER.into());
        }
        let mut last = self.after;
        for change in &self.changes {
            let highest = if self.gap_end == 0 { last + 1 } else { self.gap_end };
            if !(last.max(self.after + 1)..=highest).contains(&change.mod_revision) {
                return Err(OUT_OF_ORDER.into());
            }
            last = change.mod_revision;
            if change.key.len() > KEY_BYTES_MAX {
                return Err(EtcdError::RequestTooLarge.into());
            }
            let is_put = change.version > 0 && (1..=last).contains(&change.create_revision);
            if change.key.is_empty() || !(is_put || change.version == 0) {
                return Err(KvError::Malformed);
            }
        }
        if self.changes.iter().any(|change| change.version > 0) {
            state.alarms.check(&AnyOperation::Basic(Operation::Put(PutRequest::default())))?;
        }
        Ok(())
    }

    /// Grants the leases that the store lacks. This has no effect if they do not fit.
    fn grant(&self, state: &mut State, slot: Slot) -> Result<(), KvError> {
        let ids = self.changes.iter().map(|change| change.lease).chain(self.leases.keys().copied());
        let new: BTreeSet<_> = ids.filter(|id| *id != 0 && !state.leases.contains(*id)).collect();
        if state.leases.len() + new.len() > LEASES_MAX {
            return Err(KvError::TooManyLeases);
        }
        let ttl = |id| {
            self.leases
                .get(&id)
                .map_or(UNKNOWN_TTL_SECONDS, |ttl| *ttl)
                .clamp(1, LEASE_TTL_MAX_SECONDS)
        };
        new.into_iter().try_for_each(|id| state.leases.grant(id, ttl(id), slot))?;
        // The source can have granted an id again, with another time.
        self.leases.keys().for_each(|id| state.leases.set_ttl(*id, ttl(*id)));
        Ok(())
    }

    /// Writes the changes, and makes them readable together.
    fn write(&self, state: &mut StateGuard<'_>) {
        let (mut revision, mut index) = (state.top, 0);
        for slice in self.changes.chunks(SLICE_CHANGES) {
            StateGuard::bump(state);
            for change in slice {
                if change.mod_revision > revision {
                    (revision, index) = (change.mod_revision, 0);
                }
                let KeyValue { create_revision: created, version, lease, .. } = *change;
                if version == 0 {
                    index += u32::from(state.delete(&change.key, revision, index));
                } else {
                    let numbers = Numbers { created, modified: revision, version, lease };
                    state.put_as(&change.key, &change.value, numbers, index, true);
                    index += 1;
                }
            }
        }
        let revision = revision.max(self.gap_end);
        if revision > state.top {
            state.publish(revision);
            // The collected pieces belong to a program that has fallen behind, or has died.
            state.stores.follower.take_pieces();
        }
        let compacted = self.compact_revision.min(revision).max(self.gap_end);
        if compacted > 0 {
            state.compacted = state.compacted.max(compacted);
        }
    }
}

impl Execution<'_> {
    /// Applies a piece of a batch.
    pub(crate) fn follow(
        &self,
        state: &mut StateGuard<'_>,
        slot: Slot,
        piece: FollowPiece,
    ) -> Result<Reply, KvError> {
        if state.stores.follower.following().is_none() && state.top > UNUSED_REVISION {
            return Err(REFUSED.into());
        }
        let Some(batch) = state.stores.follower.collect(piece)? else { return Ok(Reply::Registry) };
        let mut batch = Batch::decode(batch).map_err(|_| KvError::Malformed)?;
        batch.check(state)?;
        let auth = batch.users.take().map(|Users { enabled, revision, users, roles }| {
            Auth::from_etcd(EtcdAuth { enabled, revision, users, roles })
        });
        let auth = auth.transpose().map_err(|_| KvError::Malformed)?;
        batch.changes.retain(|change| change.mod_revision > state.top);
        batch.grant(state, slot)?;

        batch.write(state);
        for id in &batch.ended_leases {
            if state.leases.weight(*id).0 == 0 {
                state.leases.end(*id, None);
            }
        }
        if let Some(auth) = auth {
            state.auth.replace_with(auth);
            self.shared.auth.show(&state.auth);
        }
        if batch.promotes {
            state.stores.follower.take_pieces();
            for lease in state.leases.infos_from(i64::MIN, LEASES_MAX) {
                state.leases.checkpoint(lease.granted, 0);
            }
        }
        let newest = batch.source_revision.max(state.top);
        let has_timelines = state.feature_level >= Feature::Timelines.level();
        let record = &mut state.stores.follower.record;
        if has_timelines && batch.fills && record.source.is_none() {
            record.restore = batch.restore;
        }
        record.source = batch.source.filter(|_| !batch.promotes);
        record.source_revision = record.source_revision.max(newest);
        if batch.contact_seconds > 0 {
            record.contact_seconds = batch.contact_seconds;
        }
        if batch.gap_end > 0 {
            (record.gap_end, record.is_partial) = (batch.gap_end, batch.is_partial);
        }
        self.shared.seal.show(&state.stores);
        if batch.gap_end > 0 {
            // Watches must learn of a gap even if it has changed no key.
            StateGuard::unlocked(state, || self.shared.observers.notify());
        }
        Ok(Reply::Registry)
    }
}
