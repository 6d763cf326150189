//! Warns about crates that `cargo xtask up` compiles twice.
//!
//! `cargo xtask up` first builds xtask, and then the node with the features of the tests. If both
//! builds enable the same features of a crate, cargo compiles this crate only once.

use std::collections::BTreeSet;

use anyhow::Result;
use xtask::command;

pub(super) fn check() -> Result<()> {
    for name in
        twice(&tree("--package=xtask", "normal,build")?, &tree("--workspace", "normal,build,dev")?)
    {
        println!(
            "tidy: warning: xtask and the node enable different features of {name}; unify them in \
             xtask/Cargo.toml"
        );
    }
    Ok(())
}

/// Lists the dependencies of the selected packages, one per line. Each line starts with the name
/// and the version, followed by `|features|`.
pub(super) fn tree(selection: &str, edges: &str) -> Result<String> {
    let mut tree = command::cargo(["tree", "--locked", selection, "--edges", edges]);
    command::output(tree.args(["--prefix=none", "--format={p}|{f}|"]))
}

/// The crates that are in both trees, but with different features.
fn twice<'a>(one: &'a str, other: &'a str) -> BTreeSet<&'a str> {
    let crates = |tree: &'a str| -> BTreeSet<(&'a str, &'a str)> {
        // cargo appends `(*)` to a crate that the tree has already shown. Ignore this mark.
        let fields = tree.lines().filter_map(|line| line.split_once('|'));
        fields.filter_map(|(name, rest)| Some((name, rest.split_once('|')?.0))).collect()
    };
    let (one, other) = (crates(one), crates(other));
    let names: BTreeSet<&str> = other.iter().map(|(name, _)| *name).collect();
    one.difference(&other).map(|(name, _)| *name).filter(|name| names.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_crates_with_different_features_are_found() {
        let one = "xtask v0.1.0||\nsyn v3.0.0|full|\nlibc v0.2.0|std|\nlibc v0.2.0|std| (*)\n";
        let other = "node v0.1.0||\nsyn v3.0.0|full,visit-mut|\nlibc v0.2.0||\nlibc v0.2.0|std|\n";
        assert_eq!(twice(one, other).into_iter().collect::<Vec<_>>(), ["syn v3.0.0"]);
    }
}
