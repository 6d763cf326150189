//! Kills the nodes of the ledger during transfers, and while accounts move to a new shard.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use conclave_consensus::{GroupId, NodeId};
use conclave_hashring::{HashRing, KeyHash, jump};

const NODES: usize = 5;
const ACCOUNTS: usize = 48;
const MONEY: i64 = 1_000_000;
const PATIENCE: Duration = Duration::from_secs(120);

type Balances = BTreeMap<String, i64>;

struct Node {
    process: Child,
    answers: Receiver<String>,
}

impl Node {
    fn send(&self, request: &str) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{request}").unwrap();
    }

    fn answer(&self) -> String {
        self.answers.recv_timeout(PATIENCE).unwrap()
    }

    /// Repeats a request that had no effect, for example because of an election.
    fn ask(&self, request: &str) -> Balances {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.send(request);
            let answer = self.answer();
            if let Some(balances) = answer.strip_prefix("ok") {
                let pairs = balances.split_whitespace().map(|pair| pair.split_once('=').unwrap());
                return pairs.map(|(name, money)| (name.into(), money.parse().unwrap())).collect();
            }
            assert!(had_no_effect(&answer) && Instant::now() < deadline, "{request}: {answer}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Uses each account, so none may be locked or on its way. Then checks that each account is in
    /// its own shard, and in no other.
    fn balances(&self, shards: u32) -> Balances {
        let names = (0..ACCOUNTS).map(|account| account.to_string()).chain(["bank".to_owned()]);
        let balances: Balances =
            names.flat_map(|name| self.ask(&format!("balance {name}"))).collect();
        for shard in 0..shards {
            let mut own = balances.clone();
            own.retain(|name, _| jump(KeyHash::of(name.as_bytes()), shards) == shard);
            assert!(!own.is_empty(), "the test needs an account in shard {shard}");
            assert_eq!(self.ask(&format!("list {shard}")), own, "shard {shard} of {shards}");
        }
        assert_eq!(balances.values().sum::<i64>(), 0, "money is lost or made: {balances:?}");
        balances
    }

    fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

fn had_no_effect(answer: &str) -> bool {
    answer.starts_with("error: aborted") || answer.starts_with("error: not begun")
}

/// The payer, the payee and the amount of a transfer.
fn step(number: usize) -> (usize, usize, i64) {
    (number * 5 % ACCOUNTS, (number * 5 + 7) % ACCOUNTS, number as i64 + 1)
}

fn book(balances: &mut Balances, number: usize) {
    let (from, to, amount) = step(number);
    *balances.get_mut(&from.to_string()).unwrap() -= amount;
    *balances.get_mut(&to.to_string()).unwrap() += amount;
}

struct Cluster {
    nodes: Vec<Node>,
    root: tempfile::TempDir,
    addresses: [String; NODES],
    balances: Balances,
    shards: u32,
}

impl Cluster {
    fn with_money() -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            root: tempfile::tempdir().unwrap(),
            addresses: [(); NODES].map(|()| format!("127.0.0.1:{}", conclave_ports::free_port())),
            balances: Balances::new(),
            shards: 3,
        };
        cluster.nodes = (0..NODES).map(|index| cluster.start(index)).collect();
        for account in 0..ACCOUNTS {
            cluster.nodes[account % NODES].ask(&format!("transfer bank {account} {MONEY}"));
        }
        cluster.balances = cluster.nodes[0].balances(3);
        assert_eq!(cluster.balances["bank"], -MONEY * ACCOUNTS as i64);
        cluster
    }

    fn directory(&self, index: usize) -> PathBuf {
        self.root.path().join(index.to_string())
    }

    fn start(&self, index: usize) -> Node {
        let mut command = Command::new(env!("CARGO_BIN_EXE_conclave-ledger"));
        command.arg(self.directory(index)).arg((index + 1).to_string()).args(&self.addresses);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let (sender, answers) = channel();
        thread::spawn(move || output.lines().try_for_each(|line| sender.send(line.unwrap())));
        Node { process, answers }
    }

    /// Gives a node more transfers than it can finish before its death. Returns its first answers.
    fn load(&self, index: usize) -> Vec<String> {
        for (from, to, amount) in (0..2_000).map(step) {
            self.nodes[index].send(&format!("transfer {from} {to} {amount}"));
        }
        (0..10).map(|_| self.nodes[index].answer()).collect()
    }

    /// Kills the node with the load, or all nodes. The node with the load returns only after
    /// another node has checked each balance.
    fn kill_and_check(&mut self, victim: usize, mut answers: Vec<String>, kills_all: bool) {
        self.nodes[victim].kill();
        if kills_all {
            self.nodes.iter_mut().for_each(Node::kill);
            for index in (0..NODES).filter(|index| *index != victim) {
                self.nodes[index] = self.start(index);
            }
        }
        answers.extend(&self.nodes[victim].answers);
        for (number, answer) in answers.iter().enumerate() {
            if answer.starts_with("ok") {
                book(&mut self.balances, number);
            } else {
                assert!(had_no_effect(answer), "{answer}");
            }
        }
        let found = self.nodes[(victim + 1) % NODES].balances(self.shards);
        if found != self.balances {
            // The unanswered transfer has committed.
            book(&mut self.balances, answers.len());
        }
        assert_eq!(found, self.balances, "{answers:?}");
        self.nodes[victim] = self.start(victim);
        assert_eq!(self.nodes[victim].balances(self.shards), self.balances);
    }
}

#[test]
#[ignore = "long: real processes"]
fn nodes_that_die_during_transfers_lose_no_money_and_block_no_account() {
    let mut cluster = Cluster::with_money();
    cluster.nodes[0].send("transfer nobody 0 1");
    assert!(cluster.nodes[0].answer().starts_with("error: aborted"));
    for round in 0..=NODES {
        let victim = round % NODES;
        let answers = cluster.load(victim);
        thread::sleep(Duration::from_millis(3 * round as u64));
        cluster.kill_and_check(victim, answers, round == NODES);
    }

    // A node that has lost its directory must stop.
    cluster.nodes[1].kill();
    fs::remove_dir_all(cluster.directory(1)).unwrap();
    cluster.nodes[1] = cluster.start(1);
    let stopped = cluster.nodes[1].answers.recv_timeout(PATIENCE);
    assert_eq!(stopped, Err(RecvTimeoutError::Disconnected));
    assert_eq!(cluster.nodes[0].balances(3), cluster.balances);
}

#[test]
#[ignore = "long: real processes"]
fn nodes_that_die_while_accounts_move_lose_no_money_and_block_no_account() {
    let mut cluster = Cluster::with_money();
    for round in 0..4 {
        let answers = cluster.load(round);
        let operator = &cluster.nodes[(round + 2) % NODES];
        operator.ask("add-shard");
        // The first two kills follow the announcement. The others wait until the new shard has a
        // leader, which is when the nodes begin to move the accounts.
        if round >= 2 {
            operator.ask(&format!("list {}", cluster.shards));
        }
        cluster.shards += 1;
        cluster.kill_and_check(round, answers, round % 2 == 1);
    }
}

#[test]
#[ignore = "long: real processes"]
fn bad_requests_get_an_error_and_change_nothing() {
    let cluster = Cluster::with_money();
    let node = &cluster.nodes[0];
    for request in [&b"transfer 0 0 5000000\n"[..], b"transfer 0 \xff 1\n"] {
        node.process.stdin.as_ref().unwrap().write_all(request).unwrap();
        assert!(node.answer().starts_with("error"));
    }
    assert_eq!(node.balances(3), cluster.balances);
}

#[test]
#[ignore = "long: real processes"]
fn a_node_does_not_start_with_fewer_addresses() {
    let mut cluster = Cluster::with_money();
    cluster.nodes.clear();
    for index in 0..3 {
        let mut command = Command::new(env!("CARGO_BIN_EXE_conclave-ledger"));
        command.arg(cluster.directory(index)).arg((index + 1).to_string());
        let output = command.args(&cluster.addresses[..3]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("the list is now [1, 2, 3]"));
    }
    cluster.nodes = (0..NODES).map(|index| cluster.start(index)).collect();
    assert_eq!(cluster.nodes[0].balances(3), cluster.balances);
}

#[test]
#[ignore = "long: real processes"]
fn an_added_shard_works_after_a_restart_while_the_first_shard_has_no_quorum() {
    let ring: HashRing<NodeId> = (1..=NODES as u64).map(NodeId).collect();
    // Group 1 records the outcomes, and the shards begin with group 2.
    let has_quorum = |group: u64, dead: &[usize; 2]| {
        let nodes = ring.get_n(GroupId(group).to_string(), 3);
        !dead.iter().all(|index| nodes.contains(&&NodeId(*index as u64 + 1)))
    };
    let mut pairs = (0..NODES).flat_map(|first| (0..first).map(move |second| [first, second]));
    let dead = pairs.find(|dead| !has_quorum(2, dead) && has_quorum(1, dead)).unwrap();
    let added = (3..).find(|shard| has_quorum(2 + u64::from(*shard), &dead)).unwrap();

    let mut cluster = Cluster::with_money();
    for shards in 4..=added + 1 {
        cluster.nodes[0].ask("add-shard");
        cluster.nodes[0].balances(shards);
    }
    let request = format!("list {added}");
    let before = cluster.nodes[0].ask(&request);
    cluster.nodes.clear();
    let living = (0..NODES).filter(|index| !dead.contains(index));
    cluster.nodes = living.map(|index| cluster.start(index)).collect();
    assert_eq!(cluster.nodes[0].ask(&request), before);
}
