//! Compares the data of all members in the background.
//!
//! All members apply the same log, so they should have the same data. But a bug or a faulty disk
//! can silently corrupt the data of one member. The clients of this member then get wrong answers.
//!
//! The leader regularly runs these steps:
//!
//! 1. The leader writes a *mark* to the log.
//! 2. Each member calculates a checksum of its data at the mark (`checksums`).
//! 3. The leader compares the checksums (`verdict`), and raises the alarm `CORRUPT` for each
//!    member that differs.
//!
//! If the other members prove that a member's data is wrong, the alarm also *fences* that member. A
//! fenced member stops. It starts again only with `--rejoin`, which replaces its data.
//!
//! A large store is compared in several parts, with a new mark for each part (`round`).
//!
//! # Invariants
//! 1. The leader compares only checksums of the same mark and the same format. It skips a member
//!    that has no matching checksum. For example, the member may have received a snapshot since the
//!    mark.
//! 2. The leader raises an alarm only if two consecutive comparisons of the same data have the same
//!    result.
//! 3. After the fenced members have stopped, the others can still elect a leader and commit writes.
//!    An unreachable member may have failed, so the leader cannot rely on it and ignores its
//!    checksum.
//! 4. The alarm never fences the only voter of a cluster, because no other voter has the data.

mod checksums;
mod round;
mod verdict;
mod wire;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{Ballot, Membership, NodeId, Slot, Status};
use conclave_kv::{CHECKSUM_FORMAT, alarms::Alarm, command, feature::Feature};
use conclave_replica::Responder;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

pub use self::wire::PeerRequest;
use conclave_config::Config;
use conclave_membership::{Members, calls, features::Features, group::Group, is_active};

use self::{
    checksums::Checksums,
    round::Round,
    verdict::{Duty, Finding, Findings, duties, judge},
    wire::{Answer, Progress},
};
use crate::storage::DATA;

/// Pause before the leader repeats a comparison, either after a failure or to confirm the result.
const REPEAT_PAUSE: Duration = Duration::from_secs(60);
/// Pause before [`HashChecker::compare_once`] repeats a failed comparison.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Pause before the leader asks a member again for its checksum.
const ASK_PAUSE: Duration = Duration::from_millis(200);
/// Maximum time to wait for one answer from a member.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Maximum time that the leader waits for a member that makes no progress. After that, the leader
/// continues without the member's checksum.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Maximum time that the leader waits for a member's checksum of one part. After that, the leader
/// continues without this checksum. Without this limit, a member whose disk hangs would stop all
/// comparisons.
const CHECKSUM_MAX: Duration = Duration::from_secs(15 * 60);
/// Interval at which a member checks whether an alarm says that its data is wrong.
const FENCE_TICK: Duration = Duration::from_millis(100);

/// Compares this member's data with the data of the other members.
pub struct HashChecker {
    own: NodeId,
    /// Time between two comparisons that this member starts as the leader. `None` disables the
    /// comparisons.
    interval: Option<Duration>,
    group: Group,
    members: Arc<Members>,
    features: Arc<Features>,
    checksums: Checksums,
    /// The time of the last comparison of this member's data, by any leader. Initially, the
    /// member's start time. If this member becomes leader, it starts its first comparison one
    /// interval after this time. So frequent leader changes cannot postpone comparisons forever.
    last: Mutex<Instant>,
    /// The comparison that this member leads, with its ballot and the time of its next step.
    leading: Mutex<Option<(Ballot, Round, Instant)>>,
}

impl HashChecker {
    /// Creates the state of the member `own` for one store.
    pub fn new(
        own: NodeId,
        config: &Config,
        group: Group,
        members: Arc<Members>,
        features: Arc<Features>,
    ) -> Arc<Self> {
        let checksums = Checksums::new(group.clone(), config, None);
        Arc::new(Self::with_checksums(own, config, group, members, features, checksums))
    }

    /// Creates the `HashChecker` for a store other than `default`. The comparison runs only when
    /// you call [`compare_once`](Self::compare_once). `limiter` limits the number of stores that
    /// calculate checksums at the same time.
    pub fn of_store(
        own: NodeId,
        config: &Config,
        group: Group,
        members: Arc<Members>,
        features: Arc<Features>,
        turns: Arc<Semaphore>,
    ) -> Self {
        let checksums = Checksums::new(group.clone(), config, Some(turns));
        Self::with_checksums(own, config, group, members, features, checksums)
    }

    fn with_checksums(
        own: NodeId,
        config: &Config,
        group: Group,
        members: Arc<Members>,
        features: Arc<Features>,
        checksums: Checksums,
    ) -> Self {
        let (interval, last) = (config.corrupt_check_time, Mutex::new(Instant::now()));
        Self { own, interval, group, members, features, checksums, last, leading: Mutex::default() }
    }

    /// Compares the data of the members if this member leads and a check is due. Returns the time
    /// of the next step. Also call it when this member becomes the leader.
    pub async fn step(&self) -> Option<Instant> {
        let (mut role, ballot) = (self.group.role.clone(), self.group.role().ballot);
        tokio::select! {
            biased;
            _ = role.wait_for(|role| !role.serving || role.ballot != ballot) => None,
            due = self.step_in(ballot) => due,
        }
    }

    async fn step_in(&self, ballot: Ballot) -> Option<Instant> {
        let known = self.leading.lock().take().filter(|(earlier, ..)| *earlier == ballot);
        if known.is_none()
            && let Some(status) = self.group.status().await
        {
            // If this member is the only voter, as after `--force-new-cluster`, end its `CORRUPT`
            // alarm. No other voter is left that could prove this member wrong.
            self.change_alarms(ballot, &self.judge_alone(&status.config)).await;
        }
        let interval = self.interval?;
        let (_, mut round, mut due) =
            known.unwrap_or_else(|| (ballot, Round::default(), *self.last.lock() + interval));
        if due <= Instant::now() {
            let mut pause = interval.min(REPEAT_PAUSE);
            let compared = self.compare(ballot, round.after()).await;
            if compared.is_none() && round.add_failure() {
                pause = interval;
            }
            if let Some((findings, last_key)) = compared
                && let Some(findings) = round.add(findings, last_key)
            {
                if !self.change_alarms(ballot, &findings).await {
                    round = Round::default();
                } else if round.is_at_begin() {
                    let equal =
                        findings.values().filter(|finding| **finding == Finding::Agrees).count();
                    if equal > 1 {
                        tracing::info!(equal, "compared the data of the members");
                    }
                    pause = interval;
                } else {
                    pause = Duration::ZERO;
                }
            }
            due = Instant::now() + pause;
        }
        *self.leading.lock() = Some((ballot, round, due));
        Some(due)
    }

    /// Compares all data once, but stops at the first part in which a member has wrong data.
    /// Returns the members with wrong data. The caller must replace the replicas of these members.
    /// For all other members, raises or ends alarms as needed. Returns `None` if the comparison has
    /// failed.
    ///
    /// Call this only while this member leads in `ballot`, and drop the future when this leadership
    /// ends.
    pub async fn compare_once(&self, ballot: Ballot) -> Option<Vec<NodeId>> {
        let mut round = Round::default();
        loop {
            let Some((findings, last_key)) = self.compare(ballot, round.after()).await else {
                if round.add_failure() {
                    return None;
                }
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let Some(mut findings) = round.add(findings, last_key) else {
                // The findings count only if two attempts agree. Limit the number of attempts,
                // because they may never agree.
                if round.add_failure() {
                    return None;
                }
                continue;
            };
            let wrong = findings.extract_if(.., |_, finding| *finding == Finding::Wrong);
            let wrong: Vec<NodeId> = wrong.map(|(node, _)| node).collect();
            if !self.change_alarms(ballot, &findings).await {
                return None;
            }
            if !wrong.is_empty() || round.is_at_begin() {
                return Some(wrong);
            }
        }
    }

    /// Compares the part of the data that begins after the key `after`. Also returns the last key
    /// of the part, if there are more keys. Returns `None` if this member no longer leads, or has
    /// no checksum.
    async fn compare(&self, ballot: Ballot, after: &Bytes) -> Option<(Findings, Option<Bytes>)> {
        *self.last.lock() = Instant::now();
        let config = self.group.status().await?.config;
        if config.nodes.len() == 1 {
            return Some((self.judge_alone(&config), None));
        }
        self.group.execute_in(ballot, command::mark()).await.ok()?;
        let mark = self.group.reader.last_mark()?;
        let ask = |node| async move { Some((node, self.checksum_of(node, mark, after).await?)) };
        let checksums: BTreeMap<_, _> =
            join_all(config.nodes.into_values().map(ask)).await.into_iter().flatten().collect();
        // Read the membership again, because it may have changed while the members calculated their
        // checksums.
        let Status { replica, config, progress, .. } = self.group.status().await?;
        let is_active = |other| is_active(replica, &progress, other);
        let findings = judge(&config, self.own, is_active, &checksums);
        let different = findings.iter().filter(|(_, finding)| **finding != Finding::Agrees);
        let different: Vec<_> = different.map(|(node, _)| self.name(*node)).collect();
        if !different.is_empty() {
            let (members, different) = (checksums.len(), different.join(", "));
            let group = self.group.id();
            tracing::warn!(%group, members, different, "members have different data");
        }
        Some((findings, self.checksums.last_key(mark)?))
    }

    /// Judges this member without the others. If it is the only voter, the finding is
    /// [`Finding::Agrees`]. If there are other voters, there are no findings.
    fn judge_alone(&self, membership: &Membership) -> Findings {
        judge(membership, self.own, |_| true, &BTreeMap::from([(self.own, 0)]))
    }

    /// The checksum of a member for the part of the data that begins after the key `after`. `None`
    /// if the member cannot calculate the checksum.
    async fn checksum_of(&self, node: NodeId, mark: Slot, after: &Bytes) -> Option<u64> {
        let group = if self.group.id() == DATA { 0 } else { self.group.id().0 };
        let (mark_slot, format) = (mark.0, CHECKSUM_FORMAT);
        let peer_request = PeerRequest { mark: mark_slot, format, after: after.clone(), group };
        let began = Instant::now();
        let mut heard = began;
        while heard.elapsed() < SILENCE_MAX && began.elapsed() < CHECKSUM_MAX {
            let progress = if node == self.own {
                self.checksums.at(mark, after)
            } else {
                let asked = calls::ask(&self.group.handle, node, &peer_request);
                match timeout(ANSWER_MAX, asked).await.ok().flatten() {
                    Some(answer) => answer.progress,
                    None => Some(Progress::Behind(())),
                }
            };
            match progress? {
                Progress::Done(checksum) => return Some(checksum),
                Progress::Reading(()) => heard = Instant::now(),
                Progress::Behind(()) => {}
            }
            sleep(ASK_PAUSE).await;
        }
        None
    }

    /// Answers the leader's request for a checksum. Returns `true` if the answer contains the
    /// checksum. After such an answer, the leader does not ask about this part of the data again.
    pub fn answer(&self, peer_request: PeerRequest, respond: Responder) -> bool {
        let PeerRequest { mark, format, after, .. } = peer_request;
        *self.last.lock() = Instant::now();
        let is_known = format == CHECKSUM_FORMAT;
        let progress = if is_known { self.checksums.at(Slot(mark), &after) } else { None };
        calls::reply(respond, &Answer { progress });
        matches!(progress, Some(Progress::Done(_)))
    }

    /// Raises and ends alarms according to the findings. Returns whether all these changes
    /// succeeded.
    async fn change_alarms(&self, ballot: Ballot, findings: &Findings) -> bool {
        for duty in duties(findings, &self.group.reader.alarms()) {
            let command = match &duty {
                Duty::Raise(alarm) => {
                    if self.group.reader.feature_level() < Feature::Alarms.level()
                        && let Err(error) = self.features.require_base_level().await
                    {
                        tracing::error!(%error, "cannot raise the alarm CORRUPT yet");
                        return false;
                    }
                    command::raise_alarm(alarm)
                }
                Duty::End(alarm) => command::end_alarm(alarm),
            };
            if let Err(error) = self.group.execute_in(ballot, command).await {
                tracing::debug!(%error, "an alarm about different data is unchanged");
                return false;
            }
            if let Duty::Raise(alarm) = duty {
                self.report(&alarm);
            }
        }
        true
    }

    /// Logs a new alarm for the operator.
    fn report(&self, alarm: &Alarm) {
        let member = self.name(NodeId(alarm.member));
        if alarm.fences {
            tracing::error!(
                member,
                "this member has wrong data and stops: start it again with --rejoin, which \
                 replaces its data"
            );
        } else {
            tracing::error!(
                member,
                "this member has other data than the leader, and too few members agree to show \
                 which is right: compare the answers of `etcdctl get --consistency=s` at each \
                 member, then remove the wrong one and add it again"
            );
        }
    }

    fn name(&self, node: NodeId) -> String {
        let member = self.members.list().into_iter().find(|member| member.id == node.0);
        let name = member.map(|member| member.name).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| format!("{:x}", node.0))
    }
}

/// Answers the leader's request for a checksum when this member has no replica of the store.
pub fn answer_without_replica(respond: Responder) {
    calls::reply(respond, &Answer { progress: None });
}

/// Waits until the other members have proved that the data of this member is wrong.
pub async fn fenced(group: &Group, own: NodeId) {
    let is_ours = |alarm: &Alarm| alarm.fences && alarm.member == own.0;
    let has_alarm = || group.reader.alarms().iter().any(is_ours);
    loop {
        // Apply all chosen commands before trusting the alarm. After a restart, the member's state
        // can contain an alarm that has already ended.
        if has_alarm()
            && group.read_barrier().await.is_ok()
            && has_alarm()
            && group.status().await.is_some_and(|status| status.config.voters.len() > 1)
        {
            return;
        }
        sleep(FENCE_TICK).await;
    }
}
