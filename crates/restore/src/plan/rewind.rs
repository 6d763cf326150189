//! Plans a rewind in three stages: the stores that the names mean, the steps, and the loss that
//! each cut causes.

use conclave_admin::store::{observe::Condition, replace::holder};
use conclave_api::conclave::v1 as pb;
use conclave_archive::Time;
use conclave_catalog::DEFAULT_NAME;

use super::{
    Options, Refusal,
    refusal::torn,
    store::{check_clocks, check_upload},
};
use crate::moment::Moment;

/// The stores to rewind. `is_own_archive` says whether the cluster writes to the archive.
pub(crate) fn holders<'a>(
    names: &[&str],
    listed: &'a pb::ListTenantsResponse,
    is_own_archive: bool,
    options: Options,
) -> Result<Vec<&'a pb::Tenant>, Refusal> {
    if names.contains(&DEFAULT_NAME) {
        return Err(Refusal::RewindOfDefault);
    }
    if !is_own_archive && !options.has_history {
        return Err(Refusal::OtherArchive);
    }
    let find = |name: &str| holder(listed, name).ok_or_else(|| Refusal::NoStore(name.to_owned()));
    names.iter().copied().map(find).collect()
}

pub(crate) struct Facts {
    pub(crate) stores: Vec<Store>,
    /// How far the clocks of the members are ahead of this machine.
    pub(crate) ahead_ms: i64,
    pub(crate) moves_stopped: bool,
}

pub(crate) struct Store {
    pub(crate) name: String,
    pub(crate) condition: Condition,
    pub(crate) descent: Descent,
    /// `None` unless a command with the same moment has rewound the store.
    pub(crate) earlier: Option<Earlier>,
}

/// How a store relates to the chosen history.
#[derive(Clone, Copy)]
pub(crate) enum Descent {
    Proven,
    /// The history has a store with the same name and id, which can be chance.
    Unproven,
    Absent,
}

#[derive(Clone, Copy)]
pub(crate) struct Earlier {
    pub(crate) reached: Time,
    /// Whether the store has just read all its data, and still has the keys of the moment.
    pub(crate) holds: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Whether all stores have the wanted keys. Otherwise all are rewound, because those that have
    /// changed may have had transactions with the others.
    pub(crate) is_unchanged: bool,
    pub(crate) steps: &'static [Step],
}

/// Each step applies to all stores that are rewound. A failure ends the steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Purges the incomplete stores of an interrupted attempt.
    Clean,
    /// Sends the snapshots, while the old stores serve.
    Build,
    /// Gives the names to the new stores.
    Switch,
}

pub(crate) fn plan(facts: &Facts, moment: &Moment, options: Options) -> Result<Plan, Refusal> {
    check_clocks(facts.ahead_ms, moment, options)?;
    let holds = |store: &Store| store.earlier.is_some_and(|earlier| earlier.holds);
    let is_unchanged = !options.again && !options.old_users && facts.stores.iter().all(holds);
    if !is_unchanged {
        let is_unfinished = facts.stores.iter().any(|store| store.condition == Condition::Deleted);
        facts.stores.iter().try_for_each(|store| check(store, is_unfinished, moment, options))?;
    }
    let steps: &[Step] = if is_unchanged {
        &[Step::Clean]
    } else if facts.moves_stopped {
        return Err(Refusal::MovesStopped);
    } else {
        &[Step::Clean, Step::Build, Step::Switch]
    };
    Ok(Plan { is_unchanged, steps })
}

fn check(
    store: &Store,
    is_unfinished: bool,
    moment: &Moment,
    options: Options,
) -> Result<(), Refusal> {
    let name = store.name.clone();
    if store.condition == Condition::Silent && !options.force {
        return Err(Refusal::Silent(name));
    }
    // Soon after a rewind, `10m ago` can mean the same time again, or a time after the mistake.
    if let Some(Earlier { reached, holds: false }) = store.earlier
        && moment.time().is_some()
        && !(moment.is_exact || is_unfinished || options.again)
    {
        return Err(Refusal::WrittenSince(name, reached));
    }
    match store.descent {
        Descent::Absent => Err(Refusal::NotInHistory(name)),
        Descent::Unproven if !options.other_cluster => Err(Refusal::OtherCluster(name)),
        _ => Ok(()),
    }
}

/// What the cut of one store would do besides discarding the later writes.
pub(crate) struct Loss {
    pub(crate) reached: Time,
    /// Why the store cannot upload its last changes to the chosen history.
    pub(crate) upload_failure: Option<String>,
    /// The stores that would keep or lack their halves of its transactions.
    pub(crate) partners: Vec<String>,
}

/// Refuses a loss that the operator has not accepted. `named` are all stores of the command.
/// Returns a note for the report.
pub(crate) fn accept(
    loss: Loss,
    named: &[String],
    moment: &Moment,
    options: Options,
) -> Result<Option<String>, Refusal> {
    let Loss { reached, upload_failure, partners: mut others } = loss;
    check_upload(reached, upload_failure, moment, options)?;
    others.retain(|name| !named.contains(name));
    // A store can be a partner for two reasons, and `--store` takes each name once.
    others.sort();
    others.dedup();
    if others.is_empty() {
        Ok(None)
    } else if options.tear_transactions {
        Ok(Some(format!("{}: only some of their parts remain", torn(&others))))
    } else if others.iter().any(|name| name == DEFAULT_NAME) {
        Err(Refusal::TearsWithDefault(others))
    } else {
        Err(Refusal::Tears { others, named: named.to_vec() })
    }
}
