//! Decides what is wrong with a store, and what an operator can do.

pub(super) mod archive;
mod kind;

use std::collections::{BTreeMap, BTreeSet};

use conclave_catalog::{CATALOG, DEFAULT};
use conclave_fair::Limit;
use conclave_metrics::{ReplicaFacts, StoreFacts};
use conclave_runtime::utc::timestamp;

pub(super) use self::kind::Kind;
use super::usage::Usage;
use crate::problems::bytes;

/// A disk hangs if it has not answered for this long.
const STALL_SECONDS: u64 = 5;
/// The command that feeds a following store reports its contact at least twice a minute.
const CONTACT_SECONDS_MAX: u64 = 120;
/// Credentials that expire within this time are a problem. A rotation involves the tenant, so it
/// needs more time than a new certificate of a node.
const EXPIRY_NOTICE_SECONDS: u64 = 30 * 24 * 60 * 60;

/// What one member reports about one store.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct View {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    #[prost(message, required, tag = "2")]
    pub(super) facts: StoreFacts,
    #[prost(message, required, tag = "3")]
    pub(super) usage: Usage,
}

impl View {
    pub(super) fn leads(&self) -> bool {
        self.facts.replica.is_some_and(|replica| replica.leader == Some(self.member))
    }

    /// The voters that this member does not reach, or that report a damage in `all`.
    fn absent(&self, all: &[Self]) -> BTreeSet<u64> {
        let failed = all.iter().filter(|view| view.facts.unreachable.contains(&view.member));
        failed.map(|view| view.member).chain(self.facts.unreachable.iter().copied()).collect()
    }

    fn reaches_majority(&self, all: &[Self]) -> bool {
        2 * self.absent(all).len() < self.facts.voters.max(1) as usize
    }
}

/// A problem of a store. The cause does not name the store, so that many stores can share it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    pub(super) cause: String,
    pub(super) remedy: String,
}

/// The names of the members, by id.
#[derive(Debug, Default)]
pub(super) struct Names(pub(super) BTreeMap<u64, String>);

impl Names {
    /// Lists members. A member without a known name appears with its id.
    pub(super) fn of(&self, ids: impl IntoIterator<Item = u64>) -> String {
        let name = |id| match self.0.get(&id) {
            Some(name) if !name.is_empty() => name.clone(),
            _ => format!("{id:x}"),
        };
        Vec::from_iter(ids.into_iter().map(name).collect::<BTreeSet<_>>()).join(", ")
    }
}

/// Whether the store can commit. An idle store sends no heartbeats, so its replicas can still name
/// a leader that is gone or alone.
fn has_quorum(views: &[View]) -> bool {
    if views.iter().any(View::leads) {
        return views.iter().any(|view| view.leads() && view.reaches_majority(views));
    }
    if views.iter().all(|view| view.facts.replica.is_none()) {
        return views.iter().any(|view| view.reaches_majority(views));
    }
    views.iter().any(|view| {
        let leader = view.facts.replica.and_then(|replica| replica.leader);
        leader.is_some_and(|leader| !view.absent(views).contains(&leader))
    })
}

/// Whether the store has no leader, but enough replicas to elect one.
pub(super) fn is_electing(views: &[View]) -> bool {
    !has_quorum(views) && views.iter().any(|view| view.reaches_majority(views))
}

/// The problems of a store, the most severe first. `views` are the reports of one or more members
/// about this store. `now` is the time in seconds since 1970.
pub(super) fn judge(views: &[View], names: &Names, now: u64) -> Vec<Finding> {
    let Some(View { facts: store, .. }) = views.first() else { return Vec::new() };
    let mut case = Case { store, views, names, found: Vec::new() };
    if store.awaits_snapshot {
        case.add(
            Kind::Incomplete,
            "The snapshot for the new store has not arrived yet.",
            format!("If the creation has failed: `conclave store purge {}`", store.id),
        );
        return case.found;
    }
    if store.is_lost {
        case.add(
            Kind::Lost,
            "All replicas are lost. The settings and credentials stay until a purge.",
            format!(
                "From the archive: `conclave archive rewind URL --store={0} --at=latest --force`. \
                 From a back-up: `conclave store replace {0} FILE`. If a new store has taken the \
                 name, first delete and purge it. To give the lost store up: `conclave store purge \
                 {1} --force`",
                store.name, store.id
            ),
        );
        return case.found;
    }
    case.replicas();
    case.data();
    case.room();
    views.iter().for_each(|view| case.machine(view));
    case.refusals();
    case.archive();
    case.backups();
    case.credentials(now);
    case.following(now);
    case.found.sort();
    case.found
}

/// A store that is being judged.
struct Case<'a> {
    store: &'a StoreFacts,
    views: &'a [View],
    names: &'a Names,
    found: Vec<Finding>,
}

impl Case<'_> {
    fn add(&mut self, kind: Kind, cause: impl Into<String>, remedy: impl Into<String>) {
        self.found.push(Finding { kind, cause: cause.into(), remedy: remedy.into() });
    }

    fn replicas(&mut self) {
        let views = self.views;
        if is_electing(views) {
            return self.add(
                Kind::NoQuorum,
                "The replicas have not elected a leader, so writes fail.",
                "Check that the members reach each other's peer URLs, and see their logs.",
            );
        }
        if !has_quorum(views) {
            let absent = views.iter().map(|view| view.absent(views)).min_by_key(BTreeSet::len);
            let absent = self.names.of(absent.unwrap_or_default());
            let holders = views.iter().filter(|view| view.facts.replica.is_some());
            let holders = self.names.of(holders.map(|view| view.member));
            let others = if holders.is_empty() { "the other members" } else { &holders };
            return self.add(
                Kind::NoQuorum,
                format!("There is no quorum without the replicas on {absent}, so writes fail."),
                format!(
                    "Start these members, or repair the network between them and {others}. Only \
                     if their data is lost, restore it: see docs/operations/way-back.md."
                ),
            );
        }
        let behind = views.iter().filter(|view| view.facts.is_catching_up);
        let behind = self.names.of(behind.map(|view| view.member));
        if !behind.is_empty() {
            self.add(
                Kind::CatchingUp,
                format!("The replicas on {behind} have not caught up since their start."),
                "Wait, and stop no other member meanwhile. If this lasts, check the network and \
                 the disks of these members.",
            );
        }
        let lacks = |view: &&View| view.facts.replica.is_some_and(|of| of.missing_replicas > 0);
        match views.iter().find(lacks).map(|leader| &leader.facts.unreachable[..]) {
            None => {}
            Some([]) => self.add(
                Kind::MissingReplicas,
                "There are too few replicas.",
                "Wait until the cluster has added them. `conclave node list` shows the moves.",
            ),
            Some(absent) => self.add(
                Kind::MissingReplicas,
                format!("The replicas on {} do not answer.", self.names.of(absent.to_vec())),
                "Start the members that are down. If they run, repair their network. If a member \
                 is lost, remove it, and the cluster replaces its replicas.",
            ),
        }
    }

    fn data(&mut self) {
        let (name, views) = (&self.store.name, self.views);
        let replicas = || views.iter().filter_map(|view| view.facts.replica);
        if replicas().any(|replica| replica.is_corrupt) {
            self.add(
                Kind::Corrupt,
                "The alarm CORRUPT is active: a client has raised it, or replicas differ.",
                "See docs/operations/hash-checks.md. If the data is right, a client of the store \
                 ends the alarm with \"etcdctl alarm disarm\".",
            );
        }
        let Some(largest) = replicas().max_by_key(|replica| replica.size_bytes) else { return };
        let ReplicaFacts { size_bytes, quota_bytes, .. } = largest;
        let near = quota_bytes.filter(|quota| size_bytes > quota / 5 * 4);
        let is_default = self.store.id == DEFAULT.0;
        let remedy = || {
            if is_default {
                return "Raise --quota-backend-bytes, or delete keys and run `conclave store \
                        compact default`"
                    .to_owned();
            }
            format!(
                "Raise the quota with `conclave store set {name} --quota-bytes=BYTES`, or delete \
                 keys and run `conclave store compact {name}`"
            )
        };
        let used = |quota| format!("uses {} of its quota of {}", bytes(size_bytes), bytes(quota));
        match (replicas().any(|replica| replica.is_full), near) {
            (true, Some(quota)) => self.add(
                Kind::Full,
                format!("The store is full (alarm NOSPACE): it {}.", used(quota)),
                remedy(),
            ),
            (true, None) => self.add(
                Kind::Full,
                "The alarm NOSPACE refuses new data, although the quota is not used up.",
                format!("If the alarm stays, run `conclave store compact {name}`"),
            ),
            (false, Some(quota)) => {
                self.add(Kind::AlmostFull, format!("The store {}.", used(quota)), remedy());
            }
            (false, None) => {}
        }
    }

    fn room(&mut self) {
        let outgrown = self.views.iter().filter(|view| view.facts.outgrows_disk);
        let members = self.names.of(outgrown.map(|view| view.member));
        if !members.is_empty() {
            self.add(
                Kind::OutgrowsDisk,
                format!(
                    "New data is refused, because the store would fill the disks of {members}."
                ),
                format!(
                    "Enlarge the disks or add nodes. Or let the tenant delete most of the data, \
                     and run `conclave store compact {}`. See docs/operations/disks.md.",
                    self.store.name
                ),
            );
        }
        let Some(pool) = &self.store.outside_pool else { return };
        if self.store.pool_lacks_nodes {
            self.add(
                Kind::OutsidePool,
                format!("The pool {pool} has too few usable nodes, so other nodes have replicas."),
                format!("Give it more nodes: `conclave node set NODE --pool={pool}`"),
            );
        } else {
            self.add(
                Kind::OutsidePool,
                format!("Some replicas have not moved to the pool {pool} yet."),
                "Wait for the moves. If they are stopped, or the disks of the pool lack room, \
                 `conclave node list` shows it.",
            );
        }
    }

    /// Checks the disk and the back-ups of one member.
    fn machine(&mut self, view: &View) {
        let View { member, facts, .. } = view;
        let names = self.names;
        let member = || names.of([*member]);
        let stall = facts.replica.map_or(0, |replica| replica.disk_stall_seconds);
        if stall >= STALL_SECONDS {
            self.add(
                Kind::DiskHangs,
                format!("The disk of member {} hangs: a write has taken {stall} s.", member()),
                "Check the disk and the kernel's log. If the other members have a quorum, stop \
                 this member until its disk works.",
            );
        }
        // If two of three members are down, the third judges itself unfit. But no fit member serves
        // its clients, and its machine has the only replica that still runs.
        if let Some(reason) = &facts.sickness
            && !facts.is_catching_up
            && (view.reaches_majority(self.views) || has_quorum(self.views))
        {
            self.add(
                Kind::SickMember,
                format!("Member {} is sick: {reason}.", member()),
                "Fit members serve its clients. Repair or replace its machine, and stop no other \
                 member meanwhile. See docs/operations/sick-member.md.",
            );
        }
        if let Some(damage) = &facts.damage {
            let remedy = if [CATALOG.0, DEFAULT.0].contains(&facts.id) {
                "The member replaces this state by itself, if all members run and one has an \
                 intact state. Check its disk. If no state is intact, restore the cluster: see \
                 docs/operations/damage.md."
            } else if has_quorum(self.views) {
                "The cluster rebuilds the replica by itself, unless the moves are stopped. Check \
                 the disk of this member."
            } else {
                "The cluster rebuilds the replica only if the other replicas have a quorum. \
                 Otherwise use the archive or a back-up: see docs/operations/damage.md."
            };
            let cause = format!("The replica on member {} is damaged: {damage}.", member());
            self.add(Kind::DamagedReplica, cause, remedy);
        }
        if let Some(error) = &facts.backup_error {
            self.add(
                Kind::BackupFails,
                format!("The last back-up on member {} has failed: {error}.", member()),
                "Check that the directory of --backup-dir is writable and has space. The member \
                 tries again by itself.",
            );
        }
    }

    /// A member saves only its own replicas. If only some members make back-ups, a store can
    /// therefore have none, although no back-up fails.
    fn backups(&mut self) {
        let views = self.views;
        let holders = || views.iter().filter(|view| view.facts.replica.is_some());
        if views.iter().any(|view| view.facts.makes_backups == Some(true))
            && holders().count() >= self.store.voters.max(1) as usize
            && holders().all(|view| view.facts.makes_backups == Some(false))
        {
            let members = self.names.of(holders().map(|view| view.member));
            self.add(
                Kind::BackupMissing,
                format!("There are no new back-ups, because the members {members} make none."),
                "Give all members --backup-dir: see docs/operations/back-up.md.",
            );
        }
    }

    fn refusals(&mut self) {
        let mut members = BTreeMap::<&str, Vec<u64>>::new();
        for view in self.views {
            for limit in &view.usage.limits {
                members.entry(limit).or_default().push(view.member);
            }
        }
        for (limit, members) in members {
            let remedy = match Limit::ALL.iter().find(|known| known.name() == limit) {
                Some(Limit::Connections | Limit::Watches) if self.store.id != DEFAULT.0 => {
                    &format!(
                        "Find the client that opens so many, or raise the limit: `conclave store \
                         set {} --max-{limit}=NUMBER`",
                        self.store.name
                    )
                }
                Some(Limit::Memory) => {
                    "Let the clients list in pages, or raise --memory-limit. `conclave store top \
                     --sort=memory` shows who uses the memory."
                }
                Some(Limit::Keys) => "Delete and compact keys, raise --memory-limit, or add nodes.",
                Some(Limit::Answers) => "Find the clients that do not read their answers.",
                Some(Limit::Logins) => "Let the clients keep their tokens, or use certificates.",
                _ => "Let the clients send less at once. See docs/operations/limits.md.",
            };
            let members = self.names.of(members);
            let cause =
                format!("The limit {limit} has refused requests in the last minute, on {members}.");
            self.add(Kind::Refusals, cause, remedy);
        }
    }

    fn following(&mut self, now: u64) {
        let name = &self.store.name;
        if self.views.iter().filter_map(|view| view.facts.replica).any(|it| it.has_diverged) {
            return self.add(
                Kind::FollowingStopped,
                "The source now has another past. The standby has stopped, and it may have the \
                 only copy of newer writes.",
                format!(
                    "To copy the source again: `conclave store create {name} --from=ENDPOINTS \
                     --accept-new-timeline`. To use the standby's data instead: `conclave store \
                     promote {name} --force`"
                ),
            );
        }
        let last = self.views.iter().filter_map(|view| view.facts.replica?.followed_at).max();
        if let Some(at) = last.filter(|at| now.saturating_sub(*at) > CONTACT_SECONDS_MAX) {
            self.add(
                Kind::FollowingStopped,
                format!(
                    "The store has not heard from its source since {} UTC.",
                    &timestamp(at, 0)[..16]
                ),
                format!(
                    "Continue with `conclave store create {name} --from=ENDPOINTS`. If the source \
                     is lost, see docs/operations/move-in.md."
                ),
            );
        }
    }

    fn credentials(&mut self, now: u64) {
        if self.store.has_outdated_credentials {
            self.add(
                Kind::CredentialsOutdated,
                "Credentials name nodes that have left, and at most one that is still a member.",
                "Update the directory of the credentials with `conclave store refresh DIR`, and \
                 give the files to the clients. Revoke credentials that nobody uses.",
            );
        }
        let (kind, verb, at) = match self.store.credentials_expire_at {
            Some(at) if at <= now => (Kind::CredentialsExpired, "expired", at),
            Some(at) if at < now + EXPIRY_NOTICE_SECONDS => (Kind::CredentialsExpire, "expire", at),
            _ => return,
        };
        self.add(
            kind,
            format!("Credentials {verb} on {}.", &timestamp(at, 0)[..10]),
            format!(
                "Make new ones with `conclave store rotate {0} --credentials=DIR`. When the \
                 clients use them: `conclave store revoke {0} --id=ID`",
                self.store.name
            ),
        );
    }
}
