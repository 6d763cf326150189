//! Uploads the waiting changes of groups on demand, on whichever members lead them.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_catalog::CATALOG;
use conclave_consensus::{GroupId, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    Archiver, Node, Notice, keys::OLD_CATALOG, notices::PATIENCE, schedule::Lane, tail::Replica,
};

/// The pause before a member is asked again. It may have become a leader in the meantime.
const PAUSE: Duration = Duration::from_millis(200);
/// A member answers this long before the demand ends, so that its reasons arrive in time.
const WAY_BACK: Duration = Duration::from_secs(1);

const NO_LEADER: &str = "its leader does not answer";
const NO_QUORUM: &str = "it has no quorum";
const UNFINISHED: &str = "the upload has not ended yet";

/// Asks a member to upload those of the groups that it leads.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Demand {
    #[prost(uint64, repeated, tag = "1")]
    groups: Vec<u64>,
    /// Maximum time until the answer.
    #[prost(uint64, tag = "2")]
    limit_ms: u64,
    /// Whether the newest base must have the present recipients.
    #[prost(bool, tag = "3")]
    awaits_keys: bool,
}

/// What the leader of a group says about a [`Demand`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Outcome {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// `None` if the archive has all changes from before the demand.
    #[prost(string, optional, tag = "2")]
    failure: Option<String>,
}

impl Archiver {
    /// Lets the leaders of groups upload all changes from before this call, and their manifests.
    /// Returns the groups for which no leader has confirmed this within `limit`, with the reasons.
    /// With `awaits_keys`, the newest bases must also have the present recipients.
    pub async fn upload_now(
        &self,
        node: &dyn Node,
        groups: Vec<GroupId>,
        limit: Duration,
        awaits_keys: bool,
    ) -> BTreeMap<GroupId, String> {
        let open: Mutex<BTreeMap<_, _>> =
            Mutex::new(groups.into_iter().map(|group| (group, NO_LEADER.to_owned())).collect());
        let (until, all_confirmed) = (Instant::now() + limit, Notify::new());
        // Each member has its own loop, so that a silent member delays no other one.
        let urge = |member: NodeId| {
            let (open, all_confirmed) = (&open, &all_confirmed);
            async move {
                while let Some(left) = (until - Instant::now()).checked_sub(WAY_BACK) {
                    let groups = open.lock().keys().map(|group| group.0).collect();
                    let demand = Demand { groups, limit_ms: left.as_millis() as u64, awaits_keys };
                    for Outcome { group, failure } in self.demand(node, member, demand).await {
                        let mut open = open.lock();
                        match failure {
                            None => _ = open.remove(&GroupId(group)),
                            Some(why) => _ = open.entry(GroupId(group)).and_modify(|of| *of = why),
                        }
                    }
                    if open.lock().is_empty() {
                        return all_confirmed.notify_one();
                    }
                    sleep(PAUSE).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = all_confirmed.notified() => {}
            _ = timeout_at(until, join_all(node.members().into_iter().map(urge))) => {}
        }
        open.into_inner()
    }

    async fn demand(&self, node: &dyn Node, member: NodeId, demand: Demand) -> Vec<Outcome> {
        let Some(history) = node.history() else { return Vec::new() };
        let notice = Notice::demanding(history, demand);
        match member == node.id() {
            true => self.answer(node, member, notice).await.outcomes,
            false => node.ask(member, notice).await.unwrap_or_default().outcomes,
        }
    }

    /// Uploads those of the demanded groups that this node leads.
    pub(super) async fn meet(&self, node: &dyn Node, demand: Demand) -> Vec<Outcome> {
        let limit = Duration::from_millis(demand.limit_ms);
        let until = Instant::now() + limit;
        let leads = |replica: &Arc<Replica>| node.leader(replica.group) == Some(node.id());
        let led = demand.groups.iter().filter_map(|id| self.replica(GroupId(*id))).filter(leads);
        if demand.awaits_keys
            && timeout(PATIENCE.min(limit), node.barrier(CATALOG)).await != Ok(true)
        {
            let failure = || Some(OLD_CATALOG.to_owned());
            return led
                .map(|replica| Outcome { group: replica.group.0, failure: failure() })
                .collect();
        }
        // Another member can acknowledge a change before the leader has applied it.
        let catch_up = |replica: Arc<Replica>| async move {
            let barrier = timeout(PATIENCE.min(limit), node.barrier(replica.group)).await;
            let end = replica.tail.lock().end().0;
            (replica, (barrier == Ok(true)).then_some(end))
        };
        let led = join_all(led.map(catch_up)).await;
        let ticket = self.tickets.fetch_add(1, Relaxed) + 1;
        for (replica, _) in &led {
            let mut duty = replica.duty.lock();
            duty.ticket = duty.ticket.max(ticket);
            // The answer promises a restore, so the leader looks for all necessary objects. This
            // would end the upload of a base.
            if !duty.lanes[Lane::Bases as usize].is_busy {
                duty.listing = None;
            }
            duty.hurry();
        }
        // A busy group may never be complete. The time of a later entry then shows enough.
        let is_done = |replica: &Replica, end| {
            let is_published = self.reports.lock().has_published(replica.group, ticket);
            let has_keys = || {
                let version = node.encryption(replica.group).map(|keys| keys.version);
                replica.duty.lock().listing.as_ref().is_some_and(|listing| listing.keys == version)
            };
            let is_archived = is_published || replica.duty.lock().archived > Some(end);
            is_archived && (!demand.awaits_keys || has_keys())
        };
        let is_over =
            || led.iter().all(|(of, end)| end.is_none_or(|end| is_done(of, end) || !leads(of)));
        self.wait_until(until - Instant::now(), is_over).await;
        let outcome = |(replica, end): &(Arc<Replica>, _)| Outcome {
            group: replica.group.0,
            failure: match *end {
                None => Some(NO_QUORUM.to_owned()),
                Some(end) if is_done(replica, end) => None,
                Some(_) => {
                    let error = self.progress(replica.group).and_then(|progress| progress.error);
                    Some(error.unwrap_or_else(|| UNFINISHED.to_owned()))
                }
            },
        };
        led.iter().map(outcome).collect()
    }
}
