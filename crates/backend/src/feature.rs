//! Defines the reasons why the cluster cannot begin to use a feature.

use conclave_api::errors::EtcdError;
use thiserror::Error;

/// Why the cluster cannot begin to use a feature. If a variant contains a string, the string lists
/// the members that cause the problem.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum FeatureError {
    /// Some members run a version that does not support the feature.
    #[error("etcdserver: not capable: these members run an older version of conclave: {0}")]
    OlderVersion(String),
    /// Some members do not answer. All members must answer before the feature level rises.
    #[error("etcdserver: these members do not answer; start them or remove them: {0}")]
    NoAnswer(String),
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
