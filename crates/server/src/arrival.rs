//! Looks at this member's replica for one call, and holds the call back until the replica is ready.
//!
//! A member must never show less than it has shown, and must not check a call against outdated
//! users.

use std::pin::pin;

use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_backend::fitness::Grade;
use conclave_services::ServiceContext;
use conclave_services::methods::{Method, Server};
use http::{Extensions, HeaderMap};
use tokio::time::{Duration, Instant, sleep, timeout};
use tonic::Status;

use super::decision::{Call, Own, Sender, Step, View, decide};
use super::floors::age_max;
use super::leaderless::requires_leader;

/// Pause between two decisions about a call that waits.
pub(super) const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two barriers.
const BARRIER_PAUSE: Duration = Duration::from_millis(10);

/// A call, and the replica at which it has arrived.
pub(super) struct Arrival<'a> {
    pub(super) context: &'a ServiceContext,
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
}

impl Arrival<'_> {
    /// The replica, without what only the member of the client needs to know.
    pub(super) fn own(&self) -> Own {
        let backend = &self.context.backend;
        Own {
            grade: Grade::Fit,
            standing: backend.standing(),
            is_learner: backend.is_learner(),
            has_leader: false,
            lacks_role: self.lacks_role(),
            is_below_floor: false,
            knows_floor: true,
            knows_token: true,
            has_passed_barrier: false,
        }
    }

    /// False if the replica needs its leader to check the call's token.
    pub(super) fn knows_token(&self) -> bool {
        let ServiceContext { auth, backend, .. } = self.context;
        match Credentials::read(self.headers, &Extensions::new()) {
            Credentials::Token(token) => {
                !auth.may_be_issued_later(&token, backend.raft().applied_index)
            }
            _ => true,
        }
    }

    /// Decides about a call that this member does not forward.
    pub(super) fn step(&self, sender: Sender, waited: Duration) -> Step {
        let backend = &self.context.backend;
        // The service refuses such a call with the error that the client has asked for.
        let is_refused = || requires_leader(self.headers) && backend.is_leaderless();
        let is_below_floor = age_max(self.headers).is_some_and(|age_max| {
            backend.state_age().is_none_or(|age| age >= age_max + waited) && !is_refused()
        });
        let view = View {
            store: backend.store_id(),
            is_new: backend.awaits_first_leader(),
            ..View::of(Some(Own { is_below_floor, ..self.own() }), self.context.request_timeout)
        };
        decide(&Call::new(self.method, self.headers, sender), &view, waited)
    }

    /// Waits until the replica can serve a call that this member does not forward.
    pub(super) async fn wait(&self, sender: Sender) -> Result<(), Status> {
        let began = Instant::now();
        let mut barrier = pin!(self.pass_barrier());
        loop {
            if let Ok(outcome) = timeout(CHECK_PAUSE, &mut barrier).await {
                return outcome;
            }
            match self.step(sender, began.elapsed()) {
                Step::Serve => return Ok(()),
                Step::Refuse(refusal) => return Err(refusal.into()),
                Step::Wait | Step::Forward(_) => {}
            }
        }
    }

    /// Completes when the replica is ready for each call that has arrived.
    pub(super) async fn pass_barrier(&self) -> Result<(), Status> {
        loop {
            match self.context.read_barrier().await {
                Ok(()) if !self.lacks_role() => return Ok(()),
                Err(EtcdError::Stopped) => return Err(EtcdError::Stopped.into()),
                _ => sleep(BARRIER_PAUSE).await,
            }
        }
    }

    fn lacks_role(&self) -> bool {
        let (backend, method) = (&self.context.backend, self.method);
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
}
