//! Checks the map in `crates/README.md`, and the READMEs of the published crates. Each README is
//! also the start of the crate's documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use xtask::workspace;

use crate::metadata::Metadata;

const INCLUDE: &str = r#"#![doc = include_str!("../README.md")]"#;
/// The map lists the libraries before this heading.
pub(super) const PARTS_HEADING: &str = "\n## Parts of the node\n";
const IS_PART: &str = "is a [part of the node](../README.md#parts-of-the-node)";

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    let map = read(&workspace::root().join("crates/README.md"))?;
    let targets = metadata.members().flat_map(|package| &package.targets);
    let examples = targets.filter(|(kind, _)| kind == "example").map(|(_, path)| read(path));
    let examples = examples.collect::<Result<String>>()?;
    for package in metadata.members().filter(|package| package.shipped) {
        let mut miss = |what: &str| findings.push(format!("{}: {what}", package.name));
        for (_, path) in package.targets.iter().filter(|(kind, _)| kind == "lib") {
            if !read(path)?.contains(INCLUDE) {
                miss(&format!("the documentation lacks the README: begin lib.rs with {INCLUDE}"));
            }
        }
        // Ignore a missing README, because the check `packages` reports it.
        let readme = fs::read_to_string(package.dir().join("README.md")).unwrap_or_default();
        if let Some(what) = mismatch(&package.name, &readme, &map, &examples) {
            miss(what);
        }
    }
    Ok(())
}

pub(super) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

/// Compares a crate's README with its place in the map. `examples` is the code of all examples.
fn mismatch(name: &str, readme: &str, map: &str, examples: &str) -> Option<&'static str> {
    let folder = name.trim_start_matches("conclave-");
    let Some(row) = map.find(&format!("\n| [`{folder}`]({folder}) |")) else {
        return Some("crates/README.md has no row for the crate");
    };
    let is_part = map[..row].contains(PARTS_HEADING);
    if is_part != readme.contains(IS_PART) {
        return Some("the README and crates/README.md disagree whether it is a part of the node");
    }
    if is_part && !examples.contains(&format!("conclave_{folder}::")) {
        let invites = readme.contains("[dependencies]");
        return invites.then_some("no example uses this part: remove the lines for Cargo.toml");
    }
    let dependency = format!("\n{name} = {{ path = \"../conclave/crates/{folder}\"");
    let first = readme.split("```").nth(1).unwrap_or_default();
    let begins = first.starts_with("toml\n[dependencies]") && first.contains(&dependency);
    (!begins).then_some("the README does not begin with the lines for Cargo.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: &str =
        "```toml\n[dependencies]\nconclave-a = { path = \"../conclave/crates/a\" }\n```";

    #[test]
    fn a_library_has_a_row_and_begins_with_its_dependency() {
        let map = format!("\n| [`a`](a) |\n| [`b`](b) |\n{PARTS_HEADING}");
        assert_eq!(mismatch("conclave-a", BLOCK, &map, ""), None);
        assert!(mismatch("conclave-a", BLOCK, PARTS_HEADING, "").is_some());
        assert!(mismatch("conclave-b", BLOCK, &map, "").is_some());
        assert!(mismatch("conclave-a", &format!("```sh\n```\n{BLOCK}"), &map, "").is_some());
        assert!(mismatch("conclave-a", &format!("{IS_PART}\n{BLOCK}"), &map, "").is_some());
    }

    #[test]
    fn a_part_says_so_and_shows_its_dependency_only_if_an_example_uses_it() {
        let map = format!("{PARTS_HEADING}\n| [`a`](a) |");
        let with_block = format!("{IS_PART}\n{BLOCK}");
        assert_eq!(mismatch("conclave-a", IS_PART, &map, ""), None);
        assert!(mismatch("conclave-a", "", &map, "").is_some());
        assert!(mismatch("conclave-a", &with_block, &map, "").is_some());
        assert_eq!(mismatch("conclave-a", &with_block, &map, "use conclave_a::A;"), None);
        assert!(mismatch("conclave-a", IS_PART, &map, "use conclave_a::A;").is_some());
    }
}
