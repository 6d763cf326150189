//! Explains why an attempt to import stops, and what the operator can do.

use conclave_admin::output::first_cause;
use conclave_client::{Error, EtcdError, WatchError};
use tonic::Code;

/// The names of the two clusters in messages.
pub(super) const SOURCE: &str = "source";
pub(super) const TARGET: &str = "target";

/// If the operator can resume the import, the error message ends with this text.
pub(super) const CONTINUE: &str = "run the same command again to continue";

/// Why an attempt stops. Contains one line for the operator.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    /// Another attempt can succeed.
    #[error("{0}")]
    Again(String),
    /// The operator has to act first.
    #[error("{0}")]
    Final(String),
    /// The source of a standby has another past. The text is the proof.
    #[error("the store is no copy of this source ({0}), and keeps its data")]
    Diverged(String),
}

impl Stop {
    /// Converts the error of a request. `cluster` says which of the two clusters got the request.
    pub(super) fn of(cluster: &str, error: &Error) -> Self {
        let cause = first_cause(error);
        let user = if cluster == SOURCE { "--from-user" } else { "--user" };
        let remedy = match error {
            // A lease has ended at the target, or the source has compacted a revision. In both
            // cases, another attempt can succeed.
            Error::Refused(EtcdError::LeaseNotFound | EtcdError::Compacted) => {
                return Self::Again(format!("the {cluster} refuses a request: {cause}"));
            }
            Error::Refused(EtcdError::NoSpace) => ": raise --quota-backend-bytes of its members, \
                                                   or the --quota-bytes of its store, and run the \
                                                   same command again"
                .to_owned(),
            Error::Refused(EtcdError::TooManyOps | EtcdError::RequestTooLarge) => {
                ": raise --max-txn-ops and --max-request-bytes of its members".to_owned()
            }
            Error::Refused(EtcdError::PermissionDenied | EtcdError::UserEmpty) => {
                format!(": {user} must name a user with the role root")
            }
            Error::Refused(EtcdError::AuthFailed) => format!(": check {user}"),
            Error::Refused(_) | Error::Answered { .. } | Error::Malformed(_) => String::new(),
            _ => return Self::Again(format!("the {cluster} does not answer: {cause}")),
        };
        Self::Final(format!("the {cluster} refuses a request: {cause}{remedy}"))
    }

    /// Converts the error that ended the watch on the source.
    pub(super) fn of_watch(error: &WatchError) -> Self {
        match error {
            WatchError::Compacted { .. } => Self::Again(
                "the source has compacted changes before the import could read them".to_owned(),
            ),
            // The next attempt of a standby compares the store with the source.
            WatchError::HistoryLost { .. } => {
                Self::Again("the source no longer has the history that was read".to_owned())
            }
            WatchError::Refused(error) => Self::of(SOURCE, error),
            _ => Self::Final(format!("the source ended the watch: {}", first_cause(error))),
        }
    }
}

/// Whether a request or its answer exceeds a limit.
pub(super) fn is_too_large(error: &Error) -> bool {
    match error {
        Error::Refused(error) => {
            matches!(error, EtcdError::TooManyOps | EtcdError::RequestTooLarge)
        }
        // Both etcd and the gRPC libraries limit the size of messages. If a message exceeds the
        // limit of the library, tonic returns `OutOfRange`, and etcd's library returns
        // `ResourceExhausted`.
        Error::Answered { code, .. } => {
            matches!(code, Code::OutOfRange | Code::ResourceExhausted)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_user_is_named_by_its_flag() {
        for (cluster, error, hint) in [
            (SOURCE, EtcdError::AuthFailed, ": check --from-user"),
            (TARGET, EtcdError::AuthFailed, ": check --user"),
            (SOURCE, EtcdError::UserEmpty, ": --from-user must"),
            (TARGET, EtcdError::PermissionDenied, ": --user must"),
        ] {
            let stop = Stop::of(cluster, &Error::Refused(error));
            assert!(matches!(&stop, Stop::Final(why) if why.contains(hint)), "{stop:?}");
        }
    }
}
