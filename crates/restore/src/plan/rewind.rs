//! Plans a rewind in three stages: the stores that the names mean, the steps, and the loss that
//! each cut causes.

use conclave_admin::store::{observe::Condition, replace::holder};
use conclave_api::conclave::v1 as pb;
use conclave_archive::{At, Time};
use conclave_catalog::DEFAULT_NAME;

use super::{Options, Refusal, refusal::torn};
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
    /// Whether the members can switch all these stores in one call.
    pub(crate) switches_together: bool,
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
    /// The revision at which the rewound store has begun, if the catalog has recorded it.
    pub(crate) first_revision: Option<i64>,
    /// Whether the store has just read all its data.
    pub(crate) is_readable: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// In the order of the stores.
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) steps: &'static [Step],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Rewind,
    Unchanged,
}

/// Each step applies to all stores that are rewound. A failure ends the steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Purges the incomplete stores of an interrupted attempt.
    Clean,
    /// Deletes the old stores first, because an older member replaces each store by itself. A
    /// transaction could otherwise change a rewound store and one that is about to be replaced.
    Seal,
    /// Sends the snapshots, while the old stores serve.
    Build,
    /// Gives the names to the new stores.
    Switch,
}

pub(crate) fn plan(facts: &Facts, moment: &Moment, options: Options) -> Result<Plan, Refusal> {
    if let Some(doubt) = moment.doubt(facts.ahead_ms)
        && !options.members_clock
    {
        return Err(Refusal::ClocksDiffer { doubt });
    }
    let is_deleted = |store: &Store| store.condition == Condition::Deleted;
    let is_unfinished = facts.stores.iter().any(is_deleted);
    let verdicts = facts.stores.iter().map(|store| verdict(store, is_unfinished, moment, options));
    let verdicts = verdicts.collect::<Result<Vec<_>, _>>()?;
    let judged = || facts.stores.iter().zip(verdicts.iter().copied());
    // After an interruption, the unfinished stores are sealed. A store that still serves may have
    // had new transactions with the rewound one.
    if let Some((done, _)) = judged().find(|(_, verdict)| *verdict == Verdict::Unchanged)
        && judged().any(|(store, verdict)| verdict == Verdict::Rewind && !is_deleted(store))
    {
        return Err(Refusal::WithoutOthers(done.name.clone()));
    }
    let steps: &[Step] = if !verdicts.contains(&Verdict::Rewind) {
        &[Step::Clean]
    } else if facts.moves_stopped {
        return Err(Refusal::MovesStopped);
    } else if facts.switches_together {
        &[Step::Clean, Step::Build, Step::Switch]
    } else {
        &[Step::Clean, Step::Seal, Step::Build, Step::Switch]
    };
    Ok(Plan { verdicts, steps })
}

fn verdict(
    store: &Store,
    is_unfinished: bool,
    moment: &Moment,
    options: Options,
) -> Result<Verdict, Refusal> {
    let name = store.name.clone();
    let is_silent = store.condition == Condition::Silent;
    if is_silent && !options.force {
        return Err(Refusal::Silent(name));
    }
    if let Some(Earlier { reached, first_revision, is_readable }) = store.earlier
        && !is_silent
        && !options.again
    {
        // A rewound store begins with its whole history compacted. That is the weaker sign, because
        // a later compaction of an idle store looks the same.
        let is_unused = matches!(
            &store.condition,
            Condition::Serves(position) if position.revision == first_revision.unwrap_or(position.compact_revision)
        );
        if is_readable && (is_unused || moment.is_exact || is_unfinished) {
            return Ok(Verdict::Unchanged);
        }
        if is_readable {
            return Err(Refusal::WrittenSince(name, reached));
        }
        // The read can also have failed by chance. A mere repetition must then discard no write.
        let discards_writes = !is_unused && moment.at != At::Latest;
        if discards_writes || !options.force {
            return Err(Refusal::UnreadableSince(name, reached));
        }
    }
    match store.descent {
        Descent::Absent => Err(Refusal::NotInHistory(name)),
        Descent::Unproven if !options.other_cluster => Err(Refusal::OtherCluster(name)),
        _ => Ok(Verdict::Rewind),
    }
}

/// What the cut of one store would do besides discarding the later writes.
pub(crate) struct Loss {
    pub(crate) reached: Time,
    /// Why the store cannot upload its last changes to the chosen history.
    pub(crate) upload_failure: Option<String>,
    /// Why the data can have later writes.
    pub(crate) doubt: Option<String>,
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
    let Loss { reached, upload_failure, doubt, partners: mut others } = loss;
    if let Some(cause) = upload_failure
        && moment.is_after(reached)
        && !options.force
        && !options.has_tolerance
    {
        return Err(Refusal::NotUploaded { reached, cause });
    }
    if let Some(doubt) = doubt
        && !options.members_clock
    {
        return Err(Refusal::ClocksWentBack { doubt });
    }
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
