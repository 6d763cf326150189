//! Decides for each call whether this member serves it, forwards it, lets it wait, or refuses it.
//!
//! [`decide`] is pure. `trip` and `arrival` collect its inputs, and carry out its result.
//!
//! # Invariants
//! 1. A call moves only to a replica that is known to be better.
//! 2. Without a way to serve it, a call waits, and ends as it would in etcd.
//! 3. A call is refused early only if its sender then tries another member, or has asked for it
//!    with `hasleader`. A refused call has no effect.

#[cfg(test)]
mod tests;

use std::sync::LazyLock;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_backend::fitness::{Grade, Route, Verdicts};
use conclave_backend::{Stage, Standing};
use conclave_catalog::DEFAULT;
use conclave_services::CONSISTENCY;
use conclave_services::methods::{Demand, Method};
use http::HeaderMap;
use tonic::Status;

use super::arrival::CHECK_PAUSE;
use super::leaderless::requires_leader;
use super::retries::{CUT_OFF, NO_CATALOG, STARTING, WAIT_MAX, is_go_client};

/// If the fit replicas have not taken a call for this long, the unfit ones get it too.
const LAST_RESORT_AFTER: Duration = Duration::from_secs(1);

/// Who has sent a call, which says what happens after a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// etcd's Go client repeats the call at its next endpoint.
    Go,
    /// Another member repeats the call at its next replica.
    Member,
    /// The sender may give up for good.
    Other,
}

impl Sender {
    /// The sender of a client's call. The Go client never repeats a list.
    pub(super) fn of(method: Option<&Method>, headers: &HeaderMap) -> Self {
        if is_go_client(headers) && !method.is_some_and(Method::is_list) {
            Self::Go
        } else {
            Self::Other
        }
    }
}

/// What the decision needs to know about a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) demand: Demand,
    pub(super) sender: Sender,
    pub(super) requires_leader: bool,
    /// Whether a replica has served this stream or this wait for a turn.
    pub(super) has_begun: bool,
    /// Whether this is a stream in which no request waits for its answer.
    pub(super) is_idle: bool,
    /// The time before a member that is cut off refuses the call. See `repeats`.
    pub(super) pause: Duration,
}

impl Call {
    pub(super) fn new(method: &Method, headers: &HeaderMap, sender: Sender) -> Self {
        let can_be_stale = matches!(
            method.demand,
            Demand::Members | Demand::Report | Demand::Read | Demand::ReadOrLog
        );
        let is_stale = can_be_stale && headers.get(CONSISTENCY).is_some_and(|it| it == "stale");
        Self {
            demand: if is_stale { Demand::Users } else { method.demand },
            requires_leader: requires_leader(headers),
            ..Self::of_any_method(sender)
        }
    }

    /// A call whose store is not known yet.
    pub(super) fn of_any_method(sender: Sender) -> Self {
        Self {
            demand: Demand::Log,
            sender,
            requires_leader: false,
            has_begun: false,
            is_idle: false,
            pause: Duration::ZERO,
        }
    }

    /// Whether another replica may serve the call although this member has one.
    pub(super) fn can_move(&self, store: u64) -> bool {
        self.demand > Demand::Report || self.demand == Demand::Report && store != DEFAULT.0
    }
}

/// This member's replica, as it appears to one call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Own {
    pub(super) grade: Grade,
    pub(super) standing: Standing,
    pub(super) is_learner: bool,
    /// Whether `hasleader` is met. A replica that reaches its leader badly counts as cut off.
    pub(super) has_leader: bool,
    /// Whether the replica does not know yet how it must treat the call.
    pub(super) lacks_role: bool,
    /// Whether the replica lacks a revision that the client's member has shown. See `floors`.
    pub(super) is_below_floor: bool,
    /// False if the member may have shown more before its start.
    pub(super) knows_floor: bool,
    pub(super) knows_token: bool,
    /// Whether the replica has passed a barrier that began after the call had arrived.
    pub(super) has_passed_barrier: bool,
}

/// The replicas of a call's store.
pub(super) struct View<'a> {
    pub(super) store: u64,
    /// What must be ready before the call goes to any replica.
    pub(super) awaits: Option<Refusal>,
    pub(super) own: Option<Own>,
    /// The members with the other replicas. Can be empty while `own` is fit and not behind.
    pub(super) others: &'a [u64],
    pub(super) verdicts: &'a Verdicts,
    /// Whether this member has not reached the store's leader since its start.
    pub(super) is_new: bool,
    /// Whether the request asks for a weak read. The function decodes the request.
    pub(super) is_weak: &'a dyn Fn() -> bool,
    /// The time since the first attempt that no replica has taken.
    pub(super) failed_for: Option<Duration>,
    pub(super) request_timeout: Duration,
}

/// What happens next to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    /// To the first of these members that takes the call.
    Forward(Vec<u64>),
    /// Decide again later. A call that a replica has stays there.
    Wait,
    Refuse(Refusal),
}

/// Why a call ends without an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// This member's replica is not ready.
    Starting,
    /// This member does not know yet which store the call may use.
    NoCatalog,
    /// No replica has taken the call.
    Unserved,
    /// Another member may reach a quorum.
    CutOff,
    NoLeader,
    Timeout,
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Starting => Self::unavailable(STARTING),
            Refusal::NoCatalog => Self::unavailable(NO_CATALOG),
            Refusal::CutOff => Self::unavailable(CUT_OFF),
            Refusal::NoLeader => EtcdError::NoLeader.into(),
            Refusal::Timeout | Refusal::Unserved => EtcdError::TimeoutDueToConnectionLost.into(),
        }
    }
}

/// Decides about a call that has `waited` for a replica.
pub(super) fn decide(call: &Call, view: &View<'_>, waited: Duration) -> Step {
    let (step, obstacle) = match view.route(call) {
        _ if let Some(obstacle) = view.awaits => (Step::Wait, obstacle),
        Route::Here if !view.is_ready(call) => (Step::Wait, Refusal::Starting),
        Route::Here => (Step::Serve, Refusal::Unserved),
        Route::Elsewhere(members) => (Step::Forward(members), Refusal::Unserved),
        // Links that lose packets count as cut, but a call can still pass them.
        Route::Nowhere if view.own.is_some_and(|own| own.has_passed_barrier) => {
            (Step::Serve, Refusal::Unserved)
        }
        Route::Nowhere => (view.without_quorum(call), Refusal::CutOff),
    };
    if obstacle == Refusal::Unserved && view.failed_for.is_none() {
        return step;
    }
    match view.patience(call, obstacle, &step) {
        Some((limit, refusal)) if waited >= limit => Step::Refuse(refusal),
        _ => step,
    }
}

/// Whether the replicas that this member does not reach, and that are not down, could be a quorum.
pub(super) fn may_have_quorum(verdicts: &Verdicts, others: &[u64], has_own: bool) -> bool {
    let unknown =
        others.iter().filter(|it| !is_reachable(verdicts, it) && !verdicts.down.contains(it));
    2 * unknown.count() > others.len() + usize::from(has_own)
}

fn is_reachable(verdicts: &Verdicts, member: &u64) -> bool {
    verdicts.others.get(member).is_none_or(|grades| grades.node < Grade::CutOff)
}

impl View<'_> {
    /// A view without other members.
    pub(super) fn of(own: Option<Own>, request_timeout: Duration) -> Self {
        static VERDICTS: LazyLock<Verdicts> = LazyLock::new(Verdicts::default);
        Self {
            store: DEFAULT.0,
            awaits: None,
            own,
            others: &[],
            verdicts: &VERDICTS,
            is_new: false,
            is_weak: &|| true,
            failed_for: None,
            request_timeout,
        }
    }

    fn route(&self, call: &Call) -> Route {
        let (store, verdicts, others) = (self.store, self.verdicts, self.others.to_vec());
        let is_last_resort = self.failed_for >= Some(LAST_RESORT_AFTER);
        let Some(own) = self.own else {
            return match verdicts.route_to_any(store, others) {
                Route::Elsewhere(_) if is_last_resort => Route::Elsewhere(self.others.to_vec()),
                route => route,
            };
        };
        if !call.can_move(store) || own.is_learner {
            return Route::Here;
        }
        match own.standing.is_behind {
            // Such a replica serves nothing, so any other one is better.
            true if store != DEFAULT.0 && !others.is_empty() => {
                verdicts.route_to_any(store, others)
            }
            true => verdicts.route(store, Grade::Stuck, others),
            false if is_last_resort && own.grade < Grade::CutOff => Route::Here,
            false => verdicts.route(store, own.grade, others),
        }
    }

    /// Whether this member's replica can serve the call without going back, and with the right
    /// users.
    fn is_ready(&self, call: &Call) -> bool {
        let Some(own) = self.own.filter(|own| !own.lacks_role) else { return false };
        let Standing { stage, is_alone, is_behind } = own.standing;
        let is_repeated = call.sender != Sender::Other || self.store != DEFAULT.0;
        let needed = match call.demand {
            Demand::NoState => Stage::UsersUndecided,
            Demand::Users => Stage::Undecided,
            Demand::Members | Demand::Rescue if is_alone => Stage::Undecided,
            Demand::Members | Demand::Rescue => Stage::Replayed,
            _ if is_alone => Stage::Replayed,
            Demand::OwnState | Demand::Report if is_behind || !is_repeated => Stage::Replayed,
            Demand::OwnLog if !is_repeated => Stage::Replayed,
            // If the replica is far behind, a write would time out, and no client would repeat it.
            _ => Stage::Current,
        };
        let goes_back = match call.demand {
            Demand::Report => own.is_below_floor && call.can_move(self.store),
            Demand::Read | Demand::ReadOrLog => {
                (own.is_below_floor || !own.knows_floor) && (self.is_weak)()
            }
            _ => false,
        };
        own.has_passed_barrier || stage >= needed && !goes_back
    }

    /// What is possible while this member reaches no replica that has a quorum.
    fn without_quorum(&self, call: &Call) -> Step {
        let needs_quorum = match call.demand {
            Demand::Read | Demand::ReadOrLog => !(self.is_weak)(),
            // The refusal of the first request would end the stream before the client has sent it.
            Demand::Events => call.is_idle && !call.has_begun && self.sends_away(call),
            demand => demand >= Demand::Barrier,
        };
        let others = self.others.iter().copied();
        let reachable = Vec::from_iter(others.filter(|member| is_reachable(self.verdicts, member)));
        match self.own {
            None if !needs_quorum && !reachable.is_empty() => Step::Forward(reachable),
            // The links may only be bad.
            None if !self.sends_away(call) => Step::Forward(self.others.to_vec()),
            _ if needs_quorum => Step::Wait,
            Some(own) if self.is_ready(call) && (own.knows_token || call.has_begun) => Step::Serve,
            _ => Step::Wait,
        }
    }

    /// Whether a member without a quorum can expect that the sender finds one elsewhere.
    fn sends_away(&self, call: &Call) -> bool {
        call.sender != Sender::Other
            && may_have_quorum(self.verdicts, self.others, self.own.is_some())
    }

    /// How long a call can wait for an obstacle, and how it ends then. `None` means no limit.
    fn patience(&self, call: &Call, obstacle: Refusal, step: &Step) -> Option<(Duration, Refusal)> {
        let is_cut_off = obstacle == Refusal::CutOff;
        // An etcd that starts accepts no connections, so its clients hear nothing about a quorum.
        let has_lost_quorum = is_cut_off && !self.is_new;
        if call.has_begun && call.demand == Demand::Turn {
            // A waiter whose lease lives on would block the lock. After the timeout of requests,
            // the outcome of its put is known, so the client can repeat the call.
            return (is_cut_off && self.sends_away(call))
                .then_some((self.request_timeout, obstacle));
        }
        if call.requires_leader && has_lost_quorum && !self.own.is_some_and(|own| own.has_leader) {
            // As in etcd, a stream outlives a short time without a leader.
            let limit = if call.has_begun { WAIT_MAX } else { Duration::ZERO };
            return Some((limit, Refusal::NoLeader));
        }
        if is_cut_off && *step != Step::Wait && call.demand != Demand::Events && !call.is_idle {
            return self.failed_for.map(|_| (self.request_timeout, Refusal::Timeout));
        }
        let goes_elsewhere =
            if is_cut_off { self.sends_away(call) } else { call.sender != Sender::Other };
        if goes_elsewhere && (call.has_begun || !call.is_idle) {
            return Some(match obstacle {
                Refusal::CutOff => (call.pause, obstacle),
                _ if call.has_begun => (self.request_timeout, obstacle),
                // Such a replica needs more than a moment.
                _ if self.own.is_some_and(|own| own.standing.is_behind)
                    && self.failed_for.is_none() =>
                {
                    (CHECK_PAUSE, obstacle)
                }
                _ => (WAIT_MAX, obstacle),
            });
        }
        // As in etcd, an open stream is silent until it can go on.
        let is_silent = call.is_idle || call.demand == Demand::Events;
        if is_silent && (call.has_begun || has_lost_quorum) {
            return None;
        }
        Some((self.request_timeout, if has_lost_quorum { Refusal::Timeout } else { obstacle }))
    }
}
