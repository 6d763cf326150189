//! The example `replicated_kv` of `conclave-embed`, implemented with `openraft` 0.9. All three
//! nodes run in one process, and call each other directly. The log and the state are in memory, and
//! there are no snapshots.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::Debug,
    io::{Cursor, stdin},
    ops::RangeBounds,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use openraft::{
    BasicNode, Config, Entry, EntryPayload, LogId, LogState, OptionalSend, Raft, RaftLogReader,
    RaftNetwork, RaftNetworkFactory, RaftSnapshotBuilder, Snapshot, SnapshotMeta, SnapshotPolicy,
    StorageError, StorageIOError, StoredMembership, Vote,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put(String, String),
    Delete(String),
}

openraft::declare_raft_types!(Types: D = Command, R = Option<String>);

type Failure = StorageError<u64>;
type Rpc<T, E = Infallible> = Result<T, RPCError<u64, BasicNode, RaftError<u64, E>>>;

static NODES: OnceLock<BTreeMap<u64, Raft<Types>>> = OnceLock::new();

#[derive(Default)]
struct LogContent {
    vote: Option<Vote<u64>>,
    purged: Option<LogId<u64>>,
    entries: BTreeMap<u64, Entry<Types>>,
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<LogContent>>);

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<Types>>, Failure> {
        Ok(self.0.lock().unwrap().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, Failure> {
        let log = self.0.lock().unwrap();
        let last = log.entries.values().next_back().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: last.or(log.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), Failure> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, Failure> {
        Ok(self.0.lock().unwrap().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), Failure>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(|entry| (entry.log_id.index, entry));
        self.0.lock().unwrap().entries.extend(entries);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> Result<(), Failure> {
        self.0.lock().unwrap().entries.split_off(&log_id.index);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> Result<(), Failure> {
        let mut log = self.0.lock().unwrap();
        log.entries = log.entries.split_off(&(log_id.index + 1));
        log.purged = Some(log_id);
        Ok(())
    }
}

#[derive(Clone, Default)]
struct Store {
    last: Option<LogId<u64>>,
    membership: StoredMembership<u64, BasicNode>,
    content: Arc<Mutex<BTreeMap<String, String>>>,
}

/// The error for every snapshot request. The log keeps all its entries, so no node needs a
/// snapshot.
fn no_snapshots() -> Failure {
    StorageIOError::read_snapshot(None, &std::io::Error::other("no snapshots")).into()
}

impl RaftSnapshotBuilder<Types> for Store {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, Failure> {
        Err(no_snapshots())
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>), Failure> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Option<String>>, Failure>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut content = self.content.lock().unwrap();
        let apply = |entry: Entry<Types>| {
            self.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(Command::Put(key, value)) => content.insert(key, value),
                EntryPayload::Normal(Command::Delete(key)) => content.remove(&key),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    None
                }
            }
        };
        Ok(entries.into_iter().map(apply).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, Failure> {
        Err(no_snapshots())
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta<u64, BasicNode>,
        _: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), Failure> {
        Err(no_snapshots())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, Failure> {
        Ok(None)
    }
}

struct Network;

struct Link(u64);

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Link {
        Link(target)
    }
}

impl Link {
    fn node<E: Error>(&self) -> Rpc<&'static Raft<Types>, E> {
        let absent = || Unreachable::new(&std::io::Error::other("the node has not started"));
        Ok(NODES.get().and_then(|nodes| nodes.get(&self.0)).ok_or_else(absent)?)
    }

    fn outcome<T, E: Error>(&self, outcome: Result<T, RaftError<u64, E>>) -> Rpc<T, E> {
        Ok(outcome.map_err(|error| RemoteError::new(self.0, error))?)
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendEntriesResponse<u64>> {
        self.outcome(self.node()?.append_entries(rpc).await)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, _: RPCOption) -> Rpc<VoteResponse<u64>> {
        self.outcome(self.node()?.vote(rpc).await)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Rpc<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        self.outcome(self.node()?.install_snapshot(rpc).await)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let config = Config { snapshot_policy: SnapshotPolicy::Never, ..Config::default() };
    let config = Arc::new(config.validate()?);
    let (store, mut nodes) = (Store::default(), BTreeMap::new());
    for id in 1..=3 {
        let own = if id == 1 { store.clone() } else { Store::default() };
        nodes.insert(id, Raft::new(id, config.clone(), Network, Log::default(), own).await?);
    }
    let leader = &NODES.get_or_init(|| nodes)[&1];
    let members: BTreeMap<u64, BasicNode> = (1..=3).map(|id| (id, BasicNode::default())).collect();
    leader.initialize(members).await?;
    leader.wait(Some(Duration::from_secs(30))).current_leader(1, "node 1 leads").await?;

    println!("ready for: put KEY VALUE, delete KEY, get KEY");
    for line in stdin().lines() {
        let line = line?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let command = match words[..] {
            ["put", key, value] => Command::Put(key.into(), value.into()),
            ["delete", key] => Command::Delete(key.into()),
            ["get", key] => {
                leader.ensure_linearizable().await?;
                println!("{:?}", store.content.lock().unwrap().get(key));
                continue;
            }
            _ => {
                println!("unknown command");
                continue;
            }
        };
        println!("{:?}", leader.client_write(command).await?.data);
    }
    Ok(())
}
