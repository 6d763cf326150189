//! Identifiers of epochs, transactions and participants.

use std::fmt;

/// A number that the decision log assigns to a coordinator. A coordinator gets an epoch when it
/// starts, and a new one when that epoch has ended. The log assigns epochs in ascending order, and
/// never assigns the same epoch twice. After an epoch has ended, the log records no new commits for
/// it.
///
/// The upper 32 bits are the [number of the log](crate::DecisionsConfig::log) that assigned the
/// epoch. So two logs never assign the same epoch, and a transaction's id tells a participant which
/// log has the outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch(pub u64);

/// The id of a transaction. Ids are never reused, not even for a second attempt of the same
/// transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TxnId {
    /// The coordinator's epoch.
    pub epoch: Epoch,
    /// The number of the transaction in that epoch, starting at 1.
    pub sequence: u64,
}

/// The id of a participant, such as a shard, a database or a queue. The program that runs the
/// coordinator knows the participant's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ParticipantId(pub u64);

impl Epoch {
    /// Returns epoch number `count` of log number `log`. Each log counts its epochs from 1.
    #[must_use]
    pub const fn of_log(log: u32, count: u32) -> Self {
        Self((log as u64) << 32 | count as u64)
    }

    /// The number of the log that assigned this epoch.
    #[must_use]
    pub const fn log(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// Formats the epoch as `log.count`. For example, `7.1` is the first epoch of log 7. Omits the
/// log's number if it is 0.
impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.log() {
            0 => write!(f, "{}", self.0),
            log => write!(f, "{log}.{}", self.0 as u32),
        }
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.epoch, self.sequence)
    }
}

impl fmt::Display for ParticipantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}", self.0)
    }
}
