//! Defines the messages about features that members exchange. These messages use the same channel
//! as other requests between members.

use conclave_api::errors::EtcdError;
use conclave_backend::FeatureError;

use crate::calls::{Call, Field};

/// Asks another member for its status, and can also contain a `Request`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PeerRequest {
    /// Without a request, the member only reports its status.
    #[prost(oneof = "Request", tags = "1, 2, 4")]
    pub(super) request: Option<Request>,
}

/// An action that one member asks another member to carry out. The number 3 is reserved.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub(super) enum Request {
    /// Permanently refuse versions that do not support this feature level.
    #[prost(uint32, tag = "1")]
    Promise(u32),
    /// Raise the feature level of the cluster to this number. Only the leader gets this request.
    #[prost(uint32, tag = "2")]
    RaiseLevel(u32),
    /// Remember that the [default quota](conclave_datadir::DefaultQuota) applies. The value is
    /// always true.
    #[prost(bool, tag = "4")]
    ApplyDefaultQuota(bool),
}

impl Call for PeerRequest {
    const FIELD: Field = Field::Feature;
    type Answer = Answer;
}

/// The answer to a [`PeerRequest`]. Only one of the two fields is set.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {
    /// The member's status after it has carried out the request.
    #[prost(message, optional, tag = "8")]
    pub(super) status: Option<MemberStatus>,
    /// The outcome of [`Request::RaiseLevel`].
    #[prost(message, optional, tag = "9")]
    pub(super) outcome: Option<Outcome>,
}

/// The status of a member. The numbers 3 and 4 are reserved.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct MemberStatus {
    /// The highest feature level that the member supports.
    #[prost(uint32, tag = "1")]
    pub(super) supported_level: u32,
    /// The feature level that a version must support to open the member's data directory.
    #[prost(uint32, tag = "2")]
    pub(super) required_level: u32,
    /// Whether the member remembers that the [default quota](conclave_datadir::DefaultQuota)
    /// applies.
    #[prost(bool, tag = "5")]
    pub(super) default_quota: bool,
}

/// The outcome of an attempt to raise the feature level. All fields are empty after a success.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Outcome {
    /// The number of the [`EtcdError`], or zero if there is none.
    #[prost(uint32, tag = "1")]
    error: u32,
    /// The members that run an older version. See [`FeatureError::OlderVersion`].
    #[prost(string, tag = "2")]
    older_version: String,
    /// The members that do not answer. See [`FeatureError::NoAnswer`].
    #[prost(string, tag = "3")]
    no_answer: String,
}

impl Outcome {
    pub(super) fn of(result: Result<(), FeatureError>) -> Self {
        let number = |error: EtcdError| Self { error: error.number().into(), ..Self::default() };
        match result {
            Ok(()) => Self::default(),
            Err(FeatureError::OlderVersion(members)) => {
                Self { older_version: members, ..Self::default() }
            }
            Err(FeatureError::NoAnswer(members)) => Self { no_answer: members, ..Self::default() },
            Err(FeatureError::Etcd(error)) => number(error),
            Err(_) => number(EtcdError::NotCapable),
        }
    }

    pub(super) fn result(self) -> Result<(), FeatureError> {
        if !self.older_version.is_empty() {
            return Err(FeatureError::OlderVersion(self.older_version));
        }
        if !self.no_answer.is_empty() {
            return Err(FeatureError::NoAnswer(self.no_answer));
        }
        if self.error == 0 {
            return Ok(());
        }
        let known = u16::try_from(self.error).ok().and_then(EtcdError::from_number);
        Err(known.unwrap_or(EtcdError::Timeout).into())
    }
}
