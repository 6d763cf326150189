//! Kills the nodes of the ledger during transfers.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::Duration,
};

const ACCOUNTS: usize = 8;
const PATIENCE: Duration = Duration::from_secs(60);

struct Node {
    process: Child,
    answers: Receiver<String>,
}

impl Node {
    fn start(root: &Path, index: usize, addresses: &[String]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_conclave-ledger"));
        command.arg(root.join(index.to_string())).arg((index + 1).to_string()).args(addresses);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let (sender, answers) = channel();
        thread::spawn(move || output.lines().try_for_each(|line| sender.send(line.unwrap())));
        Self { process, answers }
    }

    fn send(&self, request: &str) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{request}").unwrap();
    }

    fn answer(&self) -> String {
        self.answers.recv_timeout(PATIENCE).unwrap()
    }

    /// Repeats a transfer that had no effect, for example because of an election.
    fn transfer(&self, request: &str) -> String {
        for _ in 0..10 {
            self.send(&format!("transfer {request}"));
            let answer = self.answer();
            let had_no_effect = answer.contains("aborted") || answer.contains("not begun");
            if !had_no_effect || answer.contains("nobody has") {
                return answer;
            }
        }
        panic!("the transfer {request} stays blocked");
    }

    fn balances(&self) -> [i64; ACCOUNTS] {
        std::array::from_fn(|account| {
            self.send(&format!("balance {account}"));
            let answer = self.answer();
            answer.parse().expect(&answer)
        })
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

/// The payer, the payee and the amount of a transfer.
fn step(number: usize) -> (usize, usize, i64) {
    (number * 2 % ACCOUNTS, (number * 2 + 3) % ACCOUNTS, number as i64 + 1)
}

fn book(balances: &mut [i64; ACCOUNTS], number: usize) {
    let (from, to, amount) = step(number);
    balances[from] -= amount;
    balances[to] += amount;
}

#[test]
#[ignore = "long: real processes"]
fn killed_nodes_lose_no_money_and_block_no_account() {
    let root = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", conclave_ports::free_port()));
    let start = |index| Node::start(root.path(), index, &addresses);
    let mut nodes = [0, 1, 2].map(start);
    for account in 0..ACCOUNTS {
        assert_eq!(nodes[account % 3].transfer(&format!("bank {account} 100000")), "ok");
    }
    assert!(nodes[0].transfer("nobody 0 1").contains("nobody has 0"));
    let mut balances = [100_000; ACCOUNTS];

    // Each node dies as the coordinator. In the last round, the other nodes die with it.
    for round in 0..4 {
        let victim = round % 3;
        for (from, to, amount) in (0..200).map(step) {
            nodes[victim].send(&format!("transfer {from} {to} {amount}"));
        }
        let mut answers: Vec<_> = (0..10 + round).map(|_| nodes[victim].answer()).collect();
        thread::sleep(Duration::from_millis(2 * round as u64));
        nodes[victim].kill();
        answers.extend(&nodes[victim].answers);
        let others = [(victim + 1) % 3, (victim + 2) % 3];
        if round == 3 {
            nodes.iter_mut().for_each(Node::kill);
            others.into_iter().for_each(|index| nodes[index] = start(index));
        }
        for (number, _) in answers.iter().enumerate().filter(|(_, answer)| *answer == "ok") {
            book(&mut balances, number);
        }

        // The coordinator stays dead. These transfers use each account, and change no balance.
        let survivor = &nodes[others[0]];
        for number in 0..4 * ACCOUNTS {
            let from = number * 3 % ACCOUNTS;
            assert_eq!(survivor.transfer(&format!("{from} {} 1", (from + 1) % ACCOUNTS)), "ok");
        }
        let found = survivor.balances();
        assert_eq!(found.iter().sum::<i64>(), 100_000 * ACCOUNTS as i64);
        if found != balances {
            // The unanswered transfer has committed.
            book(&mut balances, answers.len());
        }
        assert_eq!(found, balances, "{answers:?}");
        nodes[victim] = start(victim);
        assert_eq!(nodes[victim].balances(), balances);
    }

    // A node that has lost its directory must stop.
    nodes[1].kill();
    fs::remove_dir_all(root.path().join("1")).unwrap();
    nodes[1] = start(1);
    assert_eq!(nodes[1].answers.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
    assert_eq!(nodes[0].balances(), balances);
}
