//! Keeps the alarms of a group. An alarm reports a problem of one member. While the alarm is
//! active, all replicas refuse some commands.
//!
//! | alarm | meaning | refused commands |
//! |---|---|---|
//! | `NOSPACE` | the store has used up its space | puts, transactions that contain a put, grants of leases |
//! | `CORRUPT` | the data of a member differs from that of the others | all commands that change keys or leases |
//!
//! The rules in this table are etcd's. Alarms are part of the replicated state, so all replicas
//! refuse the same commands. Checkpoints and snapshots contain the alarms, but the history and its
//! hashes do not.
//!
//! A refused command has no effect. The store does not record the refusal as the outcome of the
//! request, so a retry with the same request id can succeed later.
//!
//! The members themselves raise `CORRUPT` if they compare their data and find a difference
//! ([`Alarm::by_comparison`]). Unlike a `CORRUPT` alarm from a client, this alarm refuses no
//! commands, because most members have the right data. A member can have both kinds of `CORRUPT`
//! alarm at once.
//!
//! An alarm ends through a command ([`command::end_alarm`]), or when its member is removed from the
//! group.
//!
//! [`command::end_alarm`]: crate::command::end_alarm

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
pub use conclave_api::conclave::kv::v1::Alarm;
use conclave_api::{
    conclave::kv::v1::{
        ChangeAlarm,
        command::{FeatureOperation, Operation},
    },
    errors::EtcdError,
    etcdserverpb::{AlarmType, RequestOp, TxnRequest, request_op::Request},
};
use conclave_storage::StateError;

use crate::{
    across::part_of,
    command::{self, AnyOperation, KvError},
    feature::Feature,
    layout::damaged,
    reader::Reader,
    registry::NODES_MAX,
};

/// Maximum number of alarms in a group. At this limit, the group refuses further alarms.
pub const ALARMS_MAX: usize = 2 * NODES_MAX;
/// Clients can raise an alarm only while fewer than this many alarms are active. The remaining
/// capacity, up to [`ALARMS_MAX`], is reserved for alarms that members raise themselves. Without
/// this reserve, clients could use up the whole capacity: as in etcd, they can raise alarms even
/// for members that do not exist.
const ALARMS_OF_CLIENTS_MAX: usize = ALARMS_MAX - NODES_MAX;

/// The kind of an alarm, the id of its member, and the flag `by_comparison`. This flag is true if
/// the members raised the alarm because their data differs.
type Key = (AlarmType, u64, bool);

#[derive(Debug, Default)]
pub(crate) struct Alarms {
    active: BTreeMap<Key, Alarm>,
    /// Whether the quota has ever raised an alarm in this store.
    quota_in_force: bool,
}

impl Alarms {
    /// Restores the alarms from a checkpoint's record.
    pub(crate) fn load(
        alarms: Vec<Alarm>,
        quota_in_force: bool,
        feature_level: u32,
    ) -> Result<Self, StateError> {
        let count = alarms.len();
        let active: BTreeMap<_, _> =
            alarms.into_iter().filter_map(|alarm| Some((key(&alarm)?, alarm))).collect();
        if active.len() != count || count > ALARMS_MAX {
            return Err(damaged("there are too many alarms, or they are invalid"));
        }
        if (count > 0 || quota_in_force) && feature_level < Feature::Alarms.level() {
            return Err(damaged("there are alarms below their feature level"));
        }
        Ok(Self { active, quota_in_force })
    }

    /// Raises or ends an alarm.
    pub(crate) fn change(
        &mut self,
        ChangeAlarm { alarm, ends }: ChangeAlarm,
    ) -> Result<(), KvError> {
        let alarm = alarm.unwrap_or_default();
        let key @ (kind, member, _) = key(&alarm).ok_or(KvError::Malformed)?;
        let active = self.active.get(&key).copied();
        match (active, ends) {
            // The automatic quota check must not end an alarm that a client has raised. Only a
            // client can end it.
            (Some(Alarm { by_quota: false, .. }), true) if alarm.by_quota => {}
            (_, true) => {
                self.active.remove(&key);
                // Also end the alarm that the members raised after comparing their data. A client
                // sees only one alarm per kind and member, so its command must end both stored
                // alarms.
                if !alarm.by_quota {
                    self.active.remove(&(kind, member, true));
                }
            }
            (None, false) if self.active.len() >= places(&alarm) => {
                return Err(EtcdError::TooManyRequests.into());
            }
            (_, false) => {
                let by_quota = alarm.by_quota && active.is_none_or(|active| active.by_quota);
                self.active.insert(key, Alarm { by_quota, ..alarm });
                self.quota_in_force |= alarm.by_quota;
            }
        }
        Ok(())
    }

    /// Ends the alarms of a member that was removed.
    pub(crate) fn forget(&mut self, member: u64) {
        self.active.retain(|(_, of, _), _| *of != member);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    pub(crate) fn quota_in_force(&self) -> bool {
        self.quota_in_force
    }

    /// The alarms, ordered by kind and member.
    pub(crate) fn list(&self) -> Vec<Alarm> {
        self.active.values().copied().collect()
    }

    /// Whether an active alarm of this kind currently refuses commands.
    fn refuses(&self, kind: AlarmType) -> bool {
        self.active.keys().any(|(of, _, by_comparison)| *of == kind && !by_comparison)
    }

    /// Returns an error if an active alarm refuses this operation. Call this before the operation
    /// has any effect.
    pub(crate) fn check(&self, operation: &AnyOperation) -> Result<(), EtcdError> {
        let AnyOperation::Basic(operation) = operation else { return Ok(()) };
        if self.refuses(AlarmType::Corrupt) && changes_data(operation) {
            return Err(EtcdError::Corrupt);
        }
        if self.refuses(AlarmType::Nospace) && needs_space(operation) {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    /// For the mutant `OwnSizeRefuses`: refuses new data if this replica's own state is large.
    pub(crate) fn check_own_size(
        &self,
        operation: &AnyOperation,
        store: &dyn conclave_storage::StateStore,
    ) -> Result<(), EtcdError> {
        const OWN_BYTES_MAX: u64 = 4 << 10;
        match operation {
            AnyOperation::Basic(operation)
                if self.quota_in_force
                    && needs_space(operation)
                    && store.size_bytes() > OWN_BYTES_MAX =>
            {
                Err(EtcdError::NoSpace)
            }
            _ => Ok(()),
        }
    }
}

/// The limit that applies to `alarm`. If this many alarms are already active, the group refuses
/// `alarm`.
fn places(alarm: &Alarm) -> usize {
    let is_of_member = alarm.by_quota || alarm.by_comparison;
    if is_of_member { ALARMS_MAX } else { ALARMS_OF_CLIENTS_MAX }
}

/// The key of an alarm in the map. `None` if the kind of the alarm is unknown.
fn key(alarm: &Alarm) -> Option<Key> {
    let kind = AlarmType::try_from(alarm.kind).ok().filter(|kind| *kind != AlarmType::None)?;
    Some((kind, alarm.member, alarm.by_comparison))
}

/// Whether an error means that an alarm refused a command.
pub(crate) fn is_refusal(error: EtcdError) -> bool {
    matches!(error, EtcdError::NoSpace | EtcdError::Corrupt)
}

fn changes_data(operation: &Operation) -> bool {
    match operation {
        Operation::Txn(txn) => !is_read_only(txn),
        Operation::Put(_)
        | Operation::DeleteRange(_)
        | Operation::Compaction(_)
        | Operation::LeaseGrant(_)
        | Operation::LeaseRevoke(_)
        | Operation::ExpireLeases(_) => true,
        Operation::RegisterNode(_)
        | Operation::UnregisterNode(_)
        | Operation::CheckpointLeases(_) => false,
    }
}

/// Whether a command adds data. The alarm `NOSPACE` refuses such commands.
#[must_use]
pub fn takes_space(command: &Bytes) -> bool {
    match command::decode(command.clone()).map(|decoded| decoded.operation) {
        Ok(AnyOperation::Basic(operation)) => needs_space(&operation),
        Ok(AnyOperation::Feature(FeatureOperation::TransactionStep(step))) => {
            part_of(*step).is_ok_and(|part| has_put(&part))
        }
        _ => false,
    }
}

pub(crate) fn needs_space(operation: &Operation) -> bool {
    match operation {
        Operation::Put(_) | Operation::LeaseGrant(_) => true,
        Operation::Txn(txn) => has_put(txn),
        _ => false,
    }
}

/// The operations of both branches of a transaction.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

/// As in etcd, a transaction that contains another transaction is not read-only.
fn is_read_only(txn: &TxnRequest) -> bool {
    operations(txn).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether at least one branch of the transaction has a put. It does not matter which branch will
/// run.
fn has_put(txn: &TxnRequest) -> bool {
    operations(txn).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// Whether any alarm is active. Readers can check this value without locking the state.
#[derive(Debug, Default)]
pub(crate) struct AlarmFront {
    is_active: AtomicBool,
    /// Whether the store has had the alarm `NOSPACE`, and has not been seen with room since. This
    /// value is not replicated, so no log entry may depend on it.
    pub(crate) was_full: AtomicBool,
}

impl AlarmFront {
    /// Updates the value that readers use without a lock. The caller must hold the lock of the
    /// state.
    pub(crate) fn show(&self, alarms: &Alarms) {
        self.is_active.store(!alarms.is_empty(), Ordering::Release);
        self.was_full.fetch_or(alarms.refuses(AlarmType::Nospace), Ordering::Release);
    }

    /// Records that the leader or this replica has measured the store, and that it fits its quota.
    /// The caller must hold the lock of the state.
    pub(crate) fn found_room(&self, alarms: &Alarms) {
        self.was_full.store(alarms.refuses(AlarmType::Nospace), Ordering::Release);
    }
}

impl Reader {
    /// The active alarms, ordered by kind and member.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        if !self.has_alarms() {
            return Vec::new();
        }
        self.shared.state.peek().alarms.list()
    }

    /// Whether any alarm is active. Takes no lock.
    #[must_use]
    pub fn has_alarms(&self) -> bool {
        self.shared.alarms.is_active.load(Ordering::Acquire)
    }

    /// Whether the quota has ever raised an alarm in this store.
    #[must_use]
    pub fn quota_in_force(&self) -> bool {
        self.shared.state.peek().alarms.quota_in_force()
    }

    /// Checks whether the store would refuse a command because of an alarm.
    ///
    /// # Errors
    /// `NoSpace` or `Corrupt` if an alarm refuses the command. [`KvError::Malformed`] if the
    /// command is invalid.
    pub fn check_alarms(&self, command: &Bytes) -> Result<(), KvError> {
        if self.has_alarms() {
            let operation = command::decode(command.clone())?.operation;
            self.shared.state.peek().alarms.check(&operation)?;
        }
        Ok(())
    }
}
