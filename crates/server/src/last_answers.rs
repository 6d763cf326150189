//! Keeps the weak reads of this member's clients from going back when another replica serves them.
//!
//! For example, a member forwards calls while its own replica starts, and then serves them itself.
//! Its replica may still lack what the other one has shown. Each read therefore carries the time
//! since a *different* replica last answered. The serving replica must have passed a read barrier
//! that began within this time. That costs one barrier for each change of the replica.

use std::collections::HashMap;
use std::time::Duration;

use conclave_backend::ServedStore;
use conclave_catalog::STORES_MAX;
use conclave_services::methods::Method;
use http::header::{HeaderMap, HeaderName};
use parking_lot::RwLock;
use tokio::time::Instant;

use super::early_calls::Demand;

/// The metadata with that time, in microseconds.
const AGE_MAX: HeaderName = HeaderName::from_static("conclave-barrier-within");

/// The maximum age of the barrier that a call needs.
pub(super) fn age_max(headers: &HeaderMap) -> Option<Duration> {
    headers.get(AGE_MAX)?.to_str().ok()?.parse().ok().map(Duration::from_micros)
}

/// Whether a call can show a revision without a barrier of its own, and must not go back.
pub(super) fn can_go_back(method: &Method, headers: &HeaderMap) -> bool {
    ["/Range", "/RangeStream", "/Txn", "/Status"].iter().any(|end| method.path.ends_with(end))
        && Demand::of(method, headers) > Demand::Users
}

#[derive(Clone, Copy)]
struct Last {
    member: u64,
    answered: Instant,
    /// The time of the last answer of any other member.
    others_answered: Instant,
}

impl Last {
    fn of_others_than(self, member: u64) -> Instant {
        if self.member == member { self.others_answered } else { self.answered }
    }
}

/// The last answer for each store. A store that this member serves itself has no entry.
#[derive(Default)]
pub(super) struct LastAnswers(RwLock<HashMap<String, Last>>);

impl LastAnswers {
    /// Prepares a read for another member. Without an entry, this member may just have answered.
    pub(super) fn mark_forwarded(&self, store: &str, member: u64, headers: &mut HeaderMap) {
        let last = self.0.read().get(store).map(|last| last.of_others_than(member));
        mark(headers, last.map_or(Duration::ZERO, |time| time.elapsed()));
    }

    /// Prepares any call for this member's own replica.
    pub(super) fn mark_local(
        &self,
        store: &str,
        own: &dyn ServedStore,
        method: &Method,
        headers: &mut HeaderMap,
    ) {
        if !self.0.read().contains_key(store) {
            return;
        }
        let mut all = self.0.write();
        let Some(last) = all.get_mut(store) else { return };
        let member = own.identity().member_id;
        let others_answered = last.of_others_than(member);
        *last = Last { member, answered: Instant::now(), others_answered };
        let age_max = others_answered.elapsed();
        if own.state_age().is_some_and(|age| age < age_max) {
            all.remove(store);
        } else if can_go_back(method, headers) {
            mark(headers, age_max);
        }
    }

    /// Records that another member has answered a call that was sent at `sent`.
    pub(super) fn record(&self, store: &str, member: u64, sent: Instant) {
        let mut all = self.0.write();
        let answered = Instant::now();
        if let Some(last) = all.get_mut(store) {
            *last = Last { member, answered, others_answered: last.of_others_than(member) };
            return;
        }
        // The deletion of a store does not remove its entry.
        if all.len() >= 2 * STORES_MAX {
            all.clear();
        }
        all.insert(store.to_owned(), Last { member, answered, others_answered: sent });
    }
}

fn mark(headers: &mut HeaderMap, age_max: Duration) {
    headers.insert(AGE_MAX, u64::try_from(age_max.as_micros()).unwrap_or(u64::MAX).into());
}
