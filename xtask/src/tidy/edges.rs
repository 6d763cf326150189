//! Checks that no package has a dependency that the architecture forbids.
//!
//! The check runs `cargo tree` for each package that has a rule. `cargo metadata` would list too
//! many dependencies, because it also counts features that only other packages enable.

use anyhow::Result;
use xtask::command;

use crate::metadata::Metadata;

const WITH_TESTS: &str = "--edges=normal,build,dev";
const WITHOUT_TESTS: &str = "--edges=normal,build";

/// A rule for direct and indirect dependencies. Our crates are named without `conclave-`.
enum Rule {
    /// The package must not depend on these crates.
    Never(&'static str),
    /// The package may depend on no other packages of the workspace than these.
    Only(&'static str),
}

const RULES: [(&str, &str, Rule); 11] = [
    // The protocols never wait for I/O.
    ("consensus twopc hashring fair", WITH_TESTS, Rule::Never("tokio wal storage transport")),
    ("raft", WITH_TESTS, Rule::Never("tokio wal storage transport paxos")),
    ("paxos", WITH_TESTS, Rule::Never("tokio wal storage transport raft")),
    ("kv catalog", WITH_TESTS, Rule::Never("replica")),
    ("kv catalog", WITHOUT_TESTS, Rule::Never("tokio")),
    // These crates can serve any backend.
    (
        "services gateway server",
        WITHOUT_TESTS,
        Rule::Never("raft paxos membership store multistore node"),
    ),
    // Other programs use these crates without the server.
    ("client", WITH_TESTS, Rule::Only("api platform")),
    ("commit", WITHOUT_TESTS, Rule::Never("lsm-tree")),
    ("commit", WITH_TESTS, Rule::Only("twopc wal consensus client api platform")),
    (
        "shard",
        WITHOUT_TESTS,
        Rule::Only("twopc consensus fair replica wal storage transport platform"),
    ),
    (
        "embed",
        WITH_TESTS,
        Rule::Only(
            "consensus fair paxos raft replica wal storage transport tls ports platform testbed \
             testbed-macros",
        ),
    ),
];

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    let mut forbid = |chain: Vec<&str>| {
        findings.push(format!("a forbidden dependency: {}", chain.join(" -> ")));
    };
    for (packages, edges, rule) in RULES {
        for from in packages.split(' ') {
            let forbidden: Vec<&str> = match rule {
                Rule::Never(names) => names.split(' ').collect(),
                Rule::Only(names) => {
                    let all = metadata.members().map(|package| short(&package.name));
                    all.filter(|to| *to != from && !names.split(' ').any(|it| it == *to)).collect()
                }
            };
            let tree = tree(&[&format!("--package=conclave-{from}"), edges])?;
            forbidden.iter().filter_map(|to| chain(&tree, to)).for_each(&mut forbid);
        }
    }
    // The simulator depends on the other crates, and cargo cannot publish crates that form a cycle.
    let users = tree(&["--workspace", "--invert=conclave-sim", WITH_TESTS])?;
    for package in metadata.members().filter(|it| it.shipped && it.name != "conclave-sim") {
        if let Some(chain) = chain(&users, short(&package.name)) {
            forbid(chain.into_iter().rev().collect());
        }
    }
    Ok(())
}

fn short(name: &str) -> &str {
    name.strip_prefix("conclave-").unwrap_or(name)
}

/// The output of `cargo tree`: one line for each dependency, with its depth and name.
fn tree(selection: &[&str]) -> Result<String> {
    let mut tree = command::cargo(["tree", "--locked", "--prefix=depth", "--format= {p}"]);
    command::output(tree.args(selection))
}

/// The first path in the tree from its root to the package `to`, including both ends.
fn chain<'a>(tree: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut path: Vec<&str> = Vec::new();
    for line in tree.lines() {
        let mut words = line.split_whitespace();
        let (Some(depth), Some(name)) = (words.next().and_then(|d| d.parse().ok()), words.next())
        else {
            continue;
        };
        path.truncate(depth);
        path.push(name);
        if short(name) == to && depth > 0 {
            return Some(path);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_indirect_edge_is_shown_as_a_chain() {
        let tree = "0 conclave-raft v0.1.0\n1 bytes v1.0.0\n1 helper v1.0.0\n2 libc v0.2.0\n2 \
                    tokio v1.0.0 (*)\n";
        assert_eq!(chain(tree, "tokio"), Some(vec!["conclave-raft", "helper", "tokio"]));
        assert_eq!(chain(tree, "storage"), None);
        assert_eq!(chain(tree, "raft"), None, "a package is no dependency of itself");
    }

    #[test]
    fn headings_in_the_tree_are_skipped() {
        let tree = "0 a v0.1.0\n1 b v1.0.0\n[dev-dependencies]\n1 conclave-c v1.0.0\n";
        assert_eq!(chain(tree, "c"), Some(vec!["a", "conclave-c"]));
    }
}
