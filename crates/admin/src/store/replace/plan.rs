//! Decides whether a snapshot may replace the data of a store.

use conclave_consensus::node_mutant;

use crate::store::observe::{Condition, NoRoom};

pub(super) struct Facts<'a> {
    pub(super) name: &'a str,
    /// The id and the condition of the store that has the name.
    pub(super) holder: Option<(u64, Condition)>,
    pub(super) snapshot: Snapshot,
    pub(super) room: Result<(), NoRoom>,
}

/// Where the new data comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Snapshot {
    /// A file that does not say whether its store was a standby.
    Plain,
    BackUpOfStandby,
    /// A new copy of the source that the store follows.
    OfSource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The id of the store to replace.
    pub(super) old: u64,
    pub(super) role: Role,
}

/// What the store is afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Open,
    /// Open, although the old store could not tell whether it was a standby.
    OpenUnasked,
    Standby,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the cluster has no store {0:?}: use `conclave store create {0} --snapshot=FILE`")]
    NoStore(String),
    #[error("the store default cannot be replaced: see docs/operations/restore.md")]
    Default,
    #[error(
        "the store {0:?} does not answer: start the members with its replicas, or add --force if \
         they are lost"
    )]
    Silent(String),
    #[error(
        "the store {0:?} is a standby, and the new data would open it for writes: first run \
         `conclave store promote {0}`"
    )]
    OpensStandby(String),
    #[error("the store {0:?} is no standby, so it stays")]
    NoStandby(String),
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
}

/// The member repeats these checks when it hands the name over.
pub(super) fn plan(facts: &Facts<'_>, is_forced: bool) -> Result<Plan, Refusal> {
    let name = facts.name.to_owned();
    if name == conclave_catalog::DEFAULT_NAME {
        return Err(Refusal::Default);
    }
    let Some((old, condition)) = &facts.holder else { return Err(Refusal::NoStore(name)) };
    facts.room.clone()?;
    let role = match (condition, facts.snapshot) {
        (Condition::Silent, _) if !is_forced => return Err(Refusal::Silent(name)),
        (Condition::Serves(position), snapshot) if position.source.is_empty() => match snapshot {
            Snapshot::OfSource => return Err(Refusal::NoStandby(name)),
            _ => Role::Open,
        },
        (_, Snapshot::OfSource) => Role::Standby,
        (Condition::Serves(_), Snapshot::BackUpOfStandby) if is_forced => Role::Standby,
        (Condition::Serves(_), _) if node_mutant!(RestoreOpensStandby) => Role::Open,
        (Condition::Serves(_), _) => return Err(Refusal::OpensStandby(name)),
        (Condition::Denied, _) if !is_forced => Role::Open,
        (_, Snapshot::BackUpOfStandby) => Role::Standby,
        (_, Snapshot::Plain) => Role::OpenUnasked,
    };
    Ok(Plan { old: *old, role })
}

#[cfg(test)]
mod tests {
    use conclave_api::conclave::v1::FollowPosition;

    use super::{Condition::*, Role::*, Snapshot::*, *};

    #[test]
    fn a_snapshot_opens_no_known_standby_and_replaces_a_silent_store_only_by_force() {
        let name = || "shop".to_owned();
        let serves = |source: &'static str| {
            let mut position = FollowPosition::default();
            position.source = source.into();
            Serves(position)
        };
        for (condition, snapshot, is_forced, expected) in [
            (serves(""), Plain, false, Ok(Open)),
            (serves(""), BackUpOfStandby, true, Ok(Open)),
            (serves(""), OfSource, false, Err(Refusal::NoStandby(name()))),
            (serves("source"), Plain, true, Err(Refusal::OpensStandby(name()))),
            (serves("source"), BackUpOfStandby, false, Err(Refusal::OpensStandby(name()))),
            (serves("source"), BackUpOfStandby, true, Ok(Standby)),
            (serves("source"), OfSource, false, Ok(Standby)),
            (Silent, Plain, false, Err(Refusal::Silent(name()))),
            (Silent, Plain, true, Ok(OpenUnasked)),
            (Silent, BackUpOfStandby, true, Ok(Standby)),
            (Deleted, Plain, false, Ok(OpenUnasked)),
            (Deleted, BackUpOfStandby, false, Ok(Standby)),
            (Denied, BackUpOfStandby, false, Ok(Open)),
        ] {
            let case = format!("{condition:?}, {snapshot:?}, {is_forced}");
            let mut facts =
                Facts { name: "shop", holder: Some((16, condition)), snapshot, room: Ok(()) };
            assert_eq!(
                plan(&facts, is_forced),
                expected.map(|role| Plan { old: 16, role }),
                "{case}"
            );
            facts.room = Err(NoRoom::MovesStopped);
            assert_eq!(plan(&facts, is_forced), Err(NoRoom::MovesStopped.into()));
            facts.holder = None;
            assert_eq!(plan(&facts, is_forced), Err(Refusal::NoStore(name())));
            facts.name = "default";
            assert_eq!(plan(&facts, is_forced), Err(Refusal::Default));
        }
    }
}
