//! Plans the restore of a lost cluster, and protects a cluster that is in service.

use conclave_api::conclave::v1::FollowPosition;
use conclave_archive::HistoryId;
use conclave_consensus::node_mutant;
use conclave_kv::following::UNUSED_REVISION;

use super::{Occupant, Options, Refusal};

/// The cluster that gets the data.
pub(crate) struct Facts<'a> {
    /// The history of the lost cluster.
    pub(crate) history: HistoryId,
    /// The state of the store `default`.
    pub(crate) position: FollowPosition,
    /// A store that the cluster has not got from the lost one.
    pub(crate) own_store: Option<&'a str>,
    /// Whether an earlier attempt has restored one of the named stores.
    pub(crate) has_begun: bool,
}

/// The archived store `default`.
pub(crate) struct Archived {
    /// Its revision, plus `--bump-revision`.
    pub(crate) bumped_revision: i64,
    /// Whether it has the keys that an earlier attempt has restored.
    pub(crate) is_same: bool,
    pub(crate) requires_users: bool,
    /// Whether the command runs as one of its administrators.
    pub(crate) admits_caller: bool,
    /// What is wrong with the present store, in case an earlier attempt has restored it.
    pub(crate) flaw: Option<Occupant>,
}

/// What becomes of the store `default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// `--store` does not name it.
    LeftOut,
    Failed,
    Unchanged,
    /// The present users stay, because the lost cluster required none.
    GetsKeys,
    GetsKeysAndUsers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Restores the domain, the recipients, all tombstones, and a closed `default`.
    AllRules,
    /// Restores only the tombstones of the restored stores.
    RulesOfStores,
    FillDefault,
    CreateStores,
}

pub(crate) fn fate(archived: &Archived, facts: &Facts<'_>) -> Result<Fate, Refusal> {
    let Facts { history, position, .. } = facts;
    if position.revision <= UNUSED_REVISION {
        // The users apply at once, so the command would fail before the first named store.
        if archived.requires_users && !archived.admits_caller {
            return Err(Refusal::NoAdministrator);
        }
        let keeps_users = position.auth_enabled && !archived.requires_users;
        return Ok(if keeps_users { Fate::GetsKeys } else { Fate::GetsKeysAndUsers });
    }
    let is_foreign = facts.own_store.is_some() && !facts.has_begun;
    let occupant = match position.restored_history {
        // Below feature level 7, the store does not record its restore. But only a restore raises
        // the revision this far, and compacts it.
        0 if !is_foreign && position.compact_revision >= archived.bumped_revision => archived.flaw,
        0 => Some(Occupant::Clients),
        id if id != history.0 => Some(Occupant::OtherHistory),
        _ if archived.is_same => archived.flaw,
        _ => Some(Occupant::OtherMoment),
    };
    occupant.map_or(Ok(Fate::Unchanged), |occupant| Err(Refusal::DefaultInUse(occupant, *history)))
}

/// The rules come first, because they keep the clients of missing stores out of `default`. The
/// users of `default` then protect the cluster, before it gets the data of any tenant.
pub(crate) fn plan(fate: Fate, facts: &Facts<'_>, options: Options) -> Result<Vec<Step>, Refusal> {
    let Facts { history, position, own_store, .. } = facts;
    let has_users = position.auth_enabled || position.auth_revision > 1;
    if matches!(fate, Fate::GetsKeys | Fate::GetsKeysAndUsers) {
        let is_in_service = own_store.is_some() || has_users && fate == Fate::GetsKeysAndUsers;
        let is_in_service = is_in_service && !node_mutant!(RestoreIntoService);
        if is_in_service && !options.replace_users {
            return Err(Refusal::InService { store: own_store.map(str::to_owned) });
        }
        return Ok(vec![Step::AllRules, Step::FillDefault, Step::CreateStores]);
    }
    if fate == Fate::Failed && !options.force {
        return Ok(Vec::new());
    }
    let is_used = has_users || position.revision > UNUSED_REVISION;
    let has_clients = own_store.is_some() || is_used && fate != Fate::Unchanged;
    let is_taken_over = position.restored_history == history.0;
    let rules = if has_clients && !is_taken_over { Step::RulesOfStores } else { Step::AllRules };
    Ok(vec![rules, Step::CreateStores])
}
