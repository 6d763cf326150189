//! The errors of this crate, and how callers should react to them.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use tonic::{Code, Status, metadata::AsciiMetadataValue};

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server refused the request permanently. The request had no effect. Change the request
    /// before you send it again.
    #[error("refused: {0}")]
    Refused(EtcdError),
    /// The server refused the request with an error that is not one of etcd's standard errors. The
    /// request had no effect.
    #[error("refused: {message} ({code:?})")]
    Answered {
        /// The gRPC code.
        code: Code,
        /// The server's message.
        message: String,
    },
    /// No endpoint could serve the request in time. The request had no effect. Try again later.
    #[error("no endpoint could serve the request within {waited:.1?}{}", because(.last))]
    Unavailable {
        /// The time spent on all attempts.
        waited: Duration,
        /// The last endpoint's error.
        last: Option<Box<Status>>,
    },
    /// A read got no answer in time. Try again.
    #[error("no server answered within {waited:.1?}{}", because(.last))]
    NoAnswer {
        /// The time spent on all attempts.
        waited: Duration,
        /// The last endpoint's error.
        last: Option<Box<Status>>,
    },
    /// It is unknown whether the servers have applied the request, or will still apply it. Read the
    /// affected data before you send anything again.
    #[error(
        "it is not known whether the request was applied{}; read the data before you try again",
        because(.last)
    )]
    OutcomeUnknown {
        /// The last endpoint's error.
        last: Option<Box<Status>>,
    },
    /// The server applied the request, but the answer was lost. For example, the answer was too
    /// large to keep, so the server cannot resend it. Do not send the request again.
    #[error("the request was applied, but its answer was lost: {0}")]
    AnswerLost(String),
    /// The server's answer lacks a required field. The server or a proxy is faulty.
    #[error("the server or a proxy sent a malformed answer: {0}")]
    Malformed(&'static str),
}

impl Error {
    /// Whether the same request can succeed later. If so, the failed request had no effect, and the
    /// client can safely send it again.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::NoAnswer { .. })
    }

    /// Whether a retry can have a different result. The failed request may have had an effect, so
    /// retry only requests that are safe to repeat.
    pub(crate) fn is_open(&self) -> bool {
        self.is_transient() || matches!(self, Self::OutcomeUnknown { .. } | Self::AnswerLost(_))
    }

    /// Returns only the reason for the error, for example "Connection refused". This is the message
    /// of the server or of the operating system.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Refused(error) => error.to_string(),
            Self::Answered { message, .. } => message.clone(),
            Self::Unavailable { last: Some(last), .. }
            | Self::NoAnswer { last: Some(last), .. }
            | Self::OutcomeUnknown { last: Some(last) } => reason_of(last),
            _ => self.to_string(),
        }
    }

    /// Whether the server refused the request with this etcd error.
    #[must_use]
    pub fn is(&self, error: EtcdError) -> bool {
        matches!(self, Self::Refused(refusal) if *refusal == error)
    }
}

fn because(last: &Option<Box<Status>>) -> String {
    last.as_deref().map_or_else(String::new, |last| format!(": {}", reason_of(last)))
}

/// The metadata key with which [`suggest_tls`] marks a status. It is never sent.
const MAY_NEED_TLS: &str = "conclave-may-need-tls";

/// Adds a hint to the reason of the status, if the server has accepted the connection and then
/// broken it. A server with TLS does this to a client without TLS.
pub(crate) fn suggest_tls(status: &mut Status) {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    let Some(first) = causes.last() else { return };
    let kind = first.downcast_ref().map(io::Error::kind);
    if matches!(kind, None | Some(BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof))
    {
        status.metadata_mut().insert(MAY_NEED_TLS, AsciiMetadataValue::from_static("true"));
    }
}

/// Returns the server's message. If there was no answer, returns the root cause of the failure. The
/// outer errors in the chain of causes are omitted, because they contain only internal names.
pub(crate) fn reason_of(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    match causes.last() {
        Some(first) if status.metadata().contains_key(MAY_NEED_TLS) => {
            format!("{first}; if the server uses TLS, begin the endpoint with https://")
        }
        Some(first) => first.to_string(),
        None if status.message().is_empty() => status.code().to_string(),
        None => status.message().to_owned(),
    }
}

/// A problem with a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The configuration has no endpoint.
    #[error("the configuration has no endpoint")]
    NoEndpoints,
    /// An endpoint is not a valid address.
    #[error("`{0}` is not a valid endpoint: use `http://host:port` or `https://host:port`")]
    Endpoint(String),
    /// The client cannot use TLS. Either an endpoint requires TLS while the feature `tls` is off,
    /// or a certificate or key is unusable. Contains the reason.
    #[error("{0}")]
    Tls(String),
    /// The name is not valid for a store.
    #[error("`{0}` is not a valid name of a store")]
    Store(String),
    /// A duration in the configuration is zero. Contains the name of the setting.
    #[error("{0} must not be zero")]
    Zero(&'static str),
}
