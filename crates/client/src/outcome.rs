//! Interprets the error of a failed attempt. The rules are the same for all methods.

use std::error::Error as _;

use conclave_api::errors::EtcdError;
use tonic::{Code, ConnectError, Status};

use crate::error::Error;

/// Prefixes of the server messages that mean "the request was applied, but its answer is lost". The
/// second prefix is for transactions over several stores, and the third for changes of a store.
const APPLIED: [&str; 3] = [
    "etcdserver: request was applied at revision",
    "etcdserver: the transaction was applied",
    "etcdserver: the catalog has recorded",
];
/// The message of a server that no longer knows the outcome of a request.
const FORGOTTEN: &str = "etcdserver: request is older than the outcomes kept for this client";

/// The error messages for a full disk, either on the answering member or on other members. The
/// answering member does not check whether an earlier attempt of the same request was applied. So
/// the request may have had an effect despite the error.
const DISK_FULL: [&str; 2] = [
    "etcdserver: no space left on the member's disk",
    "etcdserver: no space left on the disks of other members",
];

/// Whether a member refused a request because a disk is full.
pub(crate) fn is_disk_full(status: &Status) -> bool {
    DISK_FULL.contains(&status.message())
}

/// What a failed attempt means for its request.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The server's final answer. Another attempt would get the same answer.
    Final(Error),
    /// The request had no effect, and another attempt or endpoint can succeed.
    NoEffect,
    /// It is unknown whether the servers have applied the request, or will still apply it.
    Unknown,
}

/// Interprets the error of an attempt.
pub(crate) fn judge(status: &Status) -> Verdict {
    if was_never_sent(status) {
        return Verdict::NoEffect;
    }
    // If `source()` is set, the status was created locally from a connection error. A status from
    // the server has no `source()`.
    if status.source().is_some() {
        return Verdict::Unknown;
    }
    if let Some(error) = EtcdError::from_text(status.message()) {
        return match error {
            EtcdError::NoLeader
            | EtcdError::TooManyRequests
            | EtcdError::NotSupportedForLearner => Verdict::NoEffect,
            // Use the code from the `EtcdError` table, not the received code. etcd sends some of
            // these errors with the code `Unknown`.
            _ if is_open(Code::from_i32(error.code() as i32)) => Verdict::Unknown,
            _ => Verdict::Final(Error::Refused(error)),
        };
    }
    match status.code() {
        _ if is_disk_full(status) => Verdict::Final(Error::Answered {
            code: Code::ResourceExhausted,
            message: status.message().to_owned(),
        }),
        code if is_open(code) => Verdict::Unknown,
        // Conclave answers with this code if a transaction over several stores certainly had no
        // effect, for example because its keys stayed locked. No other request gets this code.
        Code::Aborted => Verdict::NoEffect,
        Code::AlreadyExists if APPLIED.iter().any(|text| status.message().starts_with(text)) => {
            Verdict::Final(Error::AnswerLost(status.message().to_owned()))
        }
        Code::FailedPrecondition if status.message() == FORGOTTEN => {
            Verdict::Final(Error::OutcomeUnknown { last: Some(Box::new(status.clone())) })
        }
        code => Verdict::Final(Error::Answered { code, message: status.message().to_owned() }),
    }
}

/// Whether a server may have applied a request that failed with this code. The error can come from
/// the server or from gRPC itself.
fn is_open(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal
    )
}

/// Whether the request was never sent, because there was no connection.
fn was_never_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(status: &Status) -> String {
        match judge(status) {
            Verdict::Final(error) => error.to_string(),
            Verdict::NoEffect => "no effect".to_owned(),
            Verdict::Unknown => "unknown".to_owned(),
        }
    }

    #[test]
    fn a_refusal_is_final() {
        assert_eq!(word(&EtcdError::EmptyKey.into()), "refused: etcdserver: key is not provided");
        assert_eq!(word(&Status::unimplemented("")), "refused:  (Unimplemented)");
        for text in DISK_FULL {
            let full = format!("refused: {text} (ResourceExhausted)");
            assert_eq!(word(&Status::unavailable(text)), full);
        }
        for refusal in [EtcdError::NoSpace, EtcdError::MemberNotEnoughStarted] {
            assert_eq!(word(&refusal.into()), format!("refused: {refusal}"));
        }
    }

    #[test]
    fn errors_without_effect_allow_another_attempt() {
        for error in
            [EtcdError::NoLeader, EtcdError::TooManyRequests, EtcdError::NotSupportedForLearner]
        {
            assert_eq!(word(&error.into()), "no effect");
        }
        assert_eq!(word(&Status::aborted("the keys stayed locked")), "no effect");
        let mut never_sent = Status::unavailable("tcp connect error");
        never_sent.set_source(std::sync::Arc::new(ConnectError("refused".into())));
        assert_eq!(word(&never_sent), "no effect");
    }

    #[test]
    fn a_lost_answer_leaves_the_outcome_unknown() {
        for error in [
            EtcdError::Timeout,
            EtcdError::TimeoutDueToLeaderFail,
            EtcdError::Stopped,
            EtcdError::LeaderChanged,
            EtcdError::Canceled,
            EtcdError::DeadlineExceeded,
        ] {
            assert_eq!(word(&error.into()), "unknown", "{error}");
        }
        // If the connection broke, the outcome is unknown, regardless of the gRPC status code.
        let mut broken = Status::new(Code::InvalidArgument, "");
        broken.set_source(std::sync::Arc::new(std::fmt::Error));
        assert_eq!(word(&broken), "unknown");
        assert_eq!(word(&Status::unknown("raft proposal dropped")), "unknown");
    }

    #[test]
    fn answers_to_repeated_requests_are_final() {
        for applied in APPLIED {
            let lost = Status::already_exists(format!("{applied} …"));
            assert!(matches!(judge(&lost), Verdict::Final(Error::AnswerLost(_))));
        }
        let forgotten = Status::failed_precondition(FORGOTTEN);
        assert!(matches!(judge(&forgotten), Verdict::Final(Error::OutcomeUnknown { .. })));
    }
}
