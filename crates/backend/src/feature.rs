//! Defines the steps of a downgrade, and the reasons why the cluster refuses a newer feature or a
//! downgrade.

use conclave_api::errors::EtcdError;
use thiserror::Error;

/// A step of a downgrade of all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Downgrade {
    /// Checks whether a downgrade can be enabled.
    Validate,
    /// Enables a downgrade. From then on, the members keep their data in a form that the older
    /// version can read.
    Enable,
    /// Cancels an enabled downgrade.
    Cancel,
}

/// Why the cluster cannot use a feature, or cannot return to an older version. If a variant
/// contains a string, the string lists the members that cause the problem.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum FeatureError {
    /// Some members run a version that does not support the feature.
    #[error("etcdserver: not capable: these members run an older version of conclave: {0}")]
    OlderVersion(String),
    /// Some members do not answer. All members must answer before a downgrade, and before the first
    /// use of a feature.
    #[error("etcdserver: these members do not answer; start them or remove them: {0}")]
    NoAnswer(String),
    /// The first released version cannot read the data of some members.
    #[error(
        "etcdserver: cannot downgrade: the older version cannot read the data of these members: \
         {0}"
    )]
    NotReadable(String),
    /// Some members did not answer when the downgrade was cancelled. On these members, the
    /// downgrade may still be active.
    #[error(
        "etcdserver: these members did not answer; cancel the downgrade again when they run: {0}"
    )]
    NotCancelled(String),
    /// An error that etcd also has.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
}

impl From<FeatureError> for tonic::Status {
    fn from(error: FeatureError) -> Self {
        match error {
            FeatureError::Etcd(error) => error.into(),
            _ => Self::failed_precondition(error.to_string()),
        }
    }
}
