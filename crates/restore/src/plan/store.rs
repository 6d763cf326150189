//! Decides for one store whether its data is that of the moment, whether the work of an earlier
//! attempt stands, and which keys a copy gets.

use conclave_archive::{At, Time};

use super::{Options, Refusal};
use crate::moment::Moment;

/// Refuses a time if the members' clocks are `ahead_ms` ahead of this machine, and that is much.
pub(crate) fn check_clocks(
    ahead_ms: i64,
    moment: &Moment,
    options: Options,
) -> Result<(), Refusal> {
    match moment.doubt(ahead_ms) {
        Some(doubt) if !options.members_clock => Err(Refusal::ClocksDiffer { doubt }),
        _ => Ok(()),
    }
}

/// Refuses `latest` for a store that could not upload its last changes. For a time, the archive
/// itself shows whether it is complete.
pub(crate) fn check_upload(
    reached: Time,
    failure: Option<String>,
    moment: &Moment,
    options: Options,
) -> Result<(), Refusal> {
    match failure {
        Some(cause) if moment.at == At::Latest && !options.force && !options.has_tolerance => {
            Err(Refusal::NotUploaded { reached, cause })
        }
        _ => Ok(()),
    }
}

/// A store that an earlier attempt of the same command has created.
pub(crate) struct Existing<'a> {
    pub(crate) name: &'a str,
    pub(crate) reached: Time,
    pub(crate) drift: Drift,
    /// A flag whose value the store does not have.
    pub(crate) unmet: Option<&'static str>,
    /// Whether the store has just read all its data.
    pub(crate) is_readable: bool,
}

/// How the cut of this attempt differs from that of the earlier one, and the time of the new cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Drift {
    None,
    /// It has another position in the log, which matters only for transactions.
    Position(Time),
    /// Words such as `latest` now mean other keys.
    Keys(Time),
}

/// Succeeds if the store can stay. `has_work` says whether other stores are still missing.
pub(crate) fn keep(store: &Existing<'_>, has_work: bool) -> Result<(), Refusal> {
    let name = store.name.to_owned();
    let earlier = store.reached;
    match store.drift {
        Drift::Position(wanted) | Drift::Keys(wanted) if has_work => {
            Err(Refusal::OtherCut { name, earlier, wanted })
        }
        Drift::Keys(wanted) => Err(Refusal::OlderData { name, earlier, wanted }),
        _ if !store.is_readable => Err(Refusal::Unreadable(name)),
        _ => store.unmet.map_or(Ok(()), |flag| Err(Refusal::OtherSetting { name, flag })),
    }
}
