//! A group of nodes with short timeouts, and a state machine that keeps a map of words.

use std::{collections::BTreeMap, time::Duration};

use conclave_embed::{
    Builder, Engine, Machine, Node, ReplyFormat, RequestError, StartError, State, Timing,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use testbed::Process;

pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Words(pub(crate) BTreeMap<String, String>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Put(String, String),
    Panic,
    /// A variant that can be encoded, but not decoded.
    Broken(#[serde(skip_serializing)] u64),
}

impl Machine for Words {
    type Command = Command;
    type Reply = Option<String>;

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Put(word, meaning) => self.0.insert(word, meaning),
            Command::Panic | Command::Broken(_) => panic!("a command of this test"),
        }
    }
}

pub(crate) fn free_address() -> String {
    format!("127.0.0.1:{}", conclave_ports::free_port())
}

/// The addresses and the directories of a group.
pub(crate) struct Group {
    pub(crate) directory: TempDir,
    pub(crate) addresses: Vec<String>,
    pub(crate) engine: Engine,
}

impl Group {
    pub(crate) fn new(nodes: usize, engine: Engine) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut addresses: Vec<String> = (0..nodes).map(|_| free_address()).collect();
        addresses.sort();
        Self { directory, addresses, engine }
    }

    /// Starts a new group with all its nodes.
    pub(crate) async fn start(nodes: usize, engine: Engine) -> (Self, Vec<Node<Words>>) {
        let group = Self::new(nodes, engine);
        let running = group.start_all().await;
        (group, running)
    }

    pub(crate) async fn start_all(&self) -> Vec<Node<Words>> {
        start_each((0..self.addresses.len()).map(|nth| (self.builder(nth), Words::default()))).await
    }

    /// The settings of a node, with short timeouts and frequent saves.
    pub(crate) fn builder(&self, nth: usize) -> Builder {
        self.builder_at(&nth.to_string(), &self.addresses[nth], &self.addresses)
    }

    pub(crate) fn builder_at(&self, directory: &str, address: &str, peers: &[String]) -> Builder {
        Builder::new(self.directory.path().join(directory), address, peers)
            .engine(self.engine)
            .start_timeout(PATIENCE)
            .request_timeout(PATIENCE)
            .settings(|settings| {
                settings.timing = Timing {
                    heartbeat: Duration::from_millis(50),
                    election: Duration::from_millis(500),
                };
                settings.compaction_margin_entries = 5;
                settings.compaction_lag_entries_max = 10;
            })
            .checkpoint(|policy| policy.entries = 50)
    }

    pub(crate) async fn restart(&self, nth: usize) -> Result<Node<Words>, StartError> {
        within(self.builder(nth).start(Words::default())).await
    }
}

/// Starts nodes at the same time.
pub(crate) async fn start_each<M: State>(all: impl Iterator<Item = (Builder, M)>) -> Vec<Node<M>> {
    let starting: Vec<_> = all.map(|(node, state)| tokio::spawn(node.start(state))).collect();
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(within(node).await.unwrap().unwrap());
    }
    nodes
}

/// Proposes a command that is safe to repeat, until its outcome is known.
pub(crate) async fn propose<M: Machine<Command = u64>>(node: &Node<M>, command: u64) {
    while let Err(why) = within(node.propose(command)).await {
        assert!(matches!(why, RequestError::Unknown), "{why}");
    }
}

pub(crate) async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("in time")
}

/// Waits until a condition is true.
pub(crate) async fn until(mut is_true: impl FnMut() -> bool) {
    within(async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Stores the meaning of a word, and returns its previous meaning.
///
/// Retries if the outcome is unknown, for example after a leader change. If the first attempt did
/// succeed, the retry returns `meaning` itself.
pub(crate) async fn put(node: &Node<Words>, word: &str, meaning: &str) -> Option<String> {
    within(async {
        loop {
            match node.propose(Command::Put(word.to_owned(), meaning.to_owned())).await {
                Err(RequestError::Unknown) => {}
                outcome => return outcome.unwrap(),
            }
        }
    })
    .await
}

pub(crate) async fn get(node: &Node<Words>, word: &str) -> Option<String> {
    within(node.read(|words| words.0.get(word).cloned())).await.unwrap()
}

pub(crate) async fn shut_down<M: State>(nodes: Vec<Node<M>>) {
    for node in nodes {
        within(node.shutdown()).await;
    }
}

/// Starts nodes in the testbed. Each node runs on a machine whose name is the node's number.
pub(crate) async fn start_simulated<M: State>(
    all: impl IntoIterator<Item = (usize, Builder, M)>,
) -> Vec<Node<M>> {
    let start = |(nth, builder, state): (usize, Builder, M)| {
        Process::new(&nth.to_string()).run(async move || builder.start(state).await)
    };
    let starting: Vec<_> = all.into_iter().map(start).collect();
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(within(node).await.unwrap().unwrap());
    }
    nodes
}

/// Waits until a node leads, and returns its place in `nodes`.
pub(crate) async fn leader_of<S: State>(nodes: &[Node<S>]) -> usize {
    let leader = || nodes.iter().position(|node| node.metrics().is_leader);
    until(|| leader().is_some()).await;
    leader().unwrap()
}

/// Counts its commands. The reply is the new count.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tickets {
    pub(crate) sold: u64,
}

impl Machine for Tickets {
    type Command = ();
    type Reply = u64;
    const REPLY_FORMAT: Option<ReplyFormat<u64>> = Some(ReplyFormat::SERDE);

    fn apply(&mut self, (): ()) -> u64 {
        self.sold += 1;
        self.sold
    }
}
