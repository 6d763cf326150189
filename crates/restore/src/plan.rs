//! Decides what the commands may do. Each function turns options and observed facts into steps, or
//! into a [`Refusal`]. None of them reads the archive, the cluster or a clock.
//!
//! A command can plan in stages, because one decision says what to observe next. For example, a
//! rewind looks for torn transactions only in the stores that it does not leave unchanged.

pub(crate) mod cluster;
pub(crate) mod erase;
mod refusal;
pub(crate) mod rewind;
pub(crate) mod store;
#[cfg(test)]
mod tests;

pub(crate) use self::refusal::{Occupant, Refusal};

/// What the operator has allowed. The fields have the names of the flags.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    /// No plan depends on this.
    pub(crate) dry_run: bool,
    pub(crate) force: bool,
    pub(crate) again: bool,
    pub(crate) members_clock: bool,
    pub(crate) old_users: bool,
    pub(crate) other_cluster: bool,
    pub(crate) tear_transactions: bool,
    pub(crate) replace_users: bool,
    pub(crate) has_tolerance: bool,
    pub(crate) has_history: bool,
}
