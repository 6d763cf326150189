//! Tests `cargo xtask up`.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use xtask::gateway::Gateway;
use xtask::server::Ports;
use xtask::{command, workspace};

const NODES: usize = 5;
const STORES: usize = 20;

fn node() -> PathBuf {
    workspace::tested_node().expect("the node is built")
}

/// Finds free ports for all nodes. No other test uses ports below 10,000.
fn base_port() -> u16 {
    let is_free = |base: &u16| {
        Ports::from_base(*base, NODES).is_ok_and(|ports| Ports::in_use(&ports).is_empty())
    };
    let first = 9_300 + 10 * (std::process::id() % 50) as u16;
    (first..9_990).step_by(2 * NODES).find(is_free).expect("some ports are free")
}

/// A running `cargo xtask up`. Dropping this value ends the command and its nodes.
struct Up {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Up {
    /// Starts the command, and waits until it has created the stores.
    fn start(data_dir: &Path, base_port: u16) -> Self {
        let mut up = Command::new(env!("CARGO_BIN_EXE_xtask"));
        up.args(["up", "--nodes", &NODES.to_string(), "--stores", &STORES.to_string()]);
        up.args(["--base-port", &base_port.to_string()]).arg("--data-dir").arg(data_dir);
        up.arg("--conclave").arg(node()).stdout(Stdio::piped());
        let mut child = up.spawn().expect("xtask starts");
        let output = BufReader::new(child.stdout.take().expect("the output is a pipe")).lines();
        let mut up = Self { child, output };
        let is_ready = up.output.any(|line| line.is_ok_and(|line| line.starts_with("Ctrl-C")));
        assert!(is_ready, "the command has ended");
        up
    }

    fn press_ctrl_c(mut self) {
        command::interrupt(&self.child).expect("the command runs");
        assert!(self.child.wait().is_ok_and(|status| status.success()));
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = command::interrupt(&self.child);
            let _ = self.child.wait();
        }
    }
}

/// The names in the output of `conclave store list`.
fn listed_stores(port: u16) -> BTreeSet<String> {
    let mut list = Command::new(node());
    list.args(["store", "list", "--endpoints", &format!("127.0.0.1:{port}")]);
    let output = list.output().expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.split_whitespace().filter(|word| word.starts_with("store-")).map(str::to_owned).collect()
}

#[test]
fn up_creates_its_stores_and_starts_again_with_the_same_data() {
    let (data_dir, base_port) = (tempfile::tempdir().unwrap(), base_port());
    let stores: BTreeSet<String> = (1..=STORES).map(|store| format!("store-{store}")).collect();
    let ports = Ports::from_base(base_port, NODES).unwrap();
    let store = Gateway::new(base_port).store("store-1");
    for kept in [None, Some(b"v".to_vec())] {
        let up = Up::start(data_dir.path(), base_port);
        assert_eq!(listed_stores(ports[NODES - 1].client), stores);
        assert_eq!(store.get("k").unwrap(), kept);
        store.put("k", "v").unwrap();
        up.press_ctrl_c();
        assert_eq!(Ports::in_use(&ports), [0; 0], "a node still runs");
    }
}
