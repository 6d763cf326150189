//! Decides when the cluster can begin to use a feature that older versions do not know.
//!
//! The store has a replicated *feature level* ([`conclave_kv::feature`]). The leader raises this
//! level when a request first needs a newer feature ([`require`](Features::require)):
//!
//! 1. The leader asks every member which level it supports. If a member runs an older version or
//!    does not answer, the request fails, and nothing changes.
//! 2. Each member *promises* to refuse older versions: it raises the [`RequiredLevel`] of its data
//!    directory. Older versions then cannot open the directory. The member also refuses new
//!    connections from members that run an older version.
//! 3. The leader proposes the new level.
//!
//! Until the first promise, every member can return to the older version. If a member stops during
//! step 2, the level does not rise, but some members have already promised. The next request for a
//! feature completes the remaining steps.
//!
//! # Invariants
//! 1. The level rises only after every member has promised, including learners. Without the
//!    promises, a quorum could restart with the older version and skip the newer commands in the
//!    log. The leader reads the membership and proposes the new level in the same *ballot* (one
//!    period of leadership). So no other leader can change the membership in between.
//! 2. If two members connect and only one of them has promised, the other member promises during
//!    the handshake. So a member that joins later promises before it gets any data. Existing
//!    connections stay open.
//! 3. While a downgrade is enabled on a member, the member refuses requests to promise.

mod downgrade;
mod raising;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use conclave_consensus::NodeId;
use conclave_kv::feature::Feature;
use conclave_platform::task::spawn_blocking;
use conclave_replica::Responder;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

pub use self::wire::PeerRequest;
use conclave_backend::FeatureError;
use conclave_datadir::{DefaultQuota, RequiredLevel};

#[doc(hidden)]
pub use self::raising::{PAUSE, SILENCE_MAX};
use self::{
    raising::Attempt,
    wire::{Answer, MemberStatus, Outcome, Request},
};
use crate::{Members, calls, group::Group};

/// Maximum time to wait for one member's answer.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// Decides, together with the other members, when a store can begin to use a newer feature.
pub struct Features {
    own: NodeId,
    /// The highest feature level that this member supports.
    supported_level: u32,
    group: Group,
    members: Arc<Members>,
    required_level: Arc<RequiredLevel>,
    default_quota: Arc<DefaultQuota>,
    /// Whether a downgrade is enabled on this member. This flag changes only while `changing` is
    /// locked.
    downgrade_enabled: AtomicBool,
    /// Locked while this member makes a promise or changes `downgrade_enabled`, so that it never
    /// does both at the same time.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// The current attempt to raise the level.
    attempt: Mutex<Option<Attempt>>,
}

/// The status of each member, or `None` if the member did not answer.
type Statuses = BTreeMap<NodeId, Option<MemberStatus>>;

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Features")
            .field("required_level", &self.required_level.get())
            .field("downgrade_enabled", &self.downgrade_enabled)
            .finish_non_exhaustive()
    }
}

impl Features {
    /// Creates the state of the member `own`. `group` is the group of the store `default`.
    pub fn new(
        own: NodeId,
        supported_level: u32,
        group: Group,
        members: Arc<Members>,
        required_level: Arc<RequiredLevel>,
        default_quota: Arc<DefaultQuota>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own,
            supported_level,
            group,
            members,
            required_level,
            default_quota,
            downgrade_enabled: AtomicBool::new(false),
            changing: Arc::default(),
            attempt: Mutex::default(),
        })
    }

    /// The feature level that this member has promised. The member refuses versions of Conclave
    /// that do not support this level.
    pub fn promised_level(&self) -> u32 {
        self.required_level.get()
    }

    /// The members that answer now, and whose version supports a feature.
    #[doc(hidden)]
    pub async fn supporters(&self, feature: Feature) -> BTreeSet<NodeId> {
        let mut statuses = self.ask_members(None).await;
        statuses.retain(|_, status| {
            status.is_some_and(|status| status.supported_level >= feature.level())
        });
        statuses.into_keys().collect()
    }

    /// Whether the members have recorded that the [default quota](DefaultQuota) applies to the
    /// store `default`, regardless of the store's size at startup. This member may have been down
    /// when the other members recorded this. So if it has no record, it asks the other members.
    pub async fn has_default_quota(&self) -> bool {
        self.default_quota.applies()
            || self.ask_members(None).await.values().flatten().any(|status| status.default_quota)
    }

    /// Tells all running members to record that the default quota applies to the store `default`.
    pub async fn apply_default_quota(&self) {
        self.ask_members(Some(Request::ApplyDefaultQuota(true))).await;
    }

    /// Sends a request to the members in `nodes`, and waits for their answers. `nodes` can contain
    /// this member. Without a request, the members only report their status.
    async fn ask_all(&self, nodes: &BTreeSet<NodeId>, request: Option<Request>) -> Statuses {
        let ask = |node: NodeId| async move {
            if node == self.own {
                return (node, self.carry_out(request).await);
            }
            let request = PeerRequest { request };
            let asked = calls::ask(&self.group.handle, node, &request);
            let answer = timeout(ANSWER_MAX + self.group.handle.time_for_writes(2), asked)
                .await
                .ok()
                .flatten();
            // An older version does not know this request, so its answer contains no status. Use
            // the default status, in which `supported_level` is 0.
            (node, answer.map(|answer| answer.status.unwrap_or_default()))
        };
        join_all(nodes.iter().copied().map(ask)).await.into_iter().collect()
    }

    /// Carries out a request if this member can do so now. Returns the member's status afterwards,
    /// or `None` if the disk failed.
    async fn carry_out(&self, request: Option<Request>) -> Option<MemberStatus> {
        let one_at_a_time = Arc::clone(&self.changing).lock_owned().await;
        match request {
            Some(Request::Promise(level))
                if level <= self.supported_level && !self.is_downgrading() =>
            {
                let required_level = Arc::clone(&self.required_level);
                let raised = spawn_blocking(move || {
                    // Move the lock into the closure. The write continues even if the caller stops
                    // waiting, and the lock must be held until the write ends.
                    let _one_at_a_time = one_at_a_time;
                    required_level.raise(level)
                });
                if let Err(error) = raised.await.ok()? {
                    tracing::warn!(%error, "cannot allow newer features");
                    return None;
                }
            }
            Some(Request::SetDowngrade(enabled)) => self.set_downgrade(enabled),
            Some(Request::ApplyDefaultQuota(_)) => {
                let default_quota = Arc::clone(&self.default_quota);
                let applied = spawn_blocking(move || default_quota.apply());
                if let Err(error) = applied.await.ok()? {
                    tracing::warn!(%error, "cannot record that the default quota applies");
                }
            }
            _ => {}
        }
        Some(MemberStatus {
            supported_level: self.supported_level,
            required_level: self.required_level.get(),
            downgrade_enabled: self.is_downgrading(),
            readable_by_first_version: self.is_readable_by_first_version(),
            default_quota: self.default_quota.applies(),
        })
    }

    /// Answers the request of another member.
    pub async fn answer(self: Arc<Self>, peer_request: PeerRequest, respond: Responder) {
        let answer = if let Some(Request::RaiseLevel(level)) = peer_request.request {
            let outcome = Outcome::of(self.raise_as_leader(level).await);
            Answer { outcome: Some(outcome), status: None }
        } else {
            let Some(status) = self.carry_out(peer_request.request).await else { return };
            Answer { outcome: None, status: Some(status) }
        };
        calls::reply(respond, &answer);
    }

    fn check_answers(&self, statuses: &Statuses) -> Result<(), FeatureError> {
        match self.names(statuses, Option::is_none) {
            None => Ok(()),
            Some(members) => Err(FeatureError::NoAnswer(members)),
        }
    }

    /// Returns the names of the members whose answers meet a condition, or `None` if there is no
    /// such member.
    fn names(
        &self,
        statuses: &Statuses,
        condition: impl Fn(&Option<MemberStatus>) -> bool,
    ) -> Option<String> {
        let members = self.members.list();
        let name = |node: &NodeId| {
            let member = members.iter().find(|member| member.id == node.0);
            // If the member is not in `members`, show its id. If its name is empty, show its peer
            // addresses.
            member.map_or_else(
                || format!("{:x}", node.0),
                |member| match member.name.as_str() {
                    "" => member.peer_ur_ls.join(" "),
                    name => name.to_owned(),
                },
            )
        };
        let found = statuses.iter().filter(|(_, status)| condition(status));
        let mut names: Vec<String> = found.map(|(node, _)| name(node)).collect();
        names.sort();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
