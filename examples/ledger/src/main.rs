//! A sharded ledger. Each node reads requests from its standard input. See `README.md`.

#![forbid(unsafe_code)]

mod accounts;
mod ledger;

use std::io::{BufRead as _, stdin};
use std::process::ExitCode;

use conclave_consensus::NodeId;
use conclave_shard::{BoxError, Node};
use conclave_transport::{ClusterId, TcpOptions};

use crate::{accounts::Part, ledger::Ledger};

async fn answer(ledger: &Ledger, request: &[u8]) -> Result<String, BoxError> {
    let balances = match str::from_utf8(request)?.split_whitespace().collect::<Vec<_>>()[..] {
        ["transfer", from, to, _] if from == to => Err("a transfer needs two different accounts")?,
        ["transfer", from, to, amount] => {
            let amount = i64::from(amount.parse::<u32>()?);
            ledger.add(&[(from, -amount), (to, amount)]).await?
        }
        ["balance", account] => ledger.add(&[(account, 0)]).await?,
        ["list", shard] => ledger.commit([(shard.parse()?, Part::List)].into()).await?,
        ["add-shard"] => ledger.add_shard().await?,
        _ => Err("the requests are: transfer FROM TO AMOUNT, balance NAME, list SHARD, add-shard")?,
    };
    Ok(balances.iter().fold("ok".into(), |line, (name, money)| format!("{line} {name}={money}")))
}

async fn run() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, directory, number, addresses @ ..] = &arguments[..] else {
        return Err("usage: conclave-ledger DIRECTORY NUMBER ADDRESS...".into());
    };
    let id: u64 = number.parse()?;
    let own = addresses.get((id as usize).wrapping_sub(1)).ok_or("no node has this number")?;
    let options = TcpOptions::new(NodeId(id), ClusterId(1), vec![own.clone()]);
    let node = Node::open(directory, options, (1..).map(NodeId).zip(addresses)).await?;
    let ledger = Ledger::open(node, number.clone(), addresses.len() as u64).await?;
    let (sender, mut requests) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        stdin().lock().split(b'\n').try_for_each(|line| sender.blocking_send(line))
    });
    let serving = async {
        while let Some(request) = requests.recv().await {
            let answer = answer(&ledger, &request?).await;
            println!("{}", answer.unwrap_or_else(|why| format!("error: {why}")));
        }
        Ok(())
    };
    tokio::select! {
        why = ledger.node.failed() => Err(why.into()),
        outcome = ledger.follow() => outcome,
        outcome = serving => outcome,
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(why) = run().await else { return ExitCode::SUCCESS };
    eprintln!("{why}");
    ExitCode::FAILURE
}
