//! Does the work of the catalog's leader. This leader ensures the following:
//!
//! - The catalog's group has the same members as the group of the store `default`, with the same
//!   voters and the same learners.
//! - The catalog lists the nodes of the cluster.
//! - The replicas of the stores move when the nodes change ([`Moves`]).
//! - The entry of a deleted store is removed after some time.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use conclave_api::etcdserverpb::Member;
use conclave_backend::Change;
use conclave_catalog::{Command, Node, Replica, State, Step, Store, member_step};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use conclave_tasks::{self as tasks, Deletions, Moves};
use tokio::time::{Instant, timeout};

use crate::{
    catalog::{Catalog, CatalogGroup},
    reports::{ReportRequest, Reporter},
    room::{Gauges, surveys::Surveys},
    succession::{Turnover, is_unstarted},
    tasks::TaskHost,
};

/// Interval at which the leader compares the catalog with the cluster.
const TICK: Duration = Duration::from_millis(500);
/// Maximum time for the removal of a member. Within this time, the operator can retry a failed
/// removal. After this time, `end_departures` cancels or completes the removal.
pub const DEPARTURE_MAX: Duration = Duration::from_secs(5 * 60);

/// Returns the next change to the catalog's list of nodes, or `None` if the list matches the
/// members of the cluster. Learners get no entry in the list, because some learners stay in the
/// cluster only for a short time. `directory` returns the id of a member's data directory.
fn node_change(
    nodes: &[Node],
    members: &[Member],
    directory: impl Fn(u64) -> Option<u64>,
) -> Option<Command> {
    let is_member = |node: &&Node| members.iter().any(|member| member.id == node.id);
    if let Some(gone) = nodes.iter().find(|node| !is_member(node)) {
        return Some(Command::RemoveNode { id: gone.id });
    }
    members.iter().filter(|member| !member.is_learner).find_map(|member| {
        let incarnation = directory(member.id)?;
        let known = nodes.iter().find(|node| node.id == member.id).cloned();
        let known = known.unwrap_or(Node { id: member.id, ..Node::default() });
        let is_changed = known.incarnation != incarnation;
        let lost = known.lost && !is_unstarted(&known);
        is_changed.then_some(Command::SetNode(Node { incarnation, lost, ..known }))
    })
}

/// Returns the stores with a replica on `node`, including replicas that are being removed.
pub(crate) fn stores_on(catalog: &CatalogGroup, node: u64) -> impl Iterator<Item = Arc<Store>> {
    let is_here = move |replica: &Replica| replica.node == node;
    let stores = catalog.reader.stores().into_iter();
    stores.filter(move |store| store.replicas.iter().chain(&store.leaving).any(is_here))
}

/// Whether an active store still has a replica on `node`.
fn is_in_use(catalog: &CatalogGroup, node: u64) -> bool {
    stores_on(catalog, node).any(|store| store.state() == State::Active)
}

/// Does the work of the catalog's leader, each time that this node becomes that leader.
pub struct CatalogKeeper {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) gauges: Arc<Gauges>,
    pub(crate) reporter: Arc<Reporter>,
    pub tasks: Arc<TaskHost>,
    pub turnover: Arc<Turnover>,
}

impl CatalogKeeper {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let catalog = self.catalog.group().await;
        while catalog.lead_once(|_| CatalogLeader::new(&self, catalog).keep_catalog()).await {}
    }
}

/// This node as the leader of the catalog. The value lives as long as one leadership.
struct CatalogLeader<'a> {
    keeper: &'a CatalogKeeper,
    catalog: &'a CatalogGroup,
    /// The nodes that are being removed, each with the start time of its removal.
    departures: BTreeMap<u64, Instant>,
    deletions: Deletions,
    moves: Moves,
}

impl<'a> CatalogLeader<'a> {
    fn new(keeper: &'a CatalogKeeper, catalog: &'a CatalogGroup) -> Self {
        let moves = Moves::new(keeper.node.config.election_timeout);
        Self {
            keeper,
            catalog,
            departures: BTreeMap::new(),
            deletions: Deletions::default(),
            moves,
        }
    }

    async fn keep_catalog(mut self) {
        let Self { keeper, catalog, .. } = self;
        let mut changes = keeper.node.members.changes();
        let ids = || catalog.reader.nodes().iter().map(|node| node.id).collect();
        let mut surveys = Surveys::new(keeper);
        loop {
            // Ignore errors, because the next pass of the loop repeats this step.
            let _ = timeout(keeper.node.config.request_timeout(), self.keep_members()).await;
            if let Err(error) = self.keep_entries().await {
                tracing::debug!(%error, "the catalog is not up to date yet");
            }
            if surveys.update(keeper, &catalog.reader).await {
                self.moves.forget_plan();
            }
            if let Err(error) = self.moves.begin_due(&*keeper.tasks, &catalog.reader).await {
                tracing::debug!(%error, "not all due moves have begun");
            }
            self.end_departures(Instant::now()).await;
            let short = ReportRequest { is_short: true, ..ReportRequest::default() };
            let pause = timeout(TICK, changes.changed());
            let (_, reports) = futures::join!(pause, keeper.reporter.ask_nodes(ids(), short));
            self.moves.update(
                reports.iter().map(|(node, report)| (*node, report.receiving)),
                Instant::now(),
            );
        }
    }

    async fn keep_members(&self) {
        let Self { keeper, catalog, .. } = *self;
        let Some(status) = catalog.status().await.filter(|status| status.serving) else { return };
        if !catalog.knows_replicas(keeper.node.config.election_timeout) {
            return;
        }
        // A node that leaves the cluster keeps its replica of the catalog as long as it has
        // replicas of stores.
        let leaving = catalog.reader.nodes().into_iter().filter(|node| node.leaving);
        let leaving = leaving.map(|node| node.id);
        let leaving: Vec<u64> = leaving.filter(|node| !is_in_use(catalog, *node)).collect();
        let next_step = || {
            let default = keeper.default.store.group.membership.borrow().clone();
            let is_settled =
                !default.is_joint() && !default.nodes.is_empty() && !status.config.is_joint();
            if is_settled { member_step(&default, &leaving, &status) } else { None }
        };
        if next_step().is_none() || keeper.catalog.default_barrier().await.is_err() {
            return;
        }
        let outcome = match next_step() {
            None | Some(Step::Report(_)) => return,
            Some(Step::AddLearner { replica, node }) => catalog.add_learner(replica, node).await,
            Some(Step::Change(changes)) => catalog.reconfigure(&changes).await,
        };
        if let Err(error) = outcome {
            tracing::debug!(%error, "the members of the catalog are unchanged");
        }
    }

    /// Updates the catalog's list of nodes, purges the deleted stores whose retention time has
    /// passed, and deletes the stores that have lost all replicas.
    async fn keep_entries(&mut self) -> Result<(), tasks::Error> {
        let Self { keeper, catalog, .. } = *self;
        let mut nodes = catalog.reader.nodes();
        let next_change = |nodes: &[Node]| {
            let directory = |member| keeper.node.members.incarnation(member);
            let members = keeper.node.members.list();
            // A node that rejoins has its entry a moment before it is a member.
            let is_coming = |node: &Node| {
                is_unstarted(node)
                    && members.iter().all(|member| member.id != node.id)
                    && keeper.node.members.peer_urls(node.id).is_some()
            };
            let nodes = Vec::from_iter(nodes.iter().filter(|node| !is_coming(node)).cloned());
            node_change(&nodes, &members, directory)
        };
        while next_change(&nodes).is_some() {
            keeper.catalog.default_barrier().await?;
            if let Some(change) = next_change(&nodes) {
                keeper.turnover.keep_pool(&catalog.reader, &change).await?;
                tasks::Node::change(&*keeper.tasks, change).await?;
            }
            nodes = catalog.reader.nodes();
        }
        self.deletions.purge_due(&*keeper.tasks, &catalog.reader).await
    }

    /// Completes or cancels the removal of a member if the removal has taken longer than
    /// [`DEPARTURE_MAX`]:
    ///
    /// - If the node has already lost its replica of the catalog, completes the removal.
    /// - If the node still has this replica, cancels the removal.
    async fn end_departures(&mut self, now: Instant) {
        let Self { keeper, catalog, .. } = *self;
        // A *drain* moves all replicas away from a node. Skip a node if an operator has started its
        // drain, because only the operator can end such a drain.
        let nodes = catalog.reader.nodes().into_iter().filter(Node::is_departing);
        let nodes: BTreeMap<u64, Node> = nodes.map(|node| (node.id, node)).collect();
        self.departures.retain(|id, _| nodes.contains_key(id));
        for (id, node) in nodes {
            let began = self.departures.entry(id).or_insert(now);
            if now.duration_since(*began) < DEPARTURE_MAX {
                continue;
            }
            *began = now;
            let outcome = if node.leaving {
                // Complete the removal. The node has already lost its replica of the catalog, so it
                // cannot stay in the cluster.
                keeper.node.members.change(Change::Remove(id)).await.map(drop)
            } else {
                let stays = |node| Node { draining: false, ..node };
                keeper.catalog.mark(id, stays).await
            };
            tracing::warn!(member = format_args!("{id:x}"), ?outcome, "ended an old departure");
        }
    }
}

// The tests of `conclave-node` run single steps of a leader, and keep its state between the steps.
#[doc(hidden)]
impl CatalogKeeper {
    pub async fn keep_entries(
        &self,
        catalog: &CatalogGroup,
        deletions: &mut Deletions,
    ) -> Result<(), tasks::Error> {
        let mut leader = CatalogLeader::new(self, catalog);
        leader.deletions = mem::take(deletions);
        let outcome = leader.keep_entries().await;
        *deletions = leader.deletions;
        outcome
    }

    pub async fn end_departures(
        &self,
        catalog: &CatalogGroup,
        began: &mut BTreeMap<u64, Instant>,
        now: Instant,
    ) {
        let mut leader = CatalogLeader::new(self, catalog);
        leader.departures = mem::take(began);
        leader.end_departures(now).await;
        *began = leader.departures;
    }
}

#[cfg(test)]
mod tests {
    use conclave_catalog::catalog_replica;
    use conclave_consensus::{
        Ballot, Membership, MembershipChange, NodeId, Progress, ReplicaId, Slot, Status,
    };

    use super::*;

    fn node(id: u64) -> Node {
        Node { id, incarnation: id * 7, ..Node::default() }
    }

    /// Returns a membership with replica 1 on node 10, replica 2 on node 20, and so on.
    fn membership(
        voters: &[u64],
        learners: &[u64],
        id: impl Fn(ReplicaId) -> ReplicaId,
    ) -> Membership {
        let ids = |numbers: &[u64]| numbers.iter().map(|nth| id(ReplicaId(*nth))).collect();
        let nodes = voters.iter().chain(learners);
        let all = Membership::of_voters(nodes.map(|nth| (id(ReplicaId(*nth)), NodeId(nth * 10))));
        Membership { voters: ids(voters), learners: ids(learners), ..all }
    }

    /// Returns the next step for the catalog's group, whose leader is replica 1. The replicas in
    /// `away` do not answer.
    fn step(
        default: &Membership,
        catalog: Membership,
        leaving: &[u64],
        away: &[u64],
    ) -> Option<Step> {
        let progress = |replica: ReplicaId| Progress {
            replica,
            matched: Slot(9),
            active: !away.iter().any(|nth| catalog_replica(ReplicaId(*nth)) == replica),
        };
        let status = Status {
            replica: catalog_replica(ReplicaId(1)),
            ballot: Ballot::default(),
            leader: None,
            serving: true,
            last: Slot(9),
            persisted: Slot(9),
            committed: Slot(9),
            applied: Slot(9),
            progress: catalog.members().skip(1).map(progress).collect(),
            config: catalog,
        };
        member_step(default, leaving, &status)
    }

    #[test]
    fn the_catalog_has_the_members_of_default() {
        let of_default = |voters: &[u64], learners: &[u64]| membership(voters, learners, |id| id);
        let catalog =
            |voters: &[u64], learners: &[u64]| membership(voters, learners, catalog_replica);
        let id = |nth| catalog_replica(ReplicaId(nth));
        let change = |changes: &[MembershipChange]| Some(Step::Change(changes.to_vec()));
        let three = of_default(&[1, 2, 3], &[]);
        assert_eq!(step(&three, catalog(&[1, 2, 3], &[]), &[], &[]), None);
        let five = of_default(&[1, 2, 3], &[5, 4]);
        let added = Some(Step::AddLearner { replica: id(4), node: NodeId(40) });
        assert_eq!(
            step(&five, catalog(&[1, 2, 3], &[]), &[], &[]),
            added,
            "in the order of the ids"
        );
        assert_eq!(step(&five, catalog(&[1, 2, 3], &[4, 5]), &[], &[]), None, "learners learn");
        let promoted = change(&[MembershipChange::Promote(id(3))]);
        assert_eq!(step(&three, catalog(&[1, 2], &[3]), &[], &[]), promoted);
        assert_eq!(step(&three, catalog(&[1, 2], &[3]), &[], &[3]), None, "it does not answer");
        let removed = change(&[MembershipChange::Remove(id(3))]);
        assert_eq!(step(&of_default(&[1, 2], &[]), catalog(&[1, 2, 3], &[]), &[], &[3]), removed);
        assert_eq!(step(&three, catalog(&[1, 2, 3], &[]), &[30], &[]), removed);
        assert_eq!(step(&three, catalog(&[1, 2], &[]), &[30], &[]), None);
        assert_eq!(step(&of_default(&[1, 2], &[]), catalog(&[1, 2, 3], &[]), &[], &[2]), None);
    }

    #[test]
    fn entries_follow_the_members_that_vote_and_have_started() {
        let member = |id, is_learner| Member { id, is_learner, ..Member::default() };
        let directory = |id| (id != 4).then_some(id * 7);
        let members = [member(1, false), member(2, true), member(3, false), member(4, false)];
        let change = |nodes: &[Node]| node_change(nodes, &members, directory);
        assert_eq!(change(&[node(1)]), Some(Command::SetNode(node(3))));
        assert_eq!(change(&[node(1), node(3)]), None);
        assert_eq!(change(&[node(1), node(3), node(9)]), Some(Command::RemoveNode { id: 9 }));
    }
}
