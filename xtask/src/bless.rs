//! `cargo xtask bless`: rewrites golden files and `expect!` texts to match the code.
//!
//! The command runs the tests of all packages that use `expect-test`. The command does not change
//! the golden bytes of released formats, such as the frames between nodes.

use anyhow::{Result, ensure};
use xtask::command;

/// The crate that compares results with expected texts, and can rewrite these texts.
const EXPECTING: &str = "expect-test";
/// The environment variable and value that make `expect-test` rewrite the expected texts.
const WRITE: (&str, &str) = ("UPDATE_EXPECT", "1");

pub(crate) fn run() -> Result<()> {
    let mut users = command::cargo(["tree", "--locked", "--workspace", "--invert", EXPECTING]);
    let users = command::output(users.args(["--depth=1", "--edges=dev", "--prefix=none"]))?;
    let packages = packages(&users);
    ensure!(!packages.is_empty(), "no package uses {EXPECTING}");
    let mut test = command::cargo(["test", "--locked"]);
    test.args(packages.iter().flat_map(|package| ["--package", package]));
    command::run(test.env(WRITE.0, WRITE.1))?;
    println!("blessed: {}. Understand each difference before you commit it.", packages.join(", "));
    command::run(std::process::Command::new("git").current_dir(xtask::workspace::root()).args([
        "--no-pager",
        "diff",
        "--stat",
    ]))
}

/// The packages in the output of `cargo tree --invert`, without the root.
fn packages(tree: &str) -> Vec<&str> {
    let mut names: Vec<&str> =
        tree.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
    names.retain(|name| !name.is_empty());
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_below_the_root_are_named_once() {
        let tree = "expect-test v1.5.1\nraft v0.1.0 (crates/raft)\nnode v0.1.0 \
                    (crates/node)\nraft v0.1.0 (crates/raft) (*)\n";
        assert_eq!(packages(tree), ["node", "raft"]);
    }
}
