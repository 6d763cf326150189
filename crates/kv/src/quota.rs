//! Decides, on the leader, whether the store has reached its quota. If the store is full, the
//! leader raises an alarm with a command in the log ([`alarms`](crate::alarms)). When the replicas
//! apply a command, they only check whether the alarm is active. The alarm comes late, and a client
//! can end it. So each member also checks [its own size](Reader::exceeds) before a proposal.
//!
//! # Which data the quota limits
//!
//! The *size* of a store is the space that its state takes in the engine, plus the changes since
//! the last checkpoint. The log does not count, because it has its own limit. Data that was
//! replaced or removed should not count either. But such data takes space until the engine has
//! merged its files. So the [`QuotaKeeper`] first requests a merge ([`QuotaDuty::Reclaim`]). It
//! then compares the size after the merge (the *merged size*) with the quota.
//!
//! # Rules
//!
//! 1. The alarm is raised if the merged size exceeds the quota.
//! 2. The alarm ends if the merged size is at most 15/16 of the quota. Without this margin, a store
//!    near its quota would raise and end the alarm repeatedly.
//! 3. A merge of all data is expensive. So while there is no alarm, the keeper repeats a merge only
//!    after the store has grown by 1/16 of the quota.
//! 4. While the alarm is active, the keeper repeats the merge, with longer and longer pauses. One
//!    merge may not be enough: a snapshot may still read the old data, or the disk may be full.
//! 5. During a removal or merge of data, the size may reach `max(initial size, quota) + quota / 4`.
//!    The initial size is the size when the removal or merge began, or when the alarm was raised
//!    during it. Above this limit, the alarm is raised immediately.
//! 6. If a client ends the alarm, the leader raises it again after the next write, or after a short
//!    pause. A member ends the alarm for one write of Kubernetes, which needs this time.
//! 7. The default quota does not apply if the store already exceeded it when this member started.
//!    Such a store comes from a version without quotas. Exception: the default quota applies if any
//!    quota has ever raised an alarm in this store.
//! 8. The default quota does not apply if a new leader finds that the store exceeds 150% of the
//!    quota and has no alarm. Such a store has grown under a leader that had no quota.
//!
//! # How to drive the keeper
//!
//! Create a keeper when a member starts to serve as leader, and drop it when the leader's ballot
//! ends. Call [`next`](QuotaKeeper::next) several times a second, and perform the duty that it
//! returns. If a duty fails, no special action is needed: the next call returns the duty again.

mod entry;

use conclave_api::etcdserverpb::AlarmType;

pub(crate) use self::entry::Growth;
use crate::reader::Reader;

/// During a removal or merge of data, the store may take `quota / EXCESS_SHARE` extra bytes (rule
/// 5).
const EXCESS_SHARE: u64 = 4;
/// The alarm ends when at least `quota / ROOM_SHARE` bytes of the quota are free. While there is no
/// alarm, the store must grow by the same amount between two merges.
const ROOM_SHARE: u64 = 16;
/// Length of the first pause between two merges while the alarm is active, in calls of
/// [`next`](QuotaKeeper::next). At ten calls a second, the pause lasts five minutes. Each further
/// pause is twice as long as the one before.
const REPEAT_CALLS: u32 = 3_000;
/// The pause of rule 6, in calls of [`next`](QuotaKeeper::next). It is shorter than a second,
/// because the leader then stops checking a store that does not change.
const ENDED_CALLS: u32 = 8;

/// The next action of the leader to enforce the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaDuty {
    /// Do nothing until the next call.
    Rest,
    /// Free the space of replaced and removed data: call [`Reader::reclaim`].
    Reclaim,
    /// Raise the alarm `NOSPACE` for this member, with [`Alarm::by_quota`](crate::alarms::Alarm).
    Raise,
    /// End all alarms that the quota has raised.
    End,
    /// Tell the operator that the default quota does not apply to this store. The [`QuotaKeeper`]
    /// returns this duty only once. Afterwards it always returns [`Rest`](Self::Rest).
    Exempt,
}

/// The state of a store that the [`QuotaKeeper`] needs for its decisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of the store in bytes.
    pub size_bytes: u64,
    /// Whether the store still has compacted versions to remove.
    pub is_removing: bool,
    /// Whether the state engine is still freeing the space of removed data.
    pub is_merging: bool,
    /// The newest revision.
    pub revision: i64,
    /// Whether the alarm `NOSPACE` is active.
    pub is_full: bool,
    /// Whether the active alarm `NOSPACE` was raised by the quota.
    pub is_full_by_quota: bool,
    /// Whether the quota has ever raised an alarm in this store.
    pub quota_in_force: bool,
}

impl Reader {
    /// Whether the store still has compacted versions, which the next checkpoints remove.
    #[must_use]
    pub fn is_removing(&self) -> bool {
        self.shared.state.peek().is_removing()
    }

    /// Whether the versions that a compaction at this revision has ended are removed.
    #[doc(hidden)]
    #[must_use]
    pub fn has_removed(&self, revision: i64) -> bool {
        self.shared.state.peek().removed_to >= revision
    }

    /// The state of a store that the [`QuotaKeeper`] needs for its decisions.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let (stats, alarms) = (self.stats(), self.alarms());
        let mut full = alarms.iter().filter(|alarm| alarm.kind() == AlarmType::Nospace).peekable();
        Usage {
            size_bytes: stats.engine_bytes + stats.pending_bytes as u64,
            is_removing: self.is_removing(),
            is_merging: self.shared.store.is_reclaiming(),
            revision: stats.revision,
            is_full: full.peek().is_some(),
            is_full_by_quota: full.any(|alarm| alarm.by_quota),
            quota_in_force: self.quota_in_force(),
        }
    }

    /// Starts to free the space of replaced and removed data, in the background. Reads and writes
    /// continue.
    pub fn reclaim(&self) {
        self.shared.garbage.reclaim(&*self.shared.store);
    }
}

/// Monitors the size of a store during one leadership, and tells the leader what to do.
#[derive(Debug)]
pub struct QuotaKeeper {
    quota_bytes: u64,
    /// Whether the quota is the default. False if the operator has set the quota.
    is_default: bool,
    /// Whether the store was larger than the quota when this member started. `None` if the member
    /// had no data then. In that case, the first call of `next` sets this value.
    began_above: Option<bool>,
    /// Whether the store exceeded 150% of the quota and had no alarm at the first call of `next`.
    /// `None` before the first call. A store can grow so large only if its leader has no quota.
    began_unlimited: Option<bool>,
    is_exempt: bool,
    /// Whether the keeper has requested a merge of all data and this merge has not ended yet.
    awaits_merge: bool,
    /// The size of the store after the last merge of all data. It does not include the data that
    /// was written during this merge. `None` if data was removed after the merge.
    merged_bytes: Option<u64>,
    /// Number of calls of `next` between the last merge and the next merge, while the alarm is
    /// active.
    pause_calls: u32,
    /// The number of calls of `next` that are left before the next merge.
    calls_left: u32,
    /// The size of the store at the last call of `next`, in bytes.
    size_bytes: u64,
    /// Number of bytes by which the store has grown since the last request for a merge.
    grown_bytes: u64,
    /// The size limit during a removal or merge of data. Above this limit, the keeper raises the
    /// alarm immediately.
    excess_bytes: Option<u64>,
    /// Whether the alarm was active at the last call of `next`.
    was_full: bool,
    /// The store's revision when `next` last saw the alarm active.
    full_at: Option<i64>,
    /// The number of calls of `next` that are left of the pause of rule 6.
    ended_calls_left: u32,
}

impl QuotaKeeper {
    /// Creates a keeper for a leader that starts to serve.
    ///
    /// - `is_default`: whether rules 7 and 8 can exempt the store from the quota. Pass false if an
    ///   operator has set the quota. Also pass false if you know that the quota already applies to
    ///   this store.
    /// - `started_bytes`: the size of the store when this member started, or `None` if the member
    ///   had no data then.
    #[must_use]
    pub fn new(quota_bytes: u64, is_default: bool, started_bytes: Option<u64>) -> Self {
        Self {
            quota_bytes,
            is_default,
            began_above: started_bytes.map(|started_bytes| started_bytes > quota_bytes),
            began_unlimited: None,
            is_exempt: false,
            awaits_merge: false,
            merged_bytes: None,
            pause_calls: 0,
            calls_left: 0,
            size_bytes: 0,
            grown_bytes: 0,
            excess_bytes: None,
            was_full: false,
            full_at: None,
            ended_calls_left: 0,
        }
    }

    /// The next duty of the leader.
    pub fn next(&mut self, usage: &Usage) -> QuotaDuty {
        let (size_bytes, room_bytes) = (usage.size_bytes, self.quota_bytes / ROOM_SHARE);
        self.began_above.get_or_insert(size_bytes > self.quota_bytes);
        let is_unlimited = !usage.is_full && size_bytes / 3 > self.quota_bytes / 2;
        self.began_unlimited.get_or_insert(is_unlimited);
        self.grown_bytes += size_bytes.saturating_sub(self.size_bytes);
        self.size_bytes = size_bytes;
        if usage.is_full {
            self.full_at = Some(usage.revision);
            self.ended_calls_left = ENDED_CALLS;
        }
        if usage.is_full && !self.was_full {
            self.raised();
        }
        self.was_full = usage.is_full;
        // If a client has raised the alarm, only a client can end it. The quota does not matter in
        // that case.
        if self.is_exempt || (usage.is_full && !usage.is_full_by_quota) {
            return QuotaDuty::Rest;
        }
        let has_room = size_bytes <= self.quota_bytes - room_bytes;
        if usage.is_full && has_room {
            return QuotaDuty::End;
        }
        if usage.is_removing || usage.is_merging {
            if usage.is_removing {
                // Forget the earlier merge, even if it is still running. It cannot free the data
                // that checkpoints are removing now.
                (self.awaits_merge, self.merged_bytes) = (false, None);
            }
            let is_excessive = size_bytes > self.excess_bytes(size_bytes);
            return match is_excessive && !usage.is_full && !self.is_exemption(usage) {
                true => QuotaDuty::Raise,
                false => QuotaDuty::Rest,
            };
        }
        if std::mem::take(&mut self.awaits_merge) {
            self.merged_bytes = Some(size_bytes.saturating_sub(self.grown_bytes));
            self.excess_bytes = None;
        }
        if usage.is_full {
            if self.merged_bytes.is_none() {
                self.pause_calls = REPEAT_CALLS;
            } else if self.calls_left > 0 {
                self.calls_left -= 1;
                return QuotaDuty::Rest;
            } else {
                self.pause_calls = self.pause_calls.saturating_mul(2);
            }
            self.calls_left = self.pause_calls;
            return self.reclaim(size_bytes);
        }
        if size_bytes <= self.quota_bytes {
            self.excess_bytes = None;
            return QuotaDuty::Rest;
        }
        if self.full_at == Some(usage.revision) && self.ended_calls_left > 0 {
            self.ended_calls_left -= 1;
            return QuotaDuty::Rest;
        }
        match self.merged_bytes {
            Some(merged_bytes) if merged_bytes > self.quota_bytes => {
                self.is_exempt = self.is_exemption(usage);
                if self.is_exempt { QuotaDuty::Exempt } else { QuotaDuty::Raise }
            }
            Some(merged_bytes) if size_bytes <= merged_bytes + room_bytes => QuotaDuty::Rest,
            _ => self.reclaim(size_bytes),
        }
    }

    /// Tells the keeper that the alarm has just become active. Call this after each successful
    /// [`Raise`](QuotaDuty::Raise), because a client can end the alarm before [`next`](Self::next)
    /// sees it.
    pub fn raised(&mut self) {
        // Request a new merge. During the last merge, clients may have overwritten values, and the
        // old values still take space. The replicas now refuse new data, so this cannot happen
        // during the new merge.
        (self.awaits_merge, self.merged_bytes) = (false, None);
        // The store can be above the limit of rule 5. If the limit stayed, the alarm would return
        // as soon as a client ends it.
        self.excess_bytes = None;
    }

    fn reclaim(&mut self, size_bytes: u64) -> QuotaDuty {
        (self.awaits_merge, self.grown_bytes) = (true, 0);
        self.excess_bytes(size_bytes);
        QuotaDuty::Reclaim
    }

    /// The size above which rule 5 raises the alarm: `max(size_bytes, quota) + quota / 4`. The
    /// first call during a removal or merge sets this limit, and later calls return it unchanged.
    fn excess_bytes(&mut self, size_bytes: u64) -> u64 {
        let (quota_bytes, excess_bytes) = (self.quota_bytes, self.quota_bytes / EXCESS_SHARE);
        *self.excess_bytes.get_or_insert(size_bytes.max(quota_bytes).saturating_add(excess_bytes))
    }

    /// Whether rule 7 or 8 exempts the store from the default quota.
    #[must_use]
    pub fn is_exemption(&self, usage: &Usage) -> bool {
        let was_above = self.began_above == Some(true) && !usage.quota_in_force;
        self.is_default && (was_above || self.began_unlimited == Some(true))
    }
}
