//! A replicated key-value store on three nodes.

use std::{collections::BTreeMap, error::Error, io::stdin};

use conclave_embed::{Builder, Machine, digest_of};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store(BTreeMap<String, String>);

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String, String),
    Delete(String),
}

impl Machine for Store {
    type Command = Command;
    type Reply = Option<String>; // the previous value
    const STATE_VERSION: u32 = 1; // raise it when the type `Store` changes

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Put(key, value) => self.0.insert(key, value),
            Command::Delete(key) => self.0.remove(&key),
        }
    }

    fn state_digest(&self) -> Option<u64> {
        digest_of(&self.0) // the nodes compare their states
    }
}

const NODES: [&str; 3] = ["127.0.0.1:5101", "127.0.0.1:5102", "127.0.0.1:5103"];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let number: usize = std::env::args().nth(1).ok_or("give the number of the node")?.parse()?;
    let address = *NODES.get(number.wrapping_sub(1)).ok_or("the nodes are 1, 2 and 3")?;
    println!("starting; the first start waits for all three nodes");
    let directory = format!("data/{number}");
    let node = Builder::new(directory, address, NODES).start(Store::default()).await?;

    println!("ready for: put KEY VALUE, delete KEY, get KEY");
    for line in stdin().lines() {
        let line = line?;
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["put", key, value] => {
                println!("{:?}", node.propose(Command::Put(key.into(), value.into())).await);
            }
            ["delete", key] => println!("{:?}", node.propose(Command::Delete(key.into())).await),
            ["get", key] => println!("{:?}", node.read(|store| store.0.get(key).cloned()).await),
            _ => println!("unknown command"),
        }
    }
    node.shutdown().await;
    Ok(())
}
