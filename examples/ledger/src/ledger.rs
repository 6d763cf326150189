//! Places the shards on nodes, runs transactions, and moves accounts to a new shard.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};

use conclave_commit::twopc::{ParticipantId, Patience, Refusal, Transaction};
use conclave_commit::{CommitError, Options, TransactionManager};
use conclave_consensus::{GroupId, NodeId, Settings};
use conclave_hashring::HashRing;
use conclave_shard::{BoxError, Engine, Keys, Node, Shard};
use rmp_serde::{from_slice, to_vec};
use tokio::time::{Instant, sleep};

use crate::accounts::{self, Amounts, MOVED, Part, SHARDS_AT_FIRST, shard_of};

/// How long a request waits for an account that moves.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);
const RAFT: Engine = |boot| Ok(Box::new(conclave_raft::Raft::new(boot, Settings::default())?));
const PAXOS: Engine = |boot| Ok(Box::new(conclave_paxos::Paxos::new(boot, Settings::default())?));

pub(crate) struct Ledger {
    pub(crate) node: Node,
    ring: HashRing<NodeId>,
    manager: TransactionManager,
    shards: RefCell<Vec<Arc<Shard>>>,
}

fn nodes_of(ring: &HashRing<NodeId>, group: GroupId) -> Vec<NodeId> {
    ring.get_n(group.to_string(), 3).into_iter().copied().collect()
}

impl Ledger {
    pub(crate) async fn open(node: Node, name: String, nodes: u64) -> Result<Self, BoxError> {
        let ring = (1..=nodes).map(NodeId).collect();
        let log = node.decision_log(GroupId(1), &nodes_of(&ring, GroupId(1)), RAFT).await?;
        // Each node coordinates its own transactions, and finishes those of dead nodes.
        let manager = TransactionManager::start(log, Options::of(name));
        let ledger = Self { node, ring, manager, shards: RefCell::default() };
        ledger.open_shards(SHARDS_AT_FIRST).await?;
        Ok(ledger)
    }

    fn count(&self) -> u32 {
        self.shards.borrow().len() as u32
    }

    async fn open_shards(&self, count: u32) -> Result<(), BoxError> {
        for number in self.count()..count {
            let group = GroupId(2 + u64::from(number));
            let engine = if number % 2 == 0 { RAFT } else { PAXOS };
            let run = move |keys: &mut Keys<'_>, part: &[u8]| accounts::run(number, keys, part);
            let shard = self.node.shard(group, &nodes_of(&self.ring, group), engine, run).await?;
            self.manager.register(ParticipantId(number.into()), shard.clone());
            self.shards.borrow_mut().push(shard);
        }
        Ok(())
    }

    /// Returns the balances that the parts have returned.
    pub(crate) async fn commit(&self, parts: BTreeMap<u32, Part>) -> Result<Amounts, BoxError> {
        let mut transaction = Transaction { patience: Patience::InTurn, ..Transaction::default() };
        for (shard, part) in parts {
            transaction.parts.push((ParticipantId(shard.into()), to_vec(&part)?.into()));
        }
        let mut balances = Amounts::new();
        for vote in self.manager.commit(transaction).await?.votes {
            balances.append(&mut from_slice(&vote)?);
        }
        Ok(balances)
    }

    /// Adds to accounts in any shards, and returns their new balances.
    pub(crate) async fn add(&self, changes: &[(&str, i64)]) -> Result<Amounts, BoxError> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut by_shard = BTreeMap::<u32, Amounts>::new();
            for (name, change) in changes {
                let amounts = by_shard.entry(shard_of(name, self.count())).or_default();
                *amounts.entry(name.to_string()).or_default() += change;
            }
            let parts = by_shard.into_iter().map(|(shard, amounts)| (shard, Part::Add(amounts)));
            match self.commit(parts.collect()).await {
                Err(why) if has_moved(&why) && Instant::now() < deadline => sleep(PAUSE).await,
                result => return result,
            }
        }
    }

    /// Only announces the shard to the old ones. [`follow`](Self::follow) does the rest.
    pub(crate) async fn add_shard(&self) -> Result<Amounts, BoxError> {
        let count = self.count();
        self.commit((0..count).map(|shard| (shard, Part::Grow(count))).collect()).await
    }

    /// Each node opens new shards, and tries to fill them. So a move survives the death of a node.
    pub(crate) async fn follow(&self) -> Result<(), BoxError> {
        loop {
            for shard in 0..self.count() {
                self.open_shards(self.count_in(shard).await.unwrap_or_default()).await?;
            }
            let count = self.count();
            if self.count_in(count - 1).await.is_ok_and(|known| known < count) {
                // The move fails if another node was first, or if a shard does not answer.
                let _ = self.fill(count - 1).await;
            }
            sleep(PAUSE).await;
        }
    }

    async fn count_in(&self, shard: u32) -> Result<u32, BoxError> {
        let shard = Arc::clone(&self.shards.borrow()[shard as usize]);
        Ok(from_slice(&shard.read(to_vec(&Part::Count)?.into()).await?)?)
    }

    /// Moves accounts to a new shard, in one transaction. Their balances cannot change after the
    /// listing, because the old shards already reject these accounts.
    async fn fill(&self, new: u32) -> Result<Amounts, BoxError> {
        let mut parts = BTreeMap::new();
        let mut taken = Amounts::new();
        for old in 0..new {
            let mut given = self.commit([(old, Part::List)].into()).await?;
            given.retain(|name, _| shard_of(name, new + 1) == new);
            taken.extend(given.clone());
            parts.insert(old, Part::Give(given));
        }
        parts.insert(new, Part::Take(taken));
        self.commit(parts).await
    }
}

fn has_moved(why: &BoxError) -> bool {
    why.downcast_ref().and_then(CommitError::refusal) == Some(&Refusal::Rejected(MOVED.into()))
}
