//! Checks whether a store is in service, has a quorum, and has sound replicas on the right nodes.

use std::collections::BTreeSet;

use conclave_catalog::{CATALOG, DEFAULT};
use conclave_metrics::StoreFacts;

use super::{Case, Kind, View};

/// A disk hangs if it has not answered for this long.
const STALL_SECONDS: u64 = 5;
/// The problems of a member that say why its replica of `default` takes no part.
const ABSENCES: [Kind; 4] = [Kind::NoLeader, Kind::Silent, Kind::NotStarted, Kind::Unreported];

impl View {
    /// The voters that this member does not reach, or that report a damage in `all`.
    fn absent(&self, all: &[Self]) -> BTreeSet<u64> {
        let failed = all.iter().filter(|view| view.facts.unreachable.contains(&view.member));
        failed.map(|view| view.member).chain(self.facts.unreachable.iter().copied()).collect()
    }

    fn reaches_majority(&self, all: &[Self]) -> bool {
        2 * self.absent(all).len() < self.facts.voters.max(1) as usize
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
pub(crate) fn is_electing(views: &[View]) -> bool {
    !has_quorum(views) && views.iter().any(|view| view.reaches_majority(views))
}

/// The remedy for a store that lacks replicas because its pool lacks nodes.
pub(super) fn enlarge_pool(store: &StoreFacts) -> Option<String> {
    let pool = store.short_pool.as_ref()?;
    Some(format!(
        "The pool {pool} has too few usable nodes. Start those that are down, or give it another \
         one: `conclave node set NODE --pool={pool}`"
    ))
}

impl Case<'_> {
    /// Adds the problem of a store that has no running replicas. Returns whether there is one.
    pub(super) fn is_out_of_service(&mut self) -> bool {
        let StoreFacts { id, name, .. } = self.store;
        if self.store.awaits_snapshot {
            self.add(
                Kind::Incomplete,
                "The snapshot for the new store has not arrived yet.",
                format!("If the creation has failed: `conclave store purge {id}`"),
            );
        } else if self.store.is_lost {
            self.add(
                Kind::Lost,
                "All replicas are lost. The settings and credentials stay until a purge.",
                format!(
                    "From the archive: `conclave archive rewind URL --store={name} --at=latest \
                     --force`. From a back-up: `conclave store replace {name} FILE`. If a new \
                     store has taken the name, first delete and purge it. To give the lost store \
                     up: `conclave store purge {id} --force`"
                ),
            );
        } else if self.store.is_displaced {
            self.add(
                Kind::Displaced,
                "A rewind or a replacement has taken the store out of service, and has not \
                 finished. The data stays.",
                format!(
                    "If that command has stopped, repeat it, or run `conclave store undelete \
                     {id}`. To give the store up: `conclave store purge {id}`"
                ),
            );
        } else {
            return false;
        }
        true
    }

    pub(super) fn quorum(&mut self) {
        let views = self.views;
        // Every member has a replica of `default`, so a member's problem says what is wrong.
        let is_explained = self.store.id == DEFAULT.0
            && self.verdict.problems.iter().any(|found| ABSENCES.contains(&found.kind));
        if is_electing(views) {
            let cause = "The replicas have not elected a leader, so writes fail.";
            let remedy = "Check that the members reach each other's peer URLs, and see their logs.";
            self.add(Kind::NoQuorum, cause, remedy).is_explained = is_explained;
            return;
        }
        if !has_quorum(views) {
            let absent = views.iter().map(|view| view.absent(views)).min_by_key(BTreeSet::len);
            let absent = self.reports.names.of(absent.unwrap_or_default());
            let holders = self.members(|view| view.facts.replica.is_some());
            let others = if holders.is_empty() { "the other members" } else { &holders };
            let cause =
                format!("There is no quorum without the replicas on {absent}, so writes fail.");
            let remedy = format!(
                "Start these members, or repair the network between them and {others}. Only if \
                 their data is lost, restore it: see docs/operations/way-back.md."
            );
            self.add(Kind::NoQuorum, cause, remedy).is_explained = is_explained;
            return;
        }
        let behind = self.members(|view| view.facts.is_catching_up);
        if !behind.is_empty() {
            self.add(
                Kind::CatchingUp,
                format!("The replicas on {behind} have not caught up since their start."),
                "Wait, and stop no other member meanwhile. If this lasts, check the network and \
                 the disks of these members.",
            );
        }
        let lacks = |view: &&View| view.facts.replica.is_some_and(|own| own.missing_replicas > 0);
        let Some(leader) = views.iter().find(lacks) else { return };
        let (cause, remedy) = match &leader.facts.unreachable[..] {
            [] => (
                "There are too few replicas.".to_owned(),
                "Wait until the cluster has added them. `conclave node list` shows the moves.",
            ),
            absent => (
                format!(
                    "The replicas on {} do not answer.",
                    self.reports.names.of(absent.to_vec())
                ),
                "Start the members that are down. If they run, repair their network. If a member \
                 is lost, remove it, and the cluster replaces its replicas.",
            ),
        };
        let remedy = enlarge_pool(self.store).unwrap_or_else(|| remedy.to_owned());
        self.add(Kind::MissingReplicas, cause, remedy).is_explained = is_explained;
    }

    /// Checks each replica and its machine.
    pub(super) fn replicas(&mut self) {
        for view in self.views {
            self.replica(view);
        }
    }

    fn replica(&mut self, view: &View) {
        let View { member, facts, .. } = view;
        let names = &self.reports.names;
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
    }

    pub(super) fn pool(&mut self) {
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
}
