//! Raises the feature level. Any member can send the request, and the leader executes it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use conclave_api::errors::EtcdError;
use conclave_backend::FeatureError;
use conclave_consensus::{NodeId, Status};
use conclave_kv::{command, feature::LEVEL_BASE};
use conclave_replica::ProposeError;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Features,
    wire::{PeerRequest, Request},
};
use crate::calls;
use crate::group::{CommandError, Group};

/// Maximum time that a client's request waits until the cluster can use a feature. This time is
/// shorter than the timeout of `etcdctl`. So the user sees why the request failed, and not a
/// timeout of `etcdctl`.
const REQUEST_MAX: Duration = Duration::from_secs(4);
/// Maximum time of one attempt to raise the level.
const ATTEMPT_MAX: Duration = Duration::from_millis(2_500);
/// Maximum time for which the leader repeats its request if a member does not answer. The leader
/// tries again because the member may be restarting.
pub const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Pause before the next request to the members or the leader.
const PAUSE: Duration = Duration::from_millis(50);

type Raised = Result<(), FeatureError>;

/// A weak reference to an attempt to raise the level. The attempt ends when no request waits for
/// it.
pub(super) type Attempt = WeakShared<BoxFuture<'static, Raised>>;

impl Features {
    /// Waits until this member's replica of the store `default` has the level [`LEVEL_BASE`]. A
    /// cluster below this level needs an answer from every member. So work that must go on while a
    /// member is down, such as a login, calls this only if the present level lacks its feature.
    ///
    /// # Errors
    /// See [`FeatureError`].
    pub async fn require_base_level(self: &Arc<Self>) -> Raised {
        self.require_base_level_in(&self.group).await
    }

    /// Like [`require_base_level`](Self::require_base_level), but for any store. If the cluster has
    /// the level, the store gets it without an answer from every member.
    ///
    /// # Errors
    /// See [`FeatureError`].
    pub async fn require_base_level_in(self: &Arc<Self>, group: &Group) -> Raised {
        let level = LEVEL_BASE;
        if group.reader.feature_level() >= level {
            return Ok(());
        }
        within_limit(group, async {
            self.raise_level(level).await?;
            while group.reader.feature_level() < level {
                match group.execute(command::raise_feature_level(level)).await.map_err(error_of) {
                    Ok(()) => {}
                    Err(error @ (EtcdError::Stopped | EtcdError::NotCapable)) => {
                        return Err(error.into());
                    }
                    Err(_) => sleep(PAUSE).await,
                }
            }
            Ok(())
        })
        .await
    }

    /// Raises the level to the one that this member has promised. Tries until all members answer.
    pub async fn reach_promised_level(self: Arc<Self>) {
        while let Err(error) = self.raise_level(self.required_level.get()).await {
            tracing::debug!(%error, "the feature level cannot rise yet");
            sleep(SILENCE_MAX).await;
        }
    }

    /// Raises the level of the store `default`, and waits until this member has applied the change.
    ///
    /// # Errors
    /// See [`FeatureError`].
    pub async fn raise_level(self: &Arc<Self>, level: u32) -> Raised {
        while self.group.reader.feature_level() < level {
            match self.share_attempt(level).await {
                // The leader may have applied the new level before this member, so wait until this
                // member has applied it too.
                Ok(()) => {
                    if self.group.read_barrier().await.is_err() {
                        sleep(PAUSE).await;
                    }
                }
                // Try again after these errors, because they can be temporary: the leader has
                // changed, or a failed connection has lost the request.
                Err(FeatureError::Etcd(
                    EtcdError::NoLeader
                    | EtcdError::NotLeader
                    | EtcdError::LeaderChanged
                    | EtcdError::Timeout,
                )) => sleep(PAUSE).await,
                Err(refused) => return Err(refused),
            }
        }
        Ok(())
    }

    /// Joins the current attempt to raise the level, or starts one. This member therefore sends
    /// only one request to the leader, even if many clients need the feature. With a separate
    /// request for each client, there might be no room for other requests to the leader, such as
    /// lease renewals.
    fn share_attempt(self: &Arc<Self>, level: u32) -> Shared<BoxFuture<'static, Raised>> {
        let mut current = self.attempt.lock();
        if let Some(attempt) = current.as_ref().and_then(WeakShared::upgrade) {
            return attempt;
        }
        let features = Arc::clone(self);
        let attempt = async move {
            let raised = timeout(
                ATTEMPT_MAX + features.group.handle.time_for_writes(4),
                features.raise_at_leader(level),
            )
            .await;
            raised.unwrap_or(Err(EtcdError::Timeout.into()))
        };
        let attempt = attempt.boxed().shared();
        *current = attempt.downgrade();
        attempt
    }

    /// Asks the leader to raise the level. This member can be the leader itself.
    async fn raise_at_leader(&self, level: u32) -> Raised {
        let mut role = self.group.role.clone();
        let asked = *role.borrow();
        let leader = asked.leader.ok_or(EtcdError::NoLeader)?;
        if leader == self.own {
            return self.raise_as_leader(level).await;
        }
        let peer_request = PeerRequest { request: Some(Request::RaiseLevel(level)) };
        let answer = tokio::select! {
            biased;
            answer = calls::ask(&self.group.handle, leader, &peer_request) => answer,
            // Stop waiting when the leadership changes. Even if the same member leads again, it may
            // have restarted and lost the request.
            _ = role.wait_for(|role| *role != asked) => {
                return Err(EtcdError::LeaderChanged.into());
            }
        };
        answer.and_then(|answer| answer.outcome).ok_or(EtcdError::TooManyRequests)?.result()
    }

    /// Raises the level if this member is the leader. Concurrent calls are safe.
    pub(super) async fn raise_as_leader(&self, level: u32) -> Raised {
        let until = Instant::now() + SILENCE_MAX;
        let mut promised = BTreeSet::new();
        while self.group.reader.feature_level() < level {
            let status = self.group.status().await.filter(|status| status.serving);
            let Status { ballot, config, .. } = status.ok_or(EtcdError::NotLeader)?;
            let others: BTreeSet<NodeId> =
                config.nodes.into_values().filter(|node| !promised.contains(node)).collect();
            if others.is_empty() {
                // The leader has read the membership during `ballot`, so propose only in that
                // ballot. In a later ballot, the group could have a new member that has not
                // promised.
                let command = command::raise_feature_level(level);
                self.group.execute_in(ballot, command).await.map_err(error_of)?;
                tracing::info!(feature_level = level, "the feature level has risen");
                return Ok(());
            }
            match self.ask_for_promises(level, &others).await {
                Ok(()) => promised.extend(others),
                Err(FeatureError::NoAnswer(_)) if Instant::now() < until => sleep(PAUSE).await,
                Err(refused) => return Err(refused),
            }
        }
        Ok(())
    }

    /// Checks that all given members support `level`. Then makes them promise to refuse older
    /// versions, which lack this level.
    async fn ask_for_promises(&self, level: u32, members: &BTreeSet<NodeId>) -> Raised {
        let statuses = self.ask_all(members, None).await;
        let older = self
            .names(&statuses, |status| status.is_some_and(|status| status.supported_level < level));
        if let Some(members) = older {
            return Err(FeatureError::OlderVersion(members));
        }
        if let Some(members) = self.names(&statuses, Option::is_none) {
            return Err(FeatureError::NoAnswer(members));
        }
        let answers = self.ask_all(members, Some(Request::Promise(level))).await;
        self.names(&answers, |status| status.is_none_or(|status| status.required_level < level))
            .map_or(Ok(()), |members| Err(FeatureError::NoAnswer(members)))
    }
}

/// Limits a client's wait for a feature to [`REQUEST_MAX`], unless the disk is slow.
async fn within_limit(group: &Group, raise: impl Future<Output = Raised>) -> Raised {
    timeout(REQUEST_MAX + group.handle.time_for_writes(4), raise)
        .await
        .unwrap_or(Err(EtcdError::Timeout.into()))
}

/// Converts the error of a failed proposal.
fn error_of(error: CommandError) -> EtcdError {
    let error = match error {
        CommandError::Propose(error) => error,
        CommandError::Refused(_) => return EtcdError::NotCapable,
        CommandError::Late => return EtcdError::Timeout,
    };
    match error {
        ProposeError::Busy | ProposeError::TooLarge => EtcdError::TooManyRequests,
        // The outcome is unknown, so the caller tries again. This is safe even if the level has
        // already risen.
        ProposeError::NoLeader | ProposeError::LeaderChanged | ProposeError::Unknown => {
            EtcdError::LeaderChanged
        }
        ProposeError::Stopped | ProposeError::NoGroup => EtcdError::Stopped,
    }
}
