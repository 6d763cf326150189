//! Opens the directories of three killed nodes of the example `replicated_kv` of `conclave-embed`.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    process::{Command, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_embed::{Builder, Machine, digest_of};
use conclave_transport::{Connector, Plain, StreamFuture};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use xtask::server::Process;

use crate::released::{
    answers::compare,
    samples::{is_wanted, pack, released, splits, unpack},
};

/// The addresses in the example. Only the writer listens on them.
const NODES: [&str; 3] = ["127.0.0.1:5101", "127.0.0.1:5102", "127.0.0.1:5103"];
/// The file with the example's answer for each key.
const ANSWERS: &str = "data.txt";
const KEYS: usize = 17;
/// A node takes a checkpoint at most two minutes after a command.
const UNTIL_CHECKPOINT: Duration = Duration::from_secs(125);

/// The state of the example. In `522afc4c`, it has the version 0.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store<const VERSION: u32>(BTreeMap<String, String>);

#[derive(Serialize, Deserialize)]
enum Change {
    Put(String, String),
    Delete(String),
}

impl<const VERSION: u32> Machine for Store<VERSION> {
    type Command = Change;
    type Reply = Option<String>;
    const STATE_VERSION: u32 = VERSION;

    fn apply(&mut self, change: Change) -> Option<String> {
        match change {
            Change::Put(key, value) => self.0.insert(key, value),
            Change::Delete(key) => self.0.remove(&key),
        }
    }

    fn state_digest(&self) -> Option<u64> {
        digest_of(&self.0)
    }
}

/// Leads from the stored addresses to those on which the nodes listen.
#[derive(Debug)]
struct Moved(BTreeMap<&'static str, String>);

impl Connector for Moved {
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a> {
        Plain.dial(&self.0[address])
    }
}

async fn open<const VERSION: u32>(commit: &str) -> Result<()> {
    let directory = unpack(&format!("embed-{commit}"))?;
    let free = NODES.map(|address| (address, format!("127.0.0.1:{}", testbed::free_port())));
    let moved = Arc::new(Moved(free.into()));
    let starting = (1..).zip(NODES).map(|(number, address)| {
        Builder::new(directory.path().join(format!("data/{number}")), address, NODES)
            .listen(&moved.0[address])
            .connections(Arc::clone(&moved) as _, Arc::new(Plain))
            .request_timeout(testbed::LIMIT)
            .start(Store::<VERSION>::default())
    });
    let nodes = try_join_all(starting).await?;
    let expected = fs::read_to_string(directory.path().join(ANSWERS))?;
    for node in &nodes {
        let store = node.read(Store::clone).await?;
        let mut found = String::new();
        for key in (0..KEYS).map(|key| format!("key-{key}")) {
            writeln!(found, "{key} Ok({:?})", store.0.get(&key))?;
        }
        compare(&expected, &found)?;
    }
    nodes[0].propose(Change::Put("new".into(), String::new())).await?;
    ensure!(nodes[2].read(|store| store.0.contains_key("new")).await?, "a new key is lost");
    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directories_of_522afc4c_open() -> Result<()> {
    open::<0>("522afc4c").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directories_of_1b99059a_open() -> Result<()> {
    open::<1>("1b99059a").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directories_of_37b70fd9_open() -> Result<()> {
    open::<1>("37b70fd9").await
}

fn write(commit: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for number in ["1", "2", "3"] {
        let mut command = Command::new(released("replicated_kv", commit)?);
        command.arg(number).current_dir(&directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        nodes.push(Process::spawn(&mut command)?);
    }
    let mut input = nodes[0].0.stdin.take().context("no input")?;
    // The example prints two lines before it reads a command.
    let mut output = BufReader::new(nodes[0].0.stdout.take().context("no output")?).lines().skip(2);
    let mut ask = |line: String| -> Result<String> {
        writeln!(input, "{line}")?;
        let answer = output.next().context("the example has ended")??;
        ensure!(answer.starts_with("Ok("), "{line}: {answer}");
        Ok(answer)
    };
    // The second round leaves some keys as the checkpoint has them.
    for (steps, pause) in [(0..20, UNTIL_CHECKPOINT), (20..32, Duration::from_secs(1))] {
        for step in steps {
            let key = format!("key-{}", step * 7 % KEYS);
            ask(if step % 5 == 4 {
                format!("delete {key}")
            } else {
                format!("put {key} v{step}")
            })?;
        }
        thread::sleep(pause);
    }
    let mut answers = String::new();
    for key in 0..KEYS {
        writeln!(answers, "key-{key} {}", ask(format!("get key-{key}"))?)?;
    }
    fs::write(directory.path().join(ANSWERS), answers)?;
    drop(nodes);
    let name = format!("embed-{commit}");
    pack(directory.path(), &name)?;
    for number in 1..=3 {
        let splits = splits(&name, &format!("data/{number}"))?;
        let has_both = splits.iter().any(|split| split.checkpoint > 0 && split.later > 10);
        ensure!(has_both, "node {number} lacks a checkpoint or later entries");
    }
    Ok(())
}

#[test]
#[ignore = "no check: writes samples, with the programs of the releases"]
fn write_the_directories() -> Result<()> {
    let commits = ["522afc4c", "1b99059a", "37b70fd9"].into_iter();
    commits.filter(|commit| is_wanted(&format!("embed-{commit}"))).try_for_each(write)
}
