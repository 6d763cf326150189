//! A sharded ledger. Each node reads requests from its standard input. See `README.md`.

#![forbid(unsafe_code)]

mod decisions;
mod node;
mod shard;

use std::{collections::BTreeMap, io::stdin, process::ExitCode, sync::Arc, time::Duration};

use conclave_commit::{Options, TransactionManager};
use conclave_hashring::HashRing;
use conclave_twopc::{ParticipantId, Refusal, Transaction};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    decisions::ReplicatedLog,
    node::{Engine, Node, encode},
    shard::{Changes, Shard},
};

type Error = Box<dyn std::error::Error + Send + Sync>;

const DECISIONS: u64 = 1;
const SHARDS: [(u64, Engine); 3] = [(2, Engine::Raft), (3, Engine::Paxos), (4, Engine::Raft)];
/// How long a request waits for locked accounts.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);

struct Ledger {
    ring: HashRing<u64>,
    shards: BTreeMap<u64, Arc<Shard>>,
    manager: TransactionManager,
}

impl Ledger {
    async fn open(node: &Node, name: String) -> Result<Self, Error> {
        let log = ReplicatedLog(node.group(DECISIONS, Engine::Raft, decisions::apply).await?);
        // Each node coordinates its own transfers, and finishes those of dead nodes.
        let manager = TransactionManager::start(Arc::new(log), Options::of(name));
        let mut shards = BTreeMap::new();
        for (id, engine) in SHARDS {
            let shard = Arc::new(Shard(node.group(id, engine, shard::apply).await?));
            manager.register(ParticipantId(id), Arc::clone(&shard) as _);
            shards.insert(id, shard);
        }
        Ok(Self { ring: shards.keys().copied().collect(), shards, manager })
    }

    fn shard_of(&self, account: &str) -> Result<u64, Error> {
        if account.len() > 100 {
            return Err("the name of an account has at most 100 bytes".into());
        }
        Ok(*self.ring.get(account).ok_or("the ring has no shard")?)
    }

    async fn transfer(&self, from: &str, to: &str, amount: u32) -> Result<String, Error> {
        let mut changes: BTreeMap<u64, Changes> = BTreeMap::new();
        for (account, change) in [(from, -i64::from(amount)), (to, amount.into())] {
            let part = changes.entry(self.shard_of(account)?).or_default();
            *part.entry(account.to_owned()).or_default() += change;
        }
        let parts = changes.iter().map(|(id, part)| (ParticipantId(*id), encode(part))).collect();
        let transaction = Transaction { parts, ..Transaction::default() };
        let until = Instant::now() + PATIENCE;
        loop {
            match self.manager.commit(transaction.clone()).await {
                Ok(_) => return Ok("ok".to_owned()),
                Err(why) if why.refusal() == Some(&Refusal::Conflict) && Instant::now() < until => {
                }
                Err(why) => return Err(why.into()),
            }
            sleep(PAUSE).await;
        }
    }

    async fn answer(&self, request: &str) -> Result<String, Error> {
        match request.split_whitespace().collect::<Vec<_>>()[..] {
            ["transfer", from, to, amount] => self.transfer(from, to, amount.parse()?).await,
            ["balance", account] => {
                let shard = &self.shards[&self.shard_of(account)?];
                Ok(timeout(PATIENCE, shard.balance(account)).await??.to_string())
            }
            _ => Err("the requests are: transfer FROM TO AMOUNT, balance ACCOUNT".into()),
        }
    }
}

async fn run() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, directory, number, addresses @ ..] = &arguments[..] else {
        return Err("usage: conclave-ledger DIRECTORY NUMBER ADDRESS...".into());
    };
    let node = Node::start(directory.as_ref(), number.parse()?, addresses).await?;
    let (sender, mut requests) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || stdin().lines().try_for_each(|line| sender.blocking_send(line)));
    let serving = async {
        let ledger = Ledger::open(&node, number.clone()).await?;
        while let Some(request) = requests.recv().await {
            let answer = ledger.answer(&request?).await;
            println!("{}", answer.unwrap_or_else(|why| format!("error: {why}")));
        }
        Ok(())
    };
    let handle = node.shell.handle();
    tokio::select! {
        biased;
        why = handle.failed() => Err(why.into()),
        outcome = serving => outcome,
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(why) = run().await else { return ExitCode::SUCCESS };
    eprintln!("{why}");
    ExitCode::FAILURE
}
