//! Asks all members for the state of their replicas. [`conclave_catalog::safety`] judges them.

use std::{collections::BTreeMap, sync::Arc};

use conclave_backend::{CatalogView as _, ReplicaProgress as _, Stage, fitness::Grade};
use conclave_catalog::{
    CATALOG, DEFAULT, DEFAULT_NAME, Store,
    safety::{Census, Health, Holder, Redundancy},
};
use conclave_consensus::{GroupId, Membership};
use conclave_storage::LogStore as _;
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use tokio::time::sleep;

use crate::{
    catalog::Catalog,
    reports::{Report, ReportRequest, Reporter, reachable},
    usage::CATALOG_NAME,
};

/// The pauses between the looks, as fractions of the election timeout.
const PAUSE_DIVISORS: [u32; 4] = [64, 16, 4, 1];
/// In a request, this id stands for all stores.
const ALL: u64 = 0;

/// What a member knows about its own replicas.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Inventory {
    /// By group.
    #[prost(btree_map = "uint64, message", tag = "1")]
    replicas: BTreeMap<u64, Condition>,
    /// The members that the member reaches.
    #[prost(fixed64, repeated, tag = "2")]
    reachable: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Condition {
    #[prost(enumeration = "Health", tag = "1")]
    health: i32,
    /// Set if the replica knows its vote better than the catalog does, which lags behind a move.
    #[prost(bool, optional, tag = "2")]
    votes: Option<bool>,
    /// The last slot in the log.
    #[prost(uint64, tag = "3")]
    stored: u64,
    #[prost(uint64, tag = "4")]
    chosen: u64,
}

/// The answers of the members, by id.
type Reports = BTreeMap<u64, Report>;

fn condition(reports: &Reports, node: u64, group: u64) -> Option<&Condition> {
    reports.get(&node)?.inventory.as_ref()?.replicas.get(&group)
}

fn listed_stores(catalog: &Catalog, only: u64) -> Vec<Arc<Store>> {
    match catalog.get() {
        Some(catalog) if only == ALL => catalog.reader.stores(),
        catalog => Vec::from_iter(catalog.and_then(|found| found.reader.store(GroupId(only)))),
    }
}

impl Reporter {
    /// This member's replicas of one store, or of all.
    pub(crate) fn inventory(&self, only: u64) -> Inventory {
        let mut replicas = BTreeMap::new();
        let mut add = |group: GroupId, has_caught_up: bool, votes| {
            let cannot_store = self.fitness.verdicts.borrow().own.of(group.0) >= Grade::Stuck;
            let health = if self.repairs.damage(group).is_some() {
                Health::Damaged
            } else if !has_caught_up {
                Health::Behind
            } else if cannot_store || self.fitness.sickness(group).is_some() {
                Health::Sick
            } else {
                Health::Well
            };
            let stored = self.node.storage.wal.state(group).last.0;
            let chosen = self.handle.committed(group).0;
            replicas.insert(group.0, Condition { health: health.into(), votes, stored, chosen });
        };
        add(DEFAULT, self.default.standing().stage == Stage::Current, None);
        add(CATALOG, self.catalog.get().is_some() && self.catalog.knows_domain(), None);
        for store in listed_stores(&self.catalog, only) {
            let Some((_, stage)) = store.replica_at(self.place) else { continue };
            let group = GroupId(store.group);
            let hosted = self.hosted.read().get(&group).cloned();
            match hosted {
                Some(hosted) if hosted.votes() => {
                    add(group, hosted.standing().stage == Stage::Current, Some(true));
                }
                Some(hosted) if !hosted.runs() && stage != conclave_catalog::Stage::Wanted => {
                    add(group, false, Some(false));
                }
                _ => add(group, false, None),
            }
        }
        Inventory { replicas, reachable: reachable(&self.node).into_iter().collect() }
    }
}

/// Finds out how many healthy replicas each store has.
pub(crate) struct CensusTaker {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) reporter: Arc<Reporter>,
}

impl CensusTaker {
    /// The members do not answer at the same moment. So a write or a move can make a healthy store
    /// look weak for a moment, and such a store gets some more looks.
    pub(crate) async fn take(&self, only: Option<u64>) -> Census {
        let only = only.unwrap_or(ALL);
        let request =
            ReportRequest { is_short: true, inventory_of: Some(only), ..ReportRequest::default() };
        let ask = || {
            self.reporter.ask_nodes(reachable(&self.node).into_iter().collect(), request.clone())
        };
        let first = ask().await;
        let mut census = self.census_of(only, &first, &first);
        let mut answers = first.len();
        for divisor in PAUSE_DIVISORS {
            let is_strong =
                |store: &&Redundancy| store.missing() == 0 && census.needed_by(store).is_empty();
            let strong = census.stores.iter().filter(is_strong);
            let mut strong = BTreeMap::from_iter(strong.map(|store| (store.group, store.clone())));
            let is_done =
                |store: &Redundancy| strong.contains_key(&store.group) || !store.matters();
            if census.stores.iter().all(is_done) || answers < self.voter_count() {
                break;
            }
            sleep(self.node.config.election_timeout / divisor).await;
            let reports = ask().await;
            answers = reports.len();
            census = self.census_of(only, &first, &reports);
            // What was strong before a member fell silent is strong no longer.
            if answers >= first.len() {
                for store in &mut census.stores {
                    if let Some(earlier) = strong.remove(&store.group) {
                        *store = earlier;
                    }
                }
            }
        }
        census
    }

    /// The number of members that vote, or will vote when they have caught up.
    fn voter_count(&self) -> usize {
        self.node.members.list().iter().filter(|member| !member.is_learner).count()
    }

    /// A replica has caught up if `reports` show that it has stored what was chosen in `first`.
    fn census_of(&self, only: u64, first: &Reports, reports: &Reports) -> Census {
        let members = self.voter_count();
        let catalog = self.catalog.get();
        let nodes = catalog.map(|catalog| catalog.reader.nodes()).unwrap_or_default();
        let listed = listed_stores(&self.catalog, only);
        let mut census =
            Census::of(listed.iter().map(|store| &**store), &nodes, members, |_, _| {
                Health::Unknown
            });
        census.pools = catalog.map(|catalog| catalog.reader.pools()).unwrap_or_default();
        let default = &self.default.store.group;
        let mut own = vec![of_group(DEFAULT, DEFAULT_NAME, &default.membership.borrow(), members)];
        if catalog.is_some() || !default.reader.catalog_founders().is_empty() {
            let membership = catalog.map_or(&default.membership, |catalog| &catalog.membership);
            own.push(of_group(CATALOG, CATALOG_NAME, &membership.borrow(), members));
        }
        own.retain(|store| only == ALL || only == store.group);
        census.stores.splice(..0, own);

        for Redundancy { group, chosen, holders, .. } in &mut census.stores {
            for holder in holders.iter_mut().filter(|holder| holder.health != Health::Gone) {
                if !reports.contains_key(&holder.node) {
                    continue;
                }
                let Some(now) = condition(reports, holder.node, *group) else {
                    holder.health = Health::Behind;
                    continue;
                };
                let earlier = condition(first, holder.node, *group).unwrap_or(now);
                *chosen = earlier.chosen.max(*chosen);
                holder.health = now.health();
                holder.votes = now.votes.unwrap_or(holder.votes);
                holder.stored = (now.stored == earlier.stored).then_some(now.stored);
            }
        }
        for (node, report) in reports {
            let Some(inventory) = &report.inventory else { continue };
            let missed = reports.keys().filter(|other| !inventory.reachable.contains(other));
            census.cut.extend(missed.map(|other| (*node, *other)));
        }
        census
    }
}

/// The replicas of a group that has one on every member.
fn of_group(group: GroupId, name: &str, membership: &Membership, members: usize) -> Redundancy {
    let holders = membership.nodes.iter().map(|(replica, node)| Holder {
        node: node.0,
        votes: membership.is_voter(*replica),
        health: Health::Unknown,
        stored: None,
    });
    Redundancy {
        group: group.0,
        name: name.to_owned(),
        meant: members,
        quorums: membership.quorums,
        holders: holders.collect(),
        ..Redundancy::default()
    }
}
