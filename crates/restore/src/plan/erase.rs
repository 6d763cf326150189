//! Decides whether archived stores may be erased. Either all of them may, or none.

use std::time::Duration;

use conclave_archive::{HistoryId, Time};
use conclave_catalog::CATALOG;
use conclave_consensus::GroupId;

use super::{Options, Refusal};

/// A cluster counts as running for this time after its newest manifest.
const SILENCE_MIN: Duration = Duration::from_secs(3600);

/// An archived store that the operator has named.
pub(crate) struct Store {
    pub(crate) history: HistoryId,
    pub(crate) group: GroupId,
    pub(crate) name: String,
    /// Whether it is purged, or an erasure has begun.
    pub(crate) has_ended: bool,
    /// The time of its cluster's newest manifest, unless the cluster leaves the store out.
    pub(crate) last_upload: Option<Time>,
}

/// Returns the stores in the order of their erasure. `words` are the names or ids in `--store`.
pub(crate) fn plan(
    mut stores: Vec<Store>,
    words: &[&str],
    now: Time,
    options: Options,
) -> Result<Vec<Store>, Refusal> {
    for store in stores.iter().filter(|store| !store.has_ended) {
        let name = store.name.clone();
        if !options.force {
            return Err(Refusal::NotPurged { history: store.history, name, id: store.group.0 });
        }
        if let Some(last) = store.last_upload.filter(|last| now.since(*last) < SILENCE_MIN) {
            return Err(Refusal::StillUploads { name, last, until: last + SILENCE_MIN });
        }
    }
    for &word in words {
        if !stores.iter().any(|store| store.name == word || word.parse() == Ok(store.group.0)) {
            return Err(Refusal::NotArchived(word.to_owned()));
        }
    }
    if stores.iter().any(|store| store.history != stores[0].history) {
        return Err(Refusal::InSeveralHistories);
    }
    stores.sort_by_key(|store| store.group == CATALOG);
    Ok(stores)
}
