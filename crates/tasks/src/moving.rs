//! Moves replicas while this node leads the catalog. [`conclave_catalog::plan`] decides where the
//! replicas should be. This module decides when each move begins, and which nodes count as *lost*
//! because they have not answered for too long.

use std::{collections::BTreeMap, time::Duration};

use conclave_catalog::{Command, Contact, Move, Node, Reader, Refusal, due, next_lost};
use conclave_consensus::GroupId;
use tokio::time::Instant;

use crate::Error;

/// Maximum number of replicas that a node receives at the same time. With this limit, a new node
/// soon completes its first replicas, and the other nodes keep enough capacity for their clients.
const RECEIVING_MAX: usize = 8;
/// If a node has not answered for this number of election timeouts, it gets no further replicas.
const SILENT_ELECTIONS: u32 = 5;
/// Time for which a newly started move always counts towards [`RECEIVING_MAX`]. Later, the move
/// counts only while the target node reports that it is receiving data. So a stuck move, for
/// example of a store without a quorum, does not block other moves.
const START_MAX: Duration = Duration::from_secs(10);

/// What the leader of the catalog knows about the nodes and the moves of replicas.
#[derive(Debug)]
pub struct Moves {
    /// The time at which this leader first found each node in the catalog.
    found: BTreeMap<u64, Instant>,
    /// If a node has not answered for this time, it gets no further replicas. See
    /// [`SILENT_ELECTIONS`].
    patience: Duration,
    /// When each node last answered, and how many replicas it was receiving.
    reports: BTreeMap<u64, (Instant, u32)>,
    /// The time at which the last move of each group began.
    begun: BTreeMap<u64, Instant>,
    /// The planned moves. They are valid only as long as the catalog's version equals `version`.
    planned: Vec<Move>,
    version: u64,
}

impl Moves {
    /// The knowledge of a new leader.
    #[must_use]
    pub fn new(election_timeout: Duration) -> Self {
        Self {
            found: BTreeMap::new(),
            patience: SILENT_ELECTIONS * election_timeout,
            reports: BTreeMap::new(),
            begun: BTreeMap::new(),
            planned: Vec::new(),
            version: 0,
        }
    }

    /// Records the nodes that have answered, each with the number of replicas that it is receiving.
    pub fn update(&mut self, reports: impl IntoIterator<Item = (u64, u32)>, now: Instant) {
        self.reports.extend(reports.into_iter().map(|(node, report)| (node, (now, report))));
    }

    /// Lets the next call plan again, although the catalog has not changed.
    pub fn forget_plan(&mut self) {
        self.version = 0;
    }

    /// Records when this leader first saw each node of the catalog. Without this record, a node
    /// that has just joined the cluster would count as lost, because it has not answered yet.
    fn find(&mut self, nodes: &[Node], now: Instant) {
        self.found.retain(|found, _| nodes.iter().any(|node| node.id == *found));
        for node in nodes {
            self.found.entry(node.id).or_insert(now);
        }
    }

    fn contact(&self, node: u64, now: Instant) -> Contact {
        let last = self.reports.get(&node).map(|(at, _)| *at);
        let since = last.or_else(|| self.found.get(&node).copied()).unwrap_or(now);
        let silent_for = now.duration_since(since);
        Contact { answers: last.is_some() && silent_for < self.patience, silent_for }
    }

    /// Returns how many more replicas each node can receive now. The result contains only nodes
    /// that have answered recently.
    fn room(&mut self, catalog: &Reader, now: Instant) -> BTreeMap<u64, usize> {
        let mut starting: BTreeMap<u64, usize> = BTreeMap::new();
        self.begun.retain(|group, begun| {
            let store = catalog.store(GroupId(*group)).filter(|store| !store.arriving.is_empty());
            let Some(store) = store.filter(|_| now.duration_since(*begun) < START_MAX) else {
                return false;
            };
            for replica in store.replicas.iter().filter(|of| store.arriving.contains(&of.id)) {
                *starting.entry(replica.node).or_default() += 1;
            }
            true
        });
        let answering = self.reports.iter().filter(|(node, _)| self.contact(**node, now).answers);
        let room = answering.map(|(node, (_, receiving))| {
            let starting = starting.get(node).copied().unwrap_or(0);
            (*node, RECEIVING_MAX.saturating_sub(starting.max(*receiving as usize)))
        });
        room.collect()
    }

    /// Begins the moves that are due. Also updates the catalog if a node has become lost, or if a
    /// lost node answers again.
    ///
    /// # Errors
    /// If a change of the catalog fails. The next call tries again.
    pub async fn begin_due(&mut self, own: &dyn crate::Node, reader: &Reader) -> Result<(), Error> {
        let now = Instant::now();
        self.find(&reader.nodes(), now);
        let contact = |node| self.contact(node, now);
        if let Some(node) = next_lost(&reader.nodes(), contact, own.config().repair_after) {
            let member = format!("{:x}", node.id);
            match node.lost {
                true => tracing::warn!(member, "a silent member loses its replicas of stores"),
                false => tracing::info!(member, "a lost member answers again and gets replicas"),
            }
            own.change(Command::SetNode(node)).await?;
        }
        let version = reader.version();
        if self.version != version {
            self.planned = own.plan(reader).await;
            self.version = version;
        }
        if self.planned.is_empty() {
            return Ok(());
        }
        let room = self.room(reader, now);
        let due = due(&self.planned, &reader.nodes(), room, reader.moves_are_stopped());
        let due: Vec<(u64, Command)> =
            due.into_iter().map(|of| (of.store.group, of.command())).collect();
        for (group, command) in due {
            match own.change(command).await {
                Ok(_) | Err(Error::Refused(Refusal::Outdated)) => {}
                Err(error) => return Err(error),
            }
            self.begun.insert(group, Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conclave_catalog::{CATALOG, Engine, Machine, Place};
    use conclave_consensus::{Ballot, Entry, Epoch, Kind, NodeId, ProposalId, Slot};
    use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);
    const SILENCE: Duration = Duration::from_secs(5);

    /// Returns a catalog in which the store with id 16 moves from node 1 to node 2.
    fn moving() -> Reader {
        let state = MemoryEngine::new().store(CATALOG, 0).unwrap();
        let (mut machine, reader) = Machine::open(state, None).unwrap();
        let places = |id| vec![Place { node: id, incarnation: 7 }];
        let node = |id| Command::SetNode(Node { id, incarnation: 7, ..Node::default() });
        let create = Command::Create {
            name: "a".to_owned(),
            engine: Engine::Raft,
            places: places(1),
            quota_bytes: 0,
            client_names: Vec::new(),
            replica_count: 0,
            snapshot_until: 0,
        };
        let moved = Command::Move { group: 16, version: 3, places: places(2) };
        for (slot, command) in (1..).zip([node(1), node(2), create, moved]) {
            let id = ProposalId::new(NodeId(1), Epoch(1), slot);
            let (slot, payload) = (Slot(slot), command.encode());
            let entry = Entry { slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload };
            machine.apply(&[entry], &|_| false, &mut Vec::new());
        }
        reader
    }

    #[test]
    fn a_node_that_receives_many_replicas_gets_no_others() {
        let (catalog, began) = (moving(), Instant::now());
        let mut moves = Moves::new(ELECTION);
        moves.begun.insert(16, began);
        let report = |receiving| [(2, receiving)];
        assert_eq!(moves.room(&catalog, began), BTreeMap::new(), "no node has answered yet");
        moves.update(report(0), began);
        assert_eq!(moves.room(&catalog, began)[&2], RECEIVING_MAX - 1, "one has just begun");
        moves.update(report(5), began);
        assert_eq!(moves.room(&catalog, began)[&2], RECEIVING_MAX - 5);
        moves.update(report(100), began);
        assert_eq!(moves.room(&catalog, began)[&2], 0);
        // The store has no leader, so the node never receives its data.
        let later = began + START_MAX;
        moves.update(report(0), later);
        assert_eq!(moves.room(&catalog, later)[&2], RECEIVING_MAX);
        assert_eq!(moves.room(&catalog, later + SILENCE), BTreeMap::new(), "the node is silent");
    }

    #[test]
    fn a_new_leader_does_not_know_yet_which_nodes_answer() {
        let began = Instant::now();
        let mut moves = Moves::new(ELECTION);
        let contact = |answers, silent_for| Contact { answers, silent_for };
        let node = |id| Node { id, ..Node::default() };
        moves.find(&[node(1)], began);
        assert_eq!(moves.contact(1, began), contact(false, Duration::ZERO));
        assert_eq!(moves.contact(1, began + SILENCE), contact(false, SILENCE));
        moves.update([(1, 0)], began + SILENCE);
        assert_eq!(moves.contact(1, began + SILENCE), contact(true, Duration::ZERO));
        assert_eq!(moves.contact(1, began + 2 * SILENCE), contact(false, SILENCE));
        moves.find(&[node(1), node(2)], began + SILENCE);
        assert_eq!(moves.contact(2, began + SILENCE), contact(false, Duration::ZERO), "it is new");
    }
}
