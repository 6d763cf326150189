//! Chooses errors after which clients try again.
//!
//! etcd opens its client port only when it is ready, so its clients use other members meanwhile. A
//! Conclave member accepts connections earlier, and etcd's Go client has strict rules for errors:
//!
//! - It repeats a write or a login only after the error [`NO_CONNECTION`].
//! - It opens a watch again only after the codes `Unavailable` and `Internal`, but never after the
//!   error "no leader".
//! - It never repeats a `RangeStream`.
//! - It logs in before it opens a watch. Any of etcd's errors in this login ends the watch.

use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_services::methods::{Method, Server};
use http::{HeaderMap, Response};
use tonic::body::Body;
use tonic::{Code, Status};

/// Maximum time that a call waits for this member, if its sender can then try another member. The
/// limit is shorter than the usual timeouts of clients.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);

/// The error of a member whose replica has not reached its leader since the start.
pub(super) const STARTING: &str =
    "etcdserver: this member has not reached the leader since its start";
/// The error of a member whose catalog has not been up to date since the start.
pub(super) const NO_CATALOG: &str =
    "etcdserver: this member does not know yet which store the request may use";
/// The error of a member that reaches no replica with a quorum.
pub(super) const CUT_OFF: &str = "etcdserver: this member does not reach a quorum";

/// The error of a member that cannot read its catalog.
pub(super) const DAMAGED_CATALOG: &str = "etcdserver: the catalog of this member is damaged: start a member that has an intact one, or \
     restore the cluster; see docs/operations/damage.md";
/// The start of the error of a member that has found no replica for a call, for example because the
/// member stops. The name of the store follows.
const NOT_SERVED: &str = "etcdserver: this member does not serve the store ";
/// The text that tells the Go client that a call has reached no server.
const NO_CONNECTION: &str = "there is no connection available";
/// The metadata with the text that [`NO_CONNECTION`] has replaced.
const REASON: &str = "conclave-reason";
/// The metadata that names the limit which has refused a call.
const LIMIT: &str = "conclave-limit";

/// Whether a member has refused a call because it is starting, is cut off, or has found no replica.
pub(super) fn had_no_effect(status: &Status) -> bool {
    [STARTING, NO_CATALOG, DAMAGED_CATALOG, CUT_OFF].contains(&status.message())
        || status.message().starts_with(NOT_SERVED)
}

/// Whether a call comes from etcd's Go client.
pub(super) fn is_go_client(headers: &HeaderMap) -> bool {
    headers.contains_key("client-api-version")
}

/// Replaces an error if the Go client would give up, although it can safely repeat the call.
pub(super) fn for_go_client(method: &Method, response: Response<Body>) -> Response<Body> {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let opens_watch = method.server == Server::Watch || method.path.ends_with("/Authenticate");
    let is_temporary = match EtcdError::from_text(status.message()) {
        // The client has asked for this error.
        Some(EtcdError::NoLeader) => false,
        Some(EtcdError::TooManyRequests) => true,
        _ => status.code() == Code::Unavailable,
    };
    if !(had_no_effect(&status) || opens_watch && is_temporary) {
        return response;
    }
    let mut repeatable = Status::unavailable(NO_CONNECTION);
    if let Ok(reason) = status.message().parse() {
        repeatable.metadata_mut().insert(REASON, reason);
    }
    if let Some(limit) = status.metadata().get(LIMIT) {
        repeatable.metadata_mut().insert(LIMIT, limit.clone());
    }
    repeatable.into_http()
}

#[cfg(test)]
mod tests {
    use conclave_backend::StoreError;
    use conclave_services::methods::{METHODS, find};

    use super::*;

    fn is_repeated(path: &str, status: Status) -> bool {
        let response = for_go_client(&METHODS[find(path).unwrap()], status.into_http());
        Status::from_header_map(response.headers()).unwrap().message() == NO_CONNECTION
    }

    #[test]
    fn a_write_is_repeated_only_if_it_had_no_effect() {
        let put = "/etcdserverpb.KV/Put";
        assert!(is_repeated(put, Status::unavailable(STARTING)));
        assert!(is_repeated(put, StoreError::NotServed("red".to_owned()).into()));
        assert!(!is_repeated(put, Status::unavailable(super::super::forwarding::LOST)));
        assert!(EtcdError::ALL.iter().all(|error| !is_repeated(put, (*error).into())));
    }

    #[test]
    fn a_login_is_repeated_after_temporary_errors() {
        use EtcdError::*;
        let login = |error: EtcdError| is_repeated("/etcdserverpb.Auth/Authenticate", error.into());
        assert!([Stopped, Timeout, TimeoutDueToLeaderFail, TooManyRequests].into_iter().all(login));
        assert!(![AuthFailed, AuthNotEnabled, NoLeader].into_iter().any(login));
    }
}
