//! Answers `/readyz?rollout`, the readiness probe of the Helm chart.
//!
//! Kubernetes cannot ask the cluster before it ends a pod. It only looks at which pods are ready.
//! So the probe fails in two more cases than `/readyz`:
//!
//! - This member is sick, and most members are fit. Kubernetes then evicts no other pod.
//! - This member has restarted, and the *next* member must not stop. A StatefulSet restarts its
//!   pods from the highest number down, so the next member after `db-2` is `db-1`. The rollout then
//!   waits.
//!
//! # Invariants
//! 1. A member waits only for a next member that has been ready since the two first met. After a
//!    start of all members, nobody waits, and the member with the number 0 never does.
//! 2. A wait that has ended never begins again, so a fit member never leaves a load balancer.

use std::{sync::Arc, time::Duration};

use conclave_api::etcdserverpb::Member;
use conclave_catalog::safety::{Danger, Plan, label};
use conclave_store::replicated::NodeParts;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use crate::{census::CensusTaker, fitness::Fitness, readiness::Readiness};

/// The pause between two censuses is the election timeout, but not less than this.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// A new process needs this many pauses to notice that its machine is still sick.
const OBSERVED_PAUSES: u32 = 15;
/// The next member counts as down if it has been silent for this many pauses.
const SILENT_PAUSES: u32 = 3;
/// The pause between two looks at the last report of the next member.
const LOOK_PAUSE: Duration = Duration::from_millis(250);

/// Whether a rollout may go on after this member's start.
#[derive(Clone, Debug, Default)]
pub(crate) enum Turn {
    #[default]
    Unchecked,
    /// The text says why.
    Held(String),
    Passed,
}

/// Decides whether Kubernetes may count this member as ready.
pub(crate) struct Rollout {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) census: Arc<CensusTaker>,
    pub(crate) turn: Mutex<Turn>,
    /// Outside Kubernetes nobody asks, so the member takes no census.
    pub(crate) asked: Notify,
}

impl Rollout {
    /// Why the probe fails.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.asked.notify_one();
        if let Some(reason) = self.fitness.sickness_among_fit_members() {
            return Some(format!("this member is sick: {reason}"));
        }
        match &*self.turn.lock() {
            Turn::Unchecked => Some("this member has just started".to_owned()),
            Turn::Held(reason) => Some(reason.clone()),
            Turn::Passed => None,
        }
    }

    /// Runs until the rollout may go on.
    pub(crate) async fn run(self: Arc<Self>) {
        let started = Instant::now();
        if let Some(next) = self.next_in_rollout().await {
            self.asked.notified().await;
            tokio::select! {
                () = self.until_may_stop(&next, started) => {}
                () = self.until_stopped(&next) => {}
            }
        }
        *self.turn.lock() = Turn::Passed;
    }

    /// Waits until this member is ready. Returns the next member, unless that one is starting too.
    async fn next_in_rollout(&self) -> Option<Member> {
        loop {
            let next = self.next_member();
            if next.as_ref().and_then(|next| self.fitness.is_ready(next.id)) == Some(false) {
                return None;
            }
            if self.readiness.was_ready() {
                return next;
            }
            sleep(LOOK_PAUSE).await;
        }
    }

    async fn until_may_stop(&self, next: &Member, started: Instant) {
        let pause = self.node.config.election_timeout.max(PAUSE_MIN);
        sleep_until(started + OBSERVED_PAUSES * pause).await;
        while let Some(reason) = self.reason_to_stay(next).await {
            *self.turn.lock() = Turn::Held(reason);
            sleep(pause).await;
        }
    }

    /// A member that is down or starts again holds the rollout itself.
    async fn until_stopped(&self, next: &Member) {
        let silence_max = SILENT_PAUSES * self.node.config.election_timeout.max(PAUSE_MIN);
        let mut heard_at = Instant::now();
        let mut first_start = None;
        while heard_at.elapsed() < silence_max {
            if let Some(start) = self.fitness.start_of(next.id) {
                let has_restarted = *first_start.get_or_insert(start) != start;
                if has_restarted || self.fitness.is_ready(next.id) == Some(false) {
                    return;
                }
                heard_at = Instant::now();
            }
            sleep(LOOK_PAUSE).await;
        }
    }

    fn next_member(&self) -> Option<Member> {
        let name = next_name(&self.node.config.name)?;
        self.node.members.list().into_iter().find(|member| member.name == name)
    }

    /// Why a member must not stop. A store that can never have a quorum again has nothing to lose.
    async fn reason_to_stay(&self, member: &Member) -> Option<String> {
        let census = self.census.take(None).await;
        let mut dangers = census.endangered(Plan::Stop(&[member.id])).into_iter();
        let Danger { store, cause } =
            dangers.find(|danger| danger.cause.blocks() && !danger.store.is_dead())?;
        Some(format!(
            "{} must not stop next, because {} {}: see `conclave status`",
            member.name,
            label(&store.name, store.group, store.is_deleted),
            cause.text()
        ))
    }
}

/// The pod that a StatefulSet restarts after this one.
fn next_name(name: &str) -> Option<String> {
    let (set, number) = name.rsplit_once('-')?;
    Some(format!("{set}-{}", number.parse::<u32>().ok()?.checked_sub(1)?))
}
