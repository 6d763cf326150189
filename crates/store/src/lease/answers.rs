//! Answers requests about leases on the leader, even if it is behind with applying.
//!
//! A follower can have acknowledged a grant or a revocation that the leader has not applied yet.
//! Until it has, the leader answers only for the leases that it knows and that no unapplied entry
//! can end.

use conclave_consensus::{Kind, Time};
use conclave_kv::{Endangered, Renewal};
use conclave_replica::boot_time;
use tokio::time::timeout;

use super::{
    Leases,
    wire::{GONE, LATER, LeaseAnswer, PeerRequest},
};

impl Leases {
    /// Answers a request about leases if this member is the leader. Otherwise, the answer is empty.
    pub(super) async fn answer_as_leader(&self, request: &PeerRequest) -> LeaseAnswer {
        let asked = boot_time();
        if let Some(leadership) = &mut *self.deadlines.leadership.lock() {
            request.renew.iter().for_each(|id| leadership.keeper.renewal_arrived(asked, *id));
        }
        let answer = self.confirm_and_answer(request, asked).await.unwrap_or_default();
        let renewed = answer.renewed.iter().filter(|seconds| **seconds >= 0).count();
        self.deadlines.counts.renewed.add(renewed as u64);
        if answer.renewed.contains(&LATER) {
            // Wake the keeper's task. The renewal may have to wait until that task has cleared the
            // lease's checkpoint (its recorded remaining time).
            self.deadlines.wake_up.notify_one();
        }
        answer
    }

    async fn confirm_and_answer(&self, request: &PeerRequest, asked: Time) -> Option<LeaseAnswer> {
        if !request.left.is_empty() {
            return if self.confirm().await { self.look_up(request, asked, None) } else { None };
        }
        let barrier = self.group.handle.unapplied_at_barrier(self.group.id());
        let unapplied = timeout(self.request_timeout, barrier).await.ok()?.ok()?;
        if unapplied.is_empty() {
            return self.look_up(request, asked, None);
        }
        let mut endangered = Endangered::default();
        for entry in unapplied.iter().flatten().filter(|entry| entry.kind == Kind::Command) {
            endangered.add(&entry.payload);
        }
        drop(unapplied);
        let early = self.look_up(request, asked, Some(&endangered))?;
        if !early.renewed.contains(&LATER) {
            return Some(early);
        }
        // An answer is useless after an election timeout. A lease that is in doubt must not use up
        // this time if other leases of the request have their answer.
        let has_answers = early.renewed.iter().any(|seconds| *seconds != LATER);
        let patience = self.election_timeout / if has_answers { 2 } else { 1 };
        let age = boot_time().since(asked);
        let has_applied = timeout(patience.saturating_sub(age), self.confirm()).await == Ok(true);
        self.look_up(request, asked, (!has_applied).then_some(&endangered))
    }

    /// Call this after a barrier that began after `asked` is confirmed. `endangered` is `None` if
    /// the entries of this barrier are applied.
    fn look_up(
        &self,
        request: &PeerRequest,
        asked: Time,
        endangered: Option<&Endangered>,
    ) -> Option<LeaseAnswer> {
        let mut leadership = self.deadlines.leadership.lock();
        let now = boot_time();
        let current = leadership.as_mut().filter(|leadership| self.leads_in(leadership.ballot))?;
        let lessor = current.keeper.answering(asked, now)?;
        let renewals = request.renew.iter().map(|id| match (lessor.renew(now, *id), endangered) {
            (_, Some(endangered)) if endangered.contains(*id) => LATER,
            (Renewal::Renewed { ttl_seconds }, _) => ttl_seconds,
            (Renewal::Unknown, None) => GONE,
            (Renewal::Unknown | Renewal::Later, _) => LATER,
        });
        let renewed = renewals.collect();
        let left = request.left.iter().map(|id| lessor.left_seconds(now, *id).unwrap_or(GONE));
        Some(LeaseAnswer { renewed, left: left.collect() })
    }
}
