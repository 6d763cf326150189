//! Holds calls back while their replica is not ready for them after its start.
//!
//! A member must never show less than it has shown, and must not check a call against outdated
//! users. If the replica does not get ready in time, the call is refused. It then had no effect, so
//! `routing` or the client can repeat it elsewhere.

use std::pin::pin;

use conclave_api::errors::EtcdError;
use conclave_backend::{ServedStore, Stage, Standing};
use conclave_catalog::DEFAULT;
use conclave_services::ServiceContext;
use conclave_services::methods::{Method, Server};
use http::HeaderMap;
use tokio::time::{Duration, Instant, sleep, timeout};
use tonic::Status;

use super::last_answers::age_max;
use super::leaderless::requires_leader;
use super::retries::{STARTING, WAIT_MAX, client_tries_others, is_go_client};

/// The metadata with which a client chooses the consistency of a read.
pub(super) const CONSISTENCY: &str = "conclave-consistency";

/// Pause between two checks while a barrier runs. A refusal also takes this long, so that a client
/// with one endpoint does not use up its attempts at once.
pub(super) const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two barriers.
const BARRIER_PAUSE: Duration = Duration::from_millis(10);

/// What a call needs from a replica that has just started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    /// The call uses no state.
    Nothing,
    /// The call accepts any state, but needs the right users.
    Users,
    /// An operator needs the call after the loss of a quorum, and then accepts an old state.
    Rescue,
    /// The call asks about this replica, which must not go back.
    OwnState,
    /// The call uses the store.
    Service,
}

impl Demand {
    pub(super) fn of(method: &Method, headers: &HeaderMap) -> Self {
        let is_stale = || headers.get(CONSISTENCY).is_some_and(|level| level == "stale");
        let name = method.path.rsplit_once('/').unwrap_or_default().1;
        match (method.server, name) {
            (Server::Health, _) => Self::Nothing,
            (Server::Kv, "Range" | "RangeStream" | "Txn") | (_, "Status" | "MemberList")
                if is_stale() =>
            {
                Self::Users
            }
            (Server::Console, "Keys" | "History")
            | (_, "Snapshot" | "MemberList" | "Alarm" | "AuthStatus") => Self::Rescue,
            (Server::Console, _) => Self::Users,
            (_, "Status" | "Hash" | "HashKV" | "Defragment") => Self::OwnState,
            _ => Self::Service,
        }
    }

    /// `is_repeated` says whether a refused call goes to another replica.
    fn is_met(self, Standing { stage, is_alone, is_behind }: Standing, is_repeated: bool) -> bool {
        let needed = match self {
            Self::Nothing => Stage::UsersUndecided,
            Self::Users => Stage::Undecided,
            Self::Rescue if is_alone => Stage::Undecided,
            // If the replica is far behind, a write would time out, and no client would repeat it.
            Self::Service if is_repeated && !is_alone => Stage::Current,
            // Before its start, the member may have forwarded the call to a newer replica.
            Self::OwnState if is_repeated && !is_alone && !is_behind => Stage::Current,
            Self::Rescue | Self::OwnState | Self::Service => Stage::Replayed,
        };
        stage >= needed
    }
}

/// A call, and the replica at which it has arrived.
pub(super) struct Arrival<'a> {
    pub(super) context: &'a ServiceContext,
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
}

impl Arrival<'_> {
    pub(super) fn is_too_early(&self) -> bool {
        self.lacks_role() || self.lacks_state(Duration::ZERO)
    }

    /// Waits until the replica can serve the call.
    pub(super) async fn wait(&self, request_timeout: Duration) -> Result<(), Status> {
        let began = Instant::now();
        let can_move = self.is_repeated() && self.demand() >= Demand::OwnState;
        let mut caught_up = pin!(async {
            loop {
                match self.context.read_barrier().await {
                    Ok(()) if !self.lacks_role() => return Ok(()),
                    Err(EtcdError::Stopped) => return Err(EtcdError::Stopped.into()),
                    _ => sleep(BARRIER_PAUSE).await,
                }
            }
        });
        loop {
            if let Ok(outcome) = timeout(CHECK_PAUSE, &mut caught_up).await {
                return outcome;
            }
            if !self.lacks_role() && !self.lacks_state(began.elapsed()) {
                return Ok(());
            }
            let Standing { is_behind, is_alone, .. } = self.backend().standing();
            // `routing` sends a stream of requests only once.
            let is_resent = self.method.takes_one_message() || is_go_client(self.headers);
            let patience = if can_move && is_behind && is_resent {
                Duration::ZERO
            } else if can_move || !self.method.is_list() && (is_alone || self.lacks_role()) {
                WAIT_MAX
            } else {
                request_timeout
            };
            if began.elapsed() >= patience {
                return Err(Status::unavailable(STARTING));
            }
        }
    }

    fn backend(&self) -> &dyn ServedStore {
        &*self.context.backend
    }

    fn demand(&self) -> Demand {
        Demand::of(self.method, self.headers)
    }

    /// `routing` repeats calls only in a named store.
    fn is_repeated(&self) -> bool {
        self.backend().store_id() != DEFAULT.0
            || client_tries_others(Some(self.method), self.headers)
    }

    fn lacks_role(&self) -> bool {
        let (backend, method) = (self.backend(), self.method);
        // Operators need these calls to find out why a member does not join.
        let is_diagnosis = || {
            method.server == Server::Health
                || ["/Status", "Console/Now", "Console/Caller"]
                    .iter()
                    .any(|end| method.path.ends_with(end))
        };
        (backend.is_joining() && !is_diagnosis())
            || (requires_leader(self.headers) && backend.awaits_first_leader())
            // The permission for a watch is checked only once, so the users must not be outdated.
            || (method.server == Server::Watch && backend.awaits_first_barrier())
    }

    fn lacks_state(&self, waited: Duration) -> bool {
        let backend = self.backend();
        let standing = backend.standing();
        if standing.stage < Stage::Current && !self.demand().is_met(standing, self.is_repeated()) {
            return true;
        }
        let Some(age_max) = age_max(self.headers) else { return false };
        // The service refuses such a call with the error that the client has asked for.
        let is_refused = || requires_leader(self.headers) && backend.is_leaderless();
        backend.state_age().is_none_or(|age| age >= age_max + waited) && !is_refused()
    }
}
