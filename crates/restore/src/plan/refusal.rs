//! Says why a command, or its work for one store, does not take place.
//! [`conclave_admin::advice`] completes the commands in these texts.

use conclave_admin::output::bytes;
use conclave_archive::{HistoryId, Time};
use conclave_kv::following::BATCH_BYTES_MAX;

/// A field of type `String` without a name is the name of a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    // The archive.
    #[error("this URL has no archive: use the --archive-url of the members")]
    NoArchive,
    #[error("the archive has no such --history: see `conclave archive list URL`")]
    NoHistory,
    #[error(
        "several clusters have used this archive: add --history={}",
        .0.join(" or --history=")
    )]
    SeveralHistories(Vec<String>),
    #[error("the archive has no store {0:?}: see `conclave archive list URL`")]
    NotArchived(String),

    // One store, for any command.
    #[error(
        "{name}: an earlier import has not ended; if its member is lost, run `conclave store \
         purge {id}`"
    )]
    ImportRuns { name: String, id: u64 },
    #[error(
        "an earlier attempt has restored it as of {earlier}, but the other stores need {wanted}: \
         if it shares transactions with them, run `conclave store delete {name}` and repeat this \
         command"
    )]
    OtherCut { name: String, earlier: Time, wanted: Time },
    #[error(
        "it exists already, with the data as of {earlier}, but this command means {wanted}: first \
         run `conclave store delete {name}`"
    )]
    OlderData { name: String, earlier: Time, wanted: Time },
    #[error(
        "it exists already, but cannot read its data: see `conclave status`; to get the data \
         again, run `conclave store delete {0}` and repeat this command"
    )]
    Unreadable(String),
    #[error(
        "it exists already, but without this --{flag}: leave the flag out, or run `conclave store \
         delete {name}` and repeat this command"
    )]
    OtherSetting { name: String, flag: &'static str },
    #[error(
        "at this moment, the standby had only a part of a new copy of its source; choose an \
         earlier --at"
    )]
    PartialStandby,
    #[error(
        "it exists already, but its keys are not known to be the restored ones any more: to \
         discard them, run `conclave store delete {0}` and repeat this command"
    )]
    Changed(String),
    #[error(
        "its newest users are unknown ({cause}): remove the cause, or accept the users of the \
         moment with --old-users"
    )]
    UnknownUsers { cause: String },
    #[error(
        "the archive does not show whether {count} of its transactions had committed: choose \
         another time, or leave them out with --tolerance=5m"
    )]
    InDoubt { count: usize },

    // A copy.
    #[error("the store {0} exists already: choose another name")]
    Exists(String),
    #[error(
        "the catalog no longer has the keys of the original: add --archive-recipient=KEY, or \
         --archive-recipient=default"
    )]
    UnknownKeys,

    // A rewind.
    #[error(
        "the store default cannot be replaced: use `conclave archive copy URL NEW-NAME \
         --store=default --at=TIME`"
    )]
    RewindOfDefault,
    #[error(
        "this cluster does not write to this archive: check the URL and --endpoints, or add the \
         --history of the cluster from which it was restored"
    )]
    OtherArchive,
    #[error(
        "the cluster has no store {0:?}: for a purged one, use `conclave archive copy URL {0} \
         --store={0} --at=TIME`"
    )]
    NoStore(String),
    #[error("{doubt}: give --at by their clocks and add --members-clock, or use --revision")]
    ClocksDiffer { doubt: String },
    #[error("{doubt}: use --revision, or accept this with --members-clock")]
    ClocksWentBack { doubt: String },
    #[error(
        "the store {0} does not answer: start the members with its replicas, or add --force if \
         they are lost"
    )]
    Silent(String),
    #[error(
        "a command with the same --at has just rewound {0} to {1}, and the store has changed \
         since: give --at={1} for the same data, or add --again for the later time"
    )]
    WrittenSince(String, Time),
    #[error("the store {0} does not come from this --history")]
    NotInHistory(String),
    #[error(
        "this --history has a store {0} too, but it seems to be of another cluster: check \
         --endpoints, or take its data with --other-cluster"
    )]
    OtherCluster(String),
    #[error("a rewind needs new replicas: first run `conclave node resume-moves`")]
    MovesStopped,
    #[error(
        "the archive ends at {reached}, and the store cannot upload the rest ({cause}): try \
         again, or accept the older data with --tolerance=5m"
    )]
    NotUploaded { reached: Time, cause: String },
    #[error(
        "{}: rewind them together with --store={},{}, or accept this with --tear-transactions",
        torn(.others), .named.join(","), .others.join(",")
    )]
    Tears { others: Vec<String>, named: Vec<String> },
    #[error("{}: to accept this, add --tear-transactions", torn(.0))]
    TearsWithDefault(Vec<String>),

    // The restore of a cluster.
    #[error(
        "this cluster has written the history itself: restore into a new cluster, or use \
         `conclave archive rewind URL --store=NAME --at=TIME`"
    )]
    OwnHistory,
    #[error(
        "{cause}; without it, restore each store with `conclave archive copy URL NAME \
         --store=NAME --history={history} --at=TIME`"
    )]
    NoCatalog { history: HistoryId, cause: String },
    #[error(
        "nothing is restored, because this cluster is not new: it has {}. Check --endpoints. To \
         restore only stores, name them with --store. To give this cluster the administrators of \
         the lost one, add --replace-users",
        .store.as_ref().map_or("users".to_owned(), |name| format!("the store {name}"))
    )]
    InService { store: Option<String> },
    #[error(
        "the lost cluster required users: repeat this command as an administrator of the lost \
         cluster, with --user or --cert"
    )]
    NoAdministrator,
    #[error("the cluster has a store with this name and other data: delete it first")]
    NameTaken,
    #[error("it has no archive, because of --archive=off")]
    ArchiveOff,
    #[error(
        "it is newer than the archived catalog, so its clients are unknown: use `conclave archive \
         copy URL {name} --history={history} --store={id} --at=TIME`"
    )]
    NewerThanCatalog { history: HistoryId, name: String, id: u64 },
    #[error(
        "{0}, so it keeps its keys and users: check --endpoints; use an empty cluster, or {how}",
        how = offline(*.1)
    )]
    DefaultInUse(Occupant, HistoryId),
    #[error("it has more than {}: {}", bytes(BATCH_BYTES_MAX as u64), offline(*.0))]
    DefaultTooLarge(HistoryId),

    // An erasure.
    #[error(
        "nothing is erased, because the archive does not show that the store {name} (id {id}) is \
         purged: purge it and wait for the next upload, or name only the ids of former stores; if \
         its cluster is gone, add --history={history} --force"
    )]
    NotPurged { history: HistoryId, name: String, id: u64 },
    #[error(
        "nothing is erased, because the cluster of the store {name} still uploaded at {last}: \
         purge the store, or stop the cluster and repeat this after {until}"
    )]
    StillUploads { name: String, last: Time, until: Time },
    #[error("several clusters have such a store: erase it in each --history")]
    InSeveralHistories,
}

/// Why the store `default` has other data than the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Occupant {
    #[error("clients have written to it in this cluster")]
    Clients,
    #[error("it was restored from another history")]
    OtherHistory,
    #[error("it was restored to another moment")]
    OtherMoment,
    #[error("it was restored with a lower --bump-revision")]
    LowerRevision,
    #[error("it was restored before and cannot read its data now")]
    Damage,
}

pub(super) fn torn(others: &[String]) -> String {
    format!("it has had transactions with {} that the rewind would tear", others.join(", "))
}

/// The other way to restore the store `default`.
fn offline(history: HistoryId) -> String {
    format!(
        "run `conclave archive export URL FILE --store=default --history={history} --at=TIME`, and \
         start new members from this file: see docs/operations/restore.md"
    )
}
