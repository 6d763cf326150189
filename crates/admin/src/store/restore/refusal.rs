//! Says why back-ups are not restored.

use std::path::PathBuf;

use conclave_config::layout::quoted;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "{} has no back-ups of stores: name the directory that the members had as --backup-dir",
        .0.display()
    )]
    NoBackUps(PathBuf),
    #[error("cannot read the back-ups: {}: {cause}; choose another with --list", .file.display())]
    DamagedList { file: PathBuf, cause: String },
    #[error(
        "cannot read the back-ups: they come from several clusters: choose one with --list={} or \
         --list={}",
        quoted(.0),
        quoted(.1)
    )]
    SeveralClusters(PathBuf, PathBuf),
    #[error(
        "{} is stale, because the store has moved to {holders}: add their back-ups, or accept the \
         old data with --allow-stale",
        .file.display()
    )]
    Stale { file: PathBuf, holders: String },
    #[error(
        "the back-ups of {0} are missing, and the others can admit revoked clients: add them, or \
         accept this with --allow-stale"
    )]
    Minority(String),
    #[error("there is no back-up in the directory {directory}")]
    NoFile { directory: String },
    #[error("there is no back-up in the directory {directory}: add the back-ups of {holders}")]
    FileElsewhere { directory: String, holders: String },
    #[error(
        "only the earlier list {} has this store: restore it with `{command}`, or leave it out \
         with --list={}",
        .earlier.display(),
        quoted(.newest)
    )]
    OnlyEarlier { earlier: PathBuf, newest: PathBuf, command: String },
    #[error(
        "the back-ups do not say which clients may use this store: run `conclave store create \
         {name} --snapshot={} --client-cert-name=NAMES`",
        quoted(.file)
    )]
    UnknownClients { name: String, file: PathBuf },
    #[error(transparent)]
    InvalidName(conclave_catalog::NameError),
    #[error(transparent)]
    NoRoom(crate::store::observe::NoRoom),
}
