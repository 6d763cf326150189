//! Tells the other members and the bucket how far the uploads have come.
//!
//! One notice covers all groups that a node leads. Its answers confirm the leaderships, as a read
//! barrier would, but no sleeping group wakes up.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{GroupId, NodeId, Slot};
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{BoxFuture, ready},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, timeout};

use super::{
    Archiver, Node, Uploads,
    demands::{Demand, Outcome},
    schedule::{Attempts, Duty, PRUNE_PERIOD},
    tail::Replica,
};
use crate::{Claim, HistoryId, Manifest, Time, retention};

/// Maximum time to wait for another member, or for an upload that a member has asked for.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

/// A message about the archive from one member to another.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Notice {
    #[prost(fixed64, tag = "1")]
    history: u64,
    /// How far the sender has uploaded its groups.
    #[prost(message, repeated, tag = "2")]
    reached: Vec<Position>,
    /// Asks for the upload of the entries after this position.
    #[prost(message, optional, tag = "3")]
    missing: Option<Position>,
    /// Asks the leader of this group for its last upload.
    #[prost(uint64, optional, tag = "4")]
    ending: Option<u64>,
    /// Whether a replica should upload the missing entries even if it may have started after them.
    #[prost(bool, tag = "5")]
    is_last_resort: bool,
    #[prost(message, optional, tag = "6")]
    demand: Option<Demand>,
}

impl Notice {
    pub(super) fn demanding(HistoryId(history): HistoryId, demand: Demand) -> Self {
        Self { history, demand: Some(demand), ..Self::default() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Position {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    slot: u64,
    #[prost(uint64, tag = "3")]
    complete_at: u64,
    /// The version of the recipients.
    #[prost(uint64, tag = "4")]
    keys: u64,
}

/// The answer to a [`Notice`]. A member that does not know notices answers with lower tags.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Answer {
    /// The groups in which the receiver follows the sender.
    #[prost(uint64, repeated, tag = "32")]
    followed: Vec<u64>,
    /// Whether the requested upload is complete.
    #[prost(bool, tag = "33")]
    has_uploaded: bool,
    /// The results for those of the demanded groups that the receiver leads.
    #[prost(message, repeated, tag = "34")]
    pub(super) outcomes: Vec<Outcome>,
    /// The time on the receiver's own clock. Only an empty notice asks for it.
    #[prost(uint64, optional, tag = "35")]
    pub(super) clock: Option<u64>,
}

/// A claim, and the number of the last demand before it.
type Claims = BTreeMap<GroupId, (Claim, u64)>;

/// What this node has to tell.
#[derive(Debug, Default)]
pub(super) struct Reports {
    reached: BTreeMap<GroupId, Position>,
    unconfirmed: Claims,
    is_announcing: bool,
    claims: Claims,
    /// The claims in the last manifest.
    published: Claims,
    /// The name of this manifest.
    last_manifest: Option<String>,
    has_new_claims: bool,
    /// The attempts to upload a manifest.
    attempts: Attempts,
    pruning: Attempts,
}

impl Reports {
    pub(super) fn add(&mut self, group: GroupId, duty: &Duty, claim: Option<(Claim, u64)>) {
        let Some(Slot(slot)) = duty.archived.filter(|_| duty.leads) else { return };
        self.reached.insert(
            group,
            Position {
                group: group.0,
                slot,
                complete_at: duty.complete_at.0,
                keys: duty.keys_seen,
            },
        );
        self.unconfirmed.extend(claim.map(|claim| (group, claim)));
    }

    /// Why the work on the manifests fails. Only the leader of the catalog deletes them.
    pub(super) fn error(&self, group: GroupId) -> Option<String> {
        let of_pruning = self.pruning.error.as_ref().filter(|_| group == conclave_catalog::CATALOG);
        self.attempts.error.as_ref().or(of_pruning).cloned()
    }

    /// Whether a manifest has a claim from after the demand with this number.
    pub(super) fn has_published(&self, group: GroupId, ticket: u64) -> bool {
        self.published.get(&group).is_some_and(|(_, met)| *met >= ticket)
    }

    /// Whether all claims are in the bucket, or cannot get there now.
    pub(super) fn is_settled(&self) -> bool {
        let is_writing = self.has_new_claims || self.attempts.is_busy;
        self.attempts.error.is_some()
            || (self.unconfirmed.is_empty() && !self.is_announcing && !is_writing)
    }
}

/// Sends a notice to other members, and returns the answers as they arrive.
fn ask_all<'a>(
    node: &'a dyn Node,
    members: Vec<NodeId>,
    notice: &Notice,
) -> impl Stream<Item = (NodeId, Answer)> + Unpin + use<'a> {
    let ask = |member| {
        timeout(PATIENCE, node.ask(member, notice.clone()))
            .map(move |answer| (member, answer.ok().flatten().unwrap_or_default()))
    };
    members
        .into_iter()
        .filter(|member| *member != node.id())
        .map(ask)
        .collect::<FuturesUnordered<_>>()
}

/// Asks other members for an upload, and waits for the first success.
async fn ask_for_upload(node: &dyn Node, members: Vec<NodeId>, notice: &Notice) -> bool {
    ask_all(node, members, notice).any(|(_, answer)| ready(answer.has_uploaded)).await
}

impl Archiver {
    /// Handles the notice of another member.
    pub async fn answer(&self, node: &dyn Node, from: NodeId, notice: Notice) -> Answer {
        if notice == Notice::default() {
            return Answer { clock: Some(self.own_time().0), ..Answer::default() };
        }
        let groups = notice.reached.iter().map(|position| position.group);
        let follows = |group: &u64| node.leader(GroupId(*group)) == Some(from);
        let followed = groups.filter(follows).collect();
        if *self.history.lock() != Some(HistoryId(notice.history)) {
            return Answer { followed, ..Answer::default() };
        }
        if let Some(demand) = notice.demand {
            return Answer { outcomes: self.meet(node, demand).await, ..Answer::default() };
        }
        for Position { group, slot, complete_at, keys } in notice.reached {
            let Some(replica) = self.replica(GroupId(group)) else { continue };
            let is_of_leader = follows(&group);
            let mut duty = replica.duty.lock();
            duty.keys_seen = duty.keys_seen.max(keys);
            if duty.archived < Some(Slot(slot)) {
                // If this node leads, another leader has added objects in the meantime.
                (duty.archived, duty.listing) = (Some(Slot(slot)), None);
            }
            if duty.archived == Some(Slot(slot)) {
                (duty.complete_at, duty.uploader) = (Time(complete_at), Some(from));
                if is_of_leader {
                    duty.confirmed_at = Time(complete_at);
                }
            }
            replica.tail.lock().trim(Slot(slot));
        }
        let has_uploaded = match (notice.missing, notice.ending) {
            (Some(after), _) => self.help(after, notice.is_last_resort).await,
            (_, Some(group)) => self.finish_here(node, GroupId(group)).await,
            _ => false,
        };
        Answer { followed, has_uploaded, ..Answer::default() }
    }

    /// Uploads the entries after a position, if this node has them with their times.
    async fn help(&self, after: Position, is_last_resort: bool) -> bool {
        let (group, end) = (GroupId(after.group), Slot(after.slot));
        let Some(replica) = self.replica(group) else { return false };
        let wanted = {
            let (mut duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
            tail.trim(end);
            let has_times = tail.has_times_after(end) && (is_last_resort || duty.is_witness());
            if !has_times || tail.end().0 == end {
                return false;
            }
            duty.keys_seen = duty.keys_seen.max(after.keys);
            (duty.archived, duty.wanted) = (Some(end), Some(tail.end().0));
            duty.wanted
        };
        self.wait_until(PATIENCE, || replica.duty.lock().archived >= wanted).await
    }

    /// Lets the leader of a sealed store upload its end. Returns whether a purge can follow.
    pub async fn finish(&self, node: &dyn Node, group: GroupId) -> bool {
        if node.policy(group).is_none() {
            return true;
        }
        let Some(HistoryId(history)) = node.history() else { return false };
        if node.leader(group) == Some(node.id()) {
            return self.finish_here(node, group).await;
        }
        ask_for_upload(
            node,
            node.members(),
            &Notice { history, ending: Some(group.0), ..Notice::default() },
        )
        .await
    }

    async fn finish_here(&self, node: &dyn Node, group: GroupId) -> bool {
        let Some(replica) = self.replica(group) else { return false };
        if node.leader(group) != Some(node.id())
            || timeout(PATIENCE, node.barrier(group)).await != Ok(true)
        {
            return false;
        }
        // The request ends with this future, because an operator can still restore the store.
        let (request, end) = (Arc::new(()), replica.tail.lock().end().0);
        {
            let mut duty = replica.duty.lock();
            duty.ending = Arc::downgrade(&request);
            duty.hurry();
        }
        self.wait_until(PATIENCE, || {
            let duty = replica.duty.lock();
            !duty.is_ending() && duty.archived >= Some(end)
        })
        .await
    }
}

impl Uploads<'_> {
    /// The request for the entries after `end`.
    fn missing(&self, replica: &Replica, end: Slot) -> Notice {
        let keys = replica.duty.lock().keys_seen;
        let missing = Some(Position { group: replica.group.0, slot: end.0, complete_at: 0, keys });
        Notice { history: self.history.0, missing, ..Notice::default() }
    }

    /// Lets all other members upload the entries after `end`, each with its own times. Any of them
    /// may have lagged, but a quorum had each entry when it was acknowledged. A restore takes the
    /// earliest time.
    pub(super) async fn ask_for_times(&self, replica: &Replica, end: Slot) {
        let notice = Notice { is_last_resort: true, ..self.missing(replica, end) };
        ask_all(self.node, self.node.members(), &notice).count().await;
    }

    /// Asks the other members to upload the entries after `end`. Returns false if this replica must
    /// still upload them with its own times.
    pub(super) async fn ask_for_help(&self, replica: &Replica, end: Slot) -> bool {
        let (members, notice) = (self.node.members(), self.missing(replica, end));
        let has_times = replica.tail.lock().has_times_after(end);
        if ask_for_upload(self.node, members.clone(), &notice).await {
            return true;
        }
        if !has_times {
            ask_for_upload(self.node, members, &Notice { is_last_resort: true, ..notice }).await;
        }
        !has_times
    }

    /// Begins the notice and the manifest, if they are due.
    pub(super) fn due_reports(&self, is_tick: bool) -> Vec<BoxFuture<'_, ()>> {
        let (mut reports, mut jobs, now) =
            (self.archiver.reports.lock(), Vec::new(), Instant::now());
        if !reports.is_announcing && !reports.reached.is_empty() {
            reports.is_announcing = true;
            let reached = mem::take(&mut reports.reached).into_values().collect();
            jobs.push(self.announce(reached, mem::take(&mut reports.unconfirmed)).boxed());
        }
        if reports.has_new_claims
            && reports.attempts.can_begin(now)
            && (is_tick || !reports.is_announcing)
        {
            (reports.has_new_claims, reports.attempts.is_busy) = (false, true);
            jobs.push(self.upload_manifest().boxed());
        }
        let catalog = conclave_catalog::CATALOG;
        if is_tick
            && reports.pruning.can_begin(now)
            && self.node.leader(catalog) == Some(self.node.id())
            && let Some(policy) = self.node.policy(catalog)
        {
            reports.pruning.is_busy = true;
            jobs.push(self.prune_manifests(policy.keep.min(PRUNE_PERIOD)).boxed());
        }
        jobs
    }

    /// Sends a notice, and accepts the claims that a quorum confirms.
    async fn announce(&self, reached: Vec<Position>, mut claims: Claims) {
        let mut answers = ask_all(
            self.node,
            self.node.members(),
            &Notice { history: self.history.0, reached, ..Notice::default() },
        );
        let own = self.node.id();
        let led = claims.keys().filter(|group| self.node.leader(**group) == Some(own));
        let mut followers: BTreeSet<_> = led.map(|group| (group.0, own)).collect();
        loop {
            let answer = answers.next().await;
            if let Some((member, answer)) = &answer {
                followers.extend(answer.followed.iter().map(|group| (*group, *member)));
            }
            claims.retain(|group, claim| {
                let Some(members) = self.node.membership(*group) else { return false };
                let follows = |node: &NodeId| followers.contains(&(group.0, *node));
                let is_confirmed = members.meets_every_elect_quorum(|voter| {
                    members.nodes.get(&voter).is_some_and(follows)
                });
                if is_confirmed {
                    if let Some(replica) = self.archiver.replica(*group)
                        && claim.0.time > Time(0)
                    {
                        replica.duty.lock().confirmed_at = claim.0.time;
                    }
                    let mut reports = self.archiver.reports.lock();
                    reports.claims.insert(*group, *claim);
                    reports.has_new_claims = true;
                }
                !is_confirmed
            });
            if claims.is_empty() || answer.is_none() {
                break;
            }
        }
        self.archiver.reports.lock().is_announcing = false;
        self.archiver.wake.notify_one();
        // The next notice does not wait for slow members, but these must still get this one.
        answers.count().await;
    }

    async fn upload_manifest(&self) {
        let written = self.archiver.reports.lock().claims.clone();
        let claims = written.values().map(|(claim, _)| *claim).collect();
        let object = Manifest { node: self.node.id(), time: self.archiver.now(), claims }
            .encode(self.history);
        let previous = self.archiver.reports.lock().last_manifest.clone();
        // In this order, the check also notices a loss just before the upload.
        let upload = async {
            self.bucket.create(&object.name, object.bytes).await?;
            let Some(previous) = previous else { return Ok(false) };
            self.is_lost(&previous).await
        };
        let has_lost = upload.await;
        if has_lost == Ok(true) {
            self.drop_listings();
        }
        let mut reports = self.archiver.reports.lock();
        match has_lost {
            Ok(false) => (reports.published, reports.last_manifest) = (written, Some(object.name)),
            Ok(true) => reports.last_manifest = Some(object.name),
            Err(_) => reports.has_new_claims = true,
        }
        let error = has_lost.err();
        reports.attempts.end("(manifests)", error.as_ref(), PATIENCE);
        // The last segment of a purged store records its end.
        reports.claims.retain(|group, _| error.is_some() || self.node.policy(*group).is_some());
    }

    async fn prune_manifests(&self, pause: Duration) {
        let keep = self.node.confirm_keep(conclave_catalog::CATALOG).await;
        let now = self.archiver.now();
        // Without a keep, only the manifests go that readers no longer use.
        let oldest = keep.map_or(Time(0), |keep| now - keep);
        let undeleted = self.archiver.reports.lock().pruning.undeleted.clone();
        let pruned = match retention::delete(self.bucket, Vec::from_iter(undeleted)).await {
            Ok(_) => retention::prune_manifests(self.bucket, self.history, oldest, now).await,
            refused => refused,
        };
        let pruning = &mut self.archiver.reports.lock().pruning;
        pruning.rests_until = pruned.is_ok().then(|| Instant::now() + pause);
        pruning.end("(manifests)", pruned.err().as_ref(), PRUNE_PERIOD);
    }
}
