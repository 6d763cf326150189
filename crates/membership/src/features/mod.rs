//! Decides when the cluster can begin to use a feature that older versions do not know.
//!
//! The store has a replicated *feature level* ([`conclave_kv::feature`]). It rises for two reasons:
//!
//! - A request needs a feature that the cluster lacks
//!   ([`require_base_level`](Features::require_base_level)).
//! - A member starts with a promise that is above the level
//!   ([`reach_promised_level`](Features::reach_promised_level)). The founders of a new cluster
//!   promise the newest level, so a new cluster has all features.
//!
//! The steps are the same:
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
//! feature, or the next start of such a member, completes the remaining steps.
//!
//! # Invariants
//! 1. The level rises only after every member has promised, including learners. Without the
//!    promises, a quorum could restart with the older version and skip the newer commands in the
//!    log. The leader reads the membership and proposes the new level in the same *ballot* (one
//!    period of leadership). So no other leader can change the membership in between.
//! 2. If two members connect and only one of them has promised, the other member promises during
//!    the handshake. So a member that joins later promises before it gets any data. Existing
//!    connections stay open.

mod raising;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use conclave_consensus::NodeId;
use conclave_kv::feature::LEVEL;
use conclave_platform::task::spawn_blocking;
use conclave_replica::Responder;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

pub use self::wire::PeerRequest;
use conclave_datadir::{DefaultQuota, RequiredLevel};

pub use self::raising::SILENCE_MAX;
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
    group: Group,
    members: Arc<Members>,
    required_level: Arc<RequiredLevel>,
    default_quota: Arc<DefaultQuota>,
    /// The current attempt to raise the level.
    attempt: Mutex<Option<Attempt>>,
}

/// The status of each member, or `None` if the member did not answer.
type Statuses = BTreeMap<NodeId, Option<MemberStatus>>;

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Features")
            .field("required_level", &self.required_level.get())
            .finish_non_exhaustive()
    }
}

impl Features {
    /// Creates the state of the member `own`. `group` is the group of the store `default`.
    pub fn new(
        own: NodeId,
        group: Group,
        members: Arc<Members>,
        required_level: Arc<RequiredLevel>,
        default_quota: Arc<DefaultQuota>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own,
            group,
            members,
            required_level,
            default_quota,
            attempt: Mutex::default(),
        })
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

    /// Sends a request to all members, and waits for their answers.
    async fn ask_members(&self, request: Option<Request>) -> Statuses {
        let members = self.members.list().into_iter().map(|member| NodeId(member.id)).collect();
        self.ask_all(&members, request).await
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
            (node, answer.and_then(|answer| answer.status))
        };
        join_all(nodes.iter().copied().map(ask)).await.into_iter().collect()
    }

    /// Carries out a request if this member can do so now. Returns the member's status afterwards,
    /// or `None` if the disk failed.
    async fn carry_out(&self, request: Option<Request>) -> Option<MemberStatus> {
        match request {
            Some(Request::Promise(level)) if level <= LEVEL => {
                let required_level = Arc::clone(&self.required_level);
                let raised = spawn_blocking(move || required_level.raise(level));
                if let Err(error) = raised.await.ok()? {
                    tracing::warn!(%error, "cannot allow newer features");
                    return None;
                }
            }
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
            supported_level: LEVEL,
            required_level: self.required_level.get(),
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
