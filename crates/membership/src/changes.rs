//! Executes membership changes. A client can send a change to any member, and the leader executes
//! it. A refused change gets the same error as in etcd.

use std::sync::Weak;

use conclave_api::errors::EtcdError;
use conclave_backend::{Add, Change, Update};
use conclave_config::{addresses, url::Url};
use conclave_consensus::{
    ChangeError, Membership, MembershipChange, NodeId, Progress, ReplicaId, Status,
};
use conclave_datadir::identity;
use conclave_kv::{Reply, command, registry};
use conclave_replica::{BarrierError, ProposeError, ReconfigureError, Responder};
use prost::Message as _;
use tokio::time::{Duration, Instant, sleep, timeout, timeout_at};

use super::{
    Members,
    wire::{ChangeResult, PeerRequest},
};
use crate::group::Group;

/// Pause before this member retries a request to the leader. The same pause applies if a change
/// must wait for another change.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of pauses while the leader waits for a change to complete. A change is complete
/// when a quorum of the old voters is no longer needed. At the limit, the leader reports success
/// anyway, because the change is committed.
const COMPLETION_PAUSES: u32 = 60;

impl Members {
    /// Runs on the leader, and executes a change that another member has requested.
    pub(super) async fn answer_change(&self, change: Change, respond: Responder) {
        // The requesting member stops waiting after `request_timeout`, so a longer attempt would
        // only block later changes.
        let outcome = timeout(self.settings.request_timeout, self.change_as_leader(change)).await;
        let outcome = outcome.unwrap_or(Err(EtcdError::Timeout));
        respond.send(ChangeResult::of(outcome).encode_to_vec().into());
    }

    /// Asks the leader to execute a change. This member can be the leader itself. Waits until the
    /// member list on this member shows the change, and returns the id of the changed member.
    ///
    /// # Errors
    /// The errors of etcd.
    pub async fn change(&self, change: Change) -> Result<u64, EtcdError> {
        let deadline = Instant::now() + self.settings.request_timeout;
        let timeout_error = || match self.group.role().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        };
        // If the leader changes during a removal, this member sends the request again. In the
        // retry, `MemberNotFound` means that the first attempt succeeded.
        let removed = match change {
            Change::Remove(id) => {
                Some(id).filter(|id| self.list().iter().any(|member| member.id == *id))
            }
            _ => None,
        };
        let mut may_be_done = false;
        loop {
            let outcome = match removed {
                Some(_) => timeout_at(deadline, self.change_until_leader_changes(&change)).await,
                None => timeout_at(deadline, self.change_at_leader(&change)).await,
            };
            let outcome = match (outcome.map_err(|_| timeout_error())?, removed) {
                (Err(EtcdError::MemberNotFound), Some(id)) if may_be_done => Ok(id),
                (Err(EtcdError::TimeoutDueToLeaderFail), Some(_)) => {
                    may_be_done = true;
                    Err(EtcdError::LeaderChanged)
                }
                (outcome, _) => outcome,
            };
            match outcome {
                Ok(id) => {
                    // The leader that executed the change can be another member. After the barrier,
                    // reads on this member also see the change.
                    let barrier = || self.group.read_barrier();
                    return match wait_until_visible(deadline, timeout_error, barrier).await {
                        // The change has removed this member, and a removed member stops. So the
                        // error `Stopped` means success.
                        Err(EtcdError::Stopped) if removed == Some(self.own().0) => Ok(id),
                        seen => seen.map(|()| id),
                    };
                }
                // After these errors, the change has certainly not been executed. So retry it with
                // the next leader.
                Err(EtcdError::NotLeader | EtcdError::NoLeader | EtcdError::LeaderChanged) => {}
                Err(refused) => return Err(refused),
            }
            if self.group.status().await.is_none() {
                return Err(EtcdError::Stopped);
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(timeout_error());
            }
            sleep(PAUSE).await;
        }
    }

    /// Sends a change to the leader. Stops waiting if another member becomes the leader.
    async fn change_until_leader_changes(&self, change: &Change) -> Result<u64, EtcdError> {
        let mut role = self.group.role.clone();
        let leader = role.borrow().leader;
        let another_leads = role.wait_for(|role| role.leader.is_some() && role.leader != leader);
        tokio::select! {
            biased;
            outcome = self.change_at_leader(change) => outcome,
            _ = another_leads => Err(EtcdError::TimeoutDueToLeaderFail),
        }
    }

    async fn change_at_leader(&self, change: &Change) -> Result<u64, EtcdError> {
        let leader = self.group.role().leader.ok_or(EtcdError::NoLeader)?;
        if leader == self.own() {
            return self.change_as_leader(change.clone()).await;
        }
        let peer_request = PeerRequest::of(change.clone());
        let mut role = self.group.role.clone();
        let answer = tokio::select! {
            biased;
            answer = self.group.handle.ask(leader, peer_request.encode_to_vec().into()) => answer,
            // Do not wait for a former leader: it may have stopped, so that its answer never
            // arrives.
            _ = role.wait_for(|role| role.leader.is_some_and(|next| next != leader)) => {
                return Err(EtcdError::TimeoutDueToLeaderFail);
            }
        };
        // Without an answer, it is unknown whether the change was executed.
        let answer = answer
            .and_then(|answer| ChangeResult::decode(answer).ok())
            .ok_or(EtcdError::Timeout)?;
        match answer.outcome() {
            // Here `Stopped` means that the leader stopped before it knew the result. If the client
            // got `Stopped`, it would think that this member has stopped. So return a different
            // error.
            Err(EtcdError::Stopped) => Err(EtcdError::TimeoutDueToLeaderFail),
            outcome => outcome,
        }
    }

    async fn change_as_leader(&self, change: Change) -> Result<u64, EtcdError> {
        let _one_at_a_time = self.changing.lock().await;
        // Check the leadership after taking the lock, because an earlier change may have removed
        // this leader. After the error `NotLeader`, the requester looks for the next leader.
        let status = self.status_as_leader().await?;
        match change {
            Change::Add(add) => self.add(&status, add).await,
            Change::Remove(id) => self.remove(&status, id).await,
            Change::Update(update) => self.update(&status, update).await,
            Change::Promote(id) => self.promote(&status, id).await,
            Change::Replace(replace) => self.replace(&status, replace).await,
        }
    }

    /// Returns the status of this leader. If there are other replicas, first waits until the leader
    /// [knows which of them answer](Group::knows_replicas).
    async fn status_as_leader(&self) -> Result<Status, EtcdError> {
        loop {
            let knows_replicas = self.group.knows_replicas(self.settings.election_timeout);
            let status = self.group.status().await.filter(|status| status.serving);
            let status = status.ok_or(EtcdError::NotLeader)?;
            if knows_replicas || status.progress.is_empty() {
                return Ok(status);
            }
            sleep(PAUSE).await;
        }
    }

    async fn add(&self, status: &Status, add: Add) -> Result<u64, EtcdError> {
        let urls = normalize_urls(&add.peer_urls)?;
        self.check_unused(&urls, None)?;
        let members = self.list();
        if add.learner
            && members.iter().filter(|member| member.is_learner).count()
                >= self.settings.learners_max
        {
            return Err(EtcdError::TooManyLearners);
        }
        if !add.learner {
            // The new member becomes a voter later, so the quorum sizes must allow one more voter.
            check_quorum_sizes(&status.config, self.future_voter_count(&status.config) + 1)?;
        }
        if self.settings.strict {
            let is_active = |replica| is_active(status.replica, &status.progress, replica);
            let voters: Vec<u64> = members.iter().filter(|m| !m.is_learner).map(|m| m.id).collect();
            if !add.learner && !self.has_started_majority_after_addition(&voters) {
                return Err(EtcdError::MemberNotEnoughStarted);
            }
            let active = status.config.voters.iter().filter(|replica| is_active(**replica)).count();
            if !has_quorum_after_addition(&status.config, active) {
                return Err(EtcdError::Unhealthy);
            }
        }
        let id = identity::new_member_id(&urls, &self.settings.token);
        register(&self.group, id, &urls, !add.learner).await?;
        reconfigure(&self.group, &[MembershipChange::AddLearner(NodeId(id))]).await?;
        Ok(id)
    }

    /// Checks whether a member can be removed now. Returns its replica.
    fn check_removal(&self, status: &Status, id: u64) -> Result<ReplicaId, EtcdError> {
        let replica = replica_of(&status.config, id).ok_or(EtcdError::MemberNotFound)?;
        if status.config.voters.contains(&replica) {
            check_quorum_sizes(&status.config, status.config.voters.len() - 1)?;
        }
        if self.settings.strict && status.config.is_voter(replica) {
            let others = |r: &&ReplicaId| **r != replica;
            let left = status.config.voters.iter().filter(others).count();
            let started = status
                .config
                .voters
                .iter()
                .filter(others)
                .filter_map(|replica| status.config.nodes.get(replica))
                .filter(|node| self.is_started(node.0))
                .count();
            let needed = quorum_max(&status.config, left);
            if started < needed {
                return Err(EtcdError::MemberNotEnoughStarted);
            }
            let is_active = |replica| is_active(status.replica, &status.progress, replica);
            // A member that is down can always be removed, because its removal does not reduce the
            // number of active voters.
            let active_left =
                status.config.voters.iter().filter(others).filter(|r| is_active(**r)).count();
            if is_active(replica) && active_left < needed {
                return Err(EtcdError::Unhealthy);
            }
        }
        Ok(replica)
    }

    async fn remove(&self, status: &Status, id: u64) -> Result<u64, EtcdError> {
        let replica = self.check_removal(status, id)?;
        // The last group that a member leaves is the group of the store `default`. So first wait
        // until all other groups have removed their replicas from the member. Skip this step if the
        // member is down, because its replicas are not running anyway.
        if is_active(status.replica, &status.progress, replica)
            && let Some(departures) = self.departures.get().and_then(Weak::upgrade)
        {
            departures.prepare(id).await?;
            // Check again, because the preparation can take seconds. If another member was lost in
            // the meantime, the group may still need the member that is about to leave.
            self.check_removal(&self.status_as_leader().await?, id)?;
        }
        reconfigure(&self.group, &[MembershipChange::Remove(replica)]).await?;
        Ok(id)
    }

    async fn update(&self, status: &Status, update: Update) -> Result<u64, EtcdError> {
        let urls = normalize_urls(&update.peer_urls)?;
        let replica = replica_of(&status.config, update.id).ok_or(EtcdError::MemberNotFound)?;
        self.check_unused(&urls, Some(update.id))?;
        let votes = status.config.is_voter(replica) || self.future_voters().contains(&update.id);
        register(&self.group, update.id, &urls, votes).await?;
        Ok(update.id)
    }

    async fn promote(&self, status: &Status, id: u64) -> Result<u64, EtcdError> {
        let replica = replica_of(&status.config, id).ok_or(EtcdError::MemberNotFound)?;
        if !status.config.learners.contains(&replica) || self.future_voters().contains(&id) {
            return Err(EtcdError::MemberNotLearner);
        }
        if self.settings.strict && !self.is_started(id) {
            return Err(EtcdError::LearnerNotReady);
        }
        reconfigure(&self.group, &[MembershipChange::Promote(replica)]).await?;
        // An error here does no harm: the promotion is already complete, because the group's
        // membership decides which members vote. The registry only records the intention to make
        // the member a voter.
        let urls = self.addresses().remove(&id).unwrap_or_default();
        if let Err(error) = register(&self.group, id, &urls, true).await {
            tracing::debug!(
                member = format_args!("{id:x}"),
                %error,
                "a promoted member is still registered as a learner"
            );
        }
        Ok(id)
    }

    /// Number of voters, including learners that will become voters after they have caught up.
    fn future_voter_count(&self, membership: &Membership) -> usize {
        let nodes = self.future_voters();
        let learns = |replica: &&ReplicaId| {
            membership.nodes.get(replica).is_some_and(|node| nodes.contains(&node.0))
        };
        membership.voters.len() + membership.learners.iter().filter(learns).count()
    }

    /// Whether the started voters are still a majority after one more voter is added. The new voter
    /// counts as not started. Always true for a cluster of one member, which could otherwise never
    /// grow.
    fn has_started_majority_after_addition(&self, voters: &[u64]) -> bool {
        let started = voters.iter().filter(|id| self.is_started(**id)).count();
        (started == 1 && voters.len() == 1) || started > voters.len().div_ceil(2)
    }

    fn is_started(&self, id: u64) -> bool {
        !self.introductions.of(id).name.is_empty()
    }

    fn check_unused(&self, urls: &[String], by: Option<u64>) -> Result<(), EtcdError> {
        let normalize = |url: &String| Url::parse(url).map(|url| addresses::normalize(&url)).ok();
        let wanted: Vec<_> = urls.iter().map(normalize).collect();
        let taken = self.list().into_iter().filter(|member| Some(member.id) != by);
        if taken.flat_map(|member| member.peer_ur_ls).any(|url| wanted.contains(&normalize(&url))) {
            return Err(EtcdError::PeerUrlExist);
        }
        Ok(())
    }
}

/// Waits until a completed change is visible on this member. Retries if the node is overloaded,
/// because an error would make the client think that the change failed.
async fn wait_until_visible<B: Future<Output = Result<(), BarrierError>>>(
    deadline: Instant,
    timeout_error: impl Fn() -> EtcdError,
    barrier: impl Fn() -> B,
) -> Result<(), EtcdError> {
    loop {
        match timeout_at(deadline, barrier()).await.map_err(|_| timeout_error())? {
            Ok(()) => return Ok(()),
            Err(BarrierError::Busy) if Instant::now() + PAUSE < deadline => sleep(PAUSE).await,
            Err(BarrierError::Busy) => return Err(timeout_error()),
            Err(BarrierError::Stopped | BarrierError::NoGroup) => return Err(EtcdError::Stopped),
        }
    }
}

/// The current replica of a member. Ignores a replica that is being removed.
pub(crate) fn replica_of(membership: &Membership, id: u64) -> Option<ReplicaId> {
    let of = membership.nodes.iter().filter(|(_, node)| node.0 == id).map(|(replica, _)| *replica);
    of.into_iter().find(|replica| {
        membership.voters.contains(replica) || membership.learners.contains(replica)
    })
}

/// Checks that the configured quorum sizes allow this number of voters.
fn check_quorum_sizes(membership: &Membership, voters: usize) -> Result<(), EtcdError> {
    let Some(Err(error)) = membership.quorums.map(|sizes| sizes.check(voters)) else {
        return Ok(());
    };
    tracing::warn!(%error, "the change does not fit the sizes of the cluster's quorums");
    Err(EtcdError::QuorumsDoNotFit)
}

/// Returns how many of the cluster's voters must be active to elect a leader and to commit writes.
fn quorum_max(membership: &Membership, voters: usize) -> usize {
    let majority = voters / 2 + 1;
    membership.quorums.map_or(majority, |sizes| usize::from(sizes.elect.max(sizes.commit)))
}

/// Whether a replica is the leader or is in contact with the leader.
pub fn is_active(leader: ReplicaId, others: &[Progress], replica: ReplicaId) -> bool {
    replica == leader || others.iter().any(|peer| peer.replica == replica && peer.active)
}

/// Whether enough replicas are active to complete a change. Returns true for an invalid change,
/// because the engine refuses it later.
///
/// Under Multi-Paxos, each change ends with an election. So the change can get stuck if an election
/// needs more voters than a write. This is possible only with custom quorum sizes, so clusters with
/// majority quorums skip the check.
fn can_complete(
    membership: &Membership,
    changes: &[MembershipChange],
    is_here: impl Fn(ReplicaId) -> bool + Copy,
) -> bool {
    let next = membership.changed(changes, ReplicaId(0));
    membership.quorums.is_none() || next.map_or(true, |next| has_quorums(&next, is_here))
}

/// Whether the replicas for which `is_here` is true can elect a leader and commit writes.
pub(super) fn has_quorums(
    membership: &Membership,
    is_here: impl Fn(ReplicaId) -> bool + Copy,
) -> bool {
    membership.is_elect_quorum(is_here) && membership.is_commit_quorum(is_here)
}

/// Whether the active voters are still a quorum if one inactive voter is added. Always true for a
/// cluster of one member, which could otherwise never grow.
fn has_quorum_after_addition(membership: &Membership, active: usize) -> bool {
    let voters = membership.voters.len();
    voters == 1 || active >= quorum_max(membership, voters + 1)
}

/// Checks peer addresses, and returns them normalized and sorted.
fn normalize_urls(urls: &[String]) -> Result<Vec<String>, EtcdError> {
    if urls.is_empty() || urls.len() > registry::PEER_URLS_MAX {
        return Err(EtcdError::MemberBadUrls);
    }
    let parse = |url: &String| Url::parse(url).map_err(|_| EtcdError::MemberBadUrls);
    let mut urls = urls.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    urls.dedup();
    let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    if urls.iter().any(|url| url.len() > registry::PEER_URL_BYTES_MAX) {
        return Err(EtcdError::MemberBadUrls);
    }
    Ok(urls)
}

/// Registers a member and its addresses in the replicated state. The registration also records
/// whether the member should become a voter.
pub(super) async fn register(
    group: &Group,
    id: u64,
    urls: &[String],
    votes: bool,
) -> Result<(), EtcdError> {
    propose(group, command::register_node(NodeId(id), urls, votes)).await
}

/// Deletes the registration of a removed member from the replicated state.
pub(super) async fn unregister(group: &Group, id: u64) -> Result<(), EtcdError> {
    propose(group, command::unregister_node(NodeId(id))).await
}

async fn propose(group: &Group, command: bytes::Bytes) -> Result<(), EtcdError> {
    let reply = group.propose(command).await.map_err(|error| match error {
        ProposeError::Busy => EtcdError::TooManyRequests,
        ProposeError::NoLeader | ProposeError::LeaderChanged => EtcdError::LeaderChanged,
        ProposeError::TooLarge => EtcdError::RequestTooLarge,
        ProposeError::Unknown => EtcdError::TimeoutDueToLeaderFail,
        ProposeError::Stopped | ProposeError::NoGroup => EtcdError::Stopped,
    })?;
    // The only possible error is that too many nodes are registered. All other limits were checked
    // before.
    Reply::decode(reply).map(|_| ()).map_err(|_| EtcdError::TooManyRequests)
}

/// Waits until the cluster no longer needs a quorum of the old voters. Answering the client earlier
/// would be misleading. For example, suppose that a cluster grows from two to three members. While
/// the cluster still needs the old quorum, it cannot survive the loss of an old member.
async fn until_complete(group: &Group) {
    let mut membership = group.membership.clone();
    for _ in 0..COMPLETION_PAUSES {
        membership.mark_unchanged();
        // If this member is no longer a voter, it cannot see the end of the change.
        let votes = |status: &Status| status.config.is_voter(status.replica);
        if !group.status().await.as_ref().is_some_and(votes) {
            return;
        }
        // Probe with an empty change, which the engine always refuses. The kind of error shows
        // whether the previous change is still in progress. Under Multi-Paxos, this includes the
        // election that ends the change.
        match group.reconfigure(&[]).await {
            Err(
                ReconfigureError::InProgress
                | ReconfigureError::NotServing
                | ReconfigureError::NotLeader { leader: None }
                | ReconfigureError::Change(ChangeError::Joint),
            ) => {}
            Ok(()) | Err(_) => return,
        }
        // Under Raft, the change ends with the next membership, which follows within a sync.
        let _ = timeout(PAUSE, membership.changed()).await;
    }
}

/// Changes the membership, and waits until the change is complete. If another change is in
/// progress, first waits for the end of that change.
pub(super) async fn reconfigure(
    group: &Group,
    changes: &[MembershipChange],
) -> Result<(), EtcdError> {
    loop {
        let status = group.status().await.ok_or(EtcdError::Stopped)?;
        let is_here = |replica| is_active(status.replica, &status.progress, replica);
        // Check this only on the leader, because other members do not know which replicas are
        // active. On other members, the engine refuses the change anyway.
        if status.serving && !can_complete(&status.config, changes, is_here) {
            return Err(EtcdError::Unhealthy);
        }
        let refused = match group.reconfigure(changes).await {
            Ok(()) => {
                until_complete(group).await;
                return Ok(());
            }
            Err(refused) => refused,
        };
        return Err(match refused {
            // Retry until the change succeeds or the caller's time limit ends this call.
            ReconfigureError::InProgress => {
                sleep(PAUSE).await;
                continue;
            }
            ReconfigureError::NotLeader { .. } | ReconfigureError::NotServing => {
                EtcdError::NotLeader
            }
            ReconfigureError::Dropped => EtcdError::LeaderChanged,
            ReconfigureError::LearnerNotReady => EtcdError::LearnerNotReady,
            ReconfigureError::Unknown => EtcdError::TimeoutDueToLeaderFail,
            ReconfigureError::Busy => EtcdError::TooManyRequests,
            ReconfigureError::Stopped | ReconfigureError::NoGroup => EtcdError::Stopped,
            ReconfigureError::Change(error) => match error {
                ChangeError::Joint => {
                    sleep(PAUSE).await;
                    continue;
                }
                ChangeError::UnknownReplica(_) | ChangeError::Nothing => EtcdError::MemberNotFound,
                ChangeError::NotLearner(_) => EtcdError::MemberNotLearner,
                ChangeError::NodeTaken(_) => EtcdError::MemberExist,
                ChangeError::NoVoters => EtcdError::MemberNotEnoughStarted,
                ChangeError::IdsExhausted | ChangeError::TooManyMembers => {
                    EtcdError::TooManyRequests
                }
                ChangeError::Quorums(error) => {
                    tracing::warn!(
                        %error,
                        "the change does not fit the sizes of the cluster's quorums"
                    );
                    EtcdError::QuorumsDoNotFit
                }
            },
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use conclave_consensus::Quorums;

    use super::*;

    #[test]
    fn a_member_is_added_only_if_the_larger_cluster_has_a_quorum_without_it() {
        let grows = |voters: u64, active: usize| {
            let membership = Membership {
                voters: (1..=voters).map(ReplicaId).collect(),
                ..Membership::default()
            };
            has_quorum_after_addition(&membership, active)
        };
        for (voters, needed) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 4), (7, 5)] {
            assert!(
                grows(voters, needed) && (voters == 1 || !grows(voters, needed - 1)),
                "{voters}"
            );
        }
    }

    #[test]
    fn a_change_that_needs_an_inactive_member_is_not_started() {
        let of = |voters: u64, elect, commit| {
            let members = (1..=voters).map(|id| (ReplicaId(id), NodeId(id)));
            let config = Membership::of_voters(members);
            config.with_quorums(Some(Quorums { elect, commit })).unwrap()
        };
        let changes = [MembershipChange::AddLearner(NodeId(9))];
        assert!(can_complete(&of(3, 3, 1), &changes, |_| true));
        assert!(
            !can_complete(&of(3, 3, 1), &changes, |replica| replica.0 < 3),
            "the election after the change needs all three voters"
        );
        let leave = [MembershipChange::Remove(ReplicaId(5))];
        assert!(can_complete(&of(5, 4, 2), &leave, |replica| replica.0 < 5));
        assert!(
            !can_complete(&of(5, 4, 2), &leave, |replica| replica.0 < 4),
            "the election after the change needs all four remaining voters"
        );
        let majorities =
            Membership::of_voters([(ReplicaId(1), NodeId(1)), (ReplicaId(2), NodeId(2))]);
        assert!(
            can_complete(&majorities, &changes, |_| false),
            "with majorities, the leader already has a quorum"
        );
    }

    #[testbed::test]
    async fn a_change_is_applied_locally_before_it_is_acknowledged() {
        let timeout_error = || EtcdError::Timeout;
        let asked = Cell::new(0);
        let busy_twice = || {
            asked.set(asked.get() + 1);
            std::future::ready(if asked.get() > 2 { Ok(()) } else { Err(BarrierError::Busy) })
        };
        wait_until_visible(Instant::now() + 100 * PAUSE, timeout_error, busy_twice).await.unwrap();
        assert_eq!(asked.get(), 3);
        let busy = || std::future::ready(Err(BarrierError::Busy));
        assert_eq!(
            wait_until_visible(Instant::now() + 2 * PAUSE, timeout_error, busy).await,
            Err(EtcdError::Timeout)
        );
        let stopped = || std::future::ready(Err(BarrierError::Stopped));
        assert_eq!(
            wait_until_visible(Instant::now() + 100 * PAUSE, timeout_error, stopped).await,
            Err(EtcdError::Stopped)
        );
    }
}
