//! Checks that the modules of the node's crate form layers.
//!
//! The documentation of the crate lists its modules. Each module must use only modules that come
//! after it in the list. So there are no cycles between modules.

use std::fs;

use anyhow::{Context, Result};
use xtask::workspace;

use super::sources::tracked_files;

/// The source folder of the node's crate.
const SOURCES: &str = "crates/node/src/";
const HEADING: &str = "//! # Modules\n";

pub(super) fn check(findings: &mut Vec<String>) -> Result<()> {
    let read = |file: &str| {
        fs::read_to_string(workspace::root().join(file)).with_context(|| format!("reading {file}"))
    };
    let root = read(&format!("{SOURCES}lib.rs"))?;
    let layers = layers(&root);
    for file in tracked_files()? {
        let Some(path) = file.strip_prefix(SOURCES).and_then(|path| path.strip_suffix(".rs"))
        else {
            continue;
        };
        // Tests can use all modules.
        let is_test = path.split('/').any(|part| ["tests", "testing"].contains(&part));
        if is_test || ["lib", "main"].contains(&path) {
            continue;
        }
        let module = path.split('/').next().unwrap_or(path);
        match layers.iter().position(|layer| *layer == module) {
            Some(at) => findings.extend(upward(&file, &read(&file)?, &layers[at..])),
            None => findings.push(format!("{SOURCES}lib.rs: the list of modules lacks `{module}`")),
        }
    }
    Ok(())
}

/// The listed modules, from top to bottom. Each line contains the names of some modules, followed
/// by a description.
fn layers(root: &str) -> Vec<&str> {
    let list = root.split_once(HEADING).and_then(|(_, rest)| rest.split("//! ```").nth(1));
    let lines = list.unwrap_or_default().lines().filter_map(|line| line.strip_prefix("//! "));
    lines.flat_map(|line| line.split("  ").next().unwrap_or_default().split(", ")).collect()
}

/// Finds each place where a source file uses a module that is not in `allowed`.
fn upward(file: &str, source: &str, allowed: &[&str]) -> Vec<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or(source);
    let code: Vec<_> = source.lines().map(|line| line.split("//").next().unwrap_or(line)).collect();
    let code = code.join("\n");
    let mut found = Vec::new();
    for root in ["crate::", &to_root(file)] {
        for (at, _) in code.match_indices(root) {
            let line = 1 + code[..at].matches('\n').count();
            for used in heads(&code[at + root.len()..]) {
                // Skip `super::*`, for which `used` is empty. Only inline test modules use this
                // import.
                if !used.is_empty() && !allowed.contains(&used) {
                    found.push(format!("{file}:{line}: `{used}` is not in a lower layer"));
                }
            }
        }
    }
    found
}

/// The relative path from the module in `file` to the crate root, such as `super::super::`.
fn to_root(file: &str) -> String {
    let path = file.strip_prefix(SOURCES).unwrap_or(file);
    "super::".repeat(path.split('/').filter(|part| *part != "mod.rs").count())
}

/// The first segment of a Rust path. For a group such as `{a::b, c}`, returns the first segment of
/// each path: `a` and `c`.
fn heads(path: &str) -> Vec<&str> {
    let Some(group) = path.strip_prefix('{') else { return vec![name(path)] };
    let (mut heads, mut depth, mut begins) = (Vec::new(), 0, true);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => begins = true,
            _ if begins && !c.is_whitespace() => {
                heads.push(name(&group[at..]));
                begins = false;
            }
            _ => {}
        }
    }
    heads
}

fn name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_uses_only_those_listed_after_it() {
        let root = "//! # Modules\n//! Some words.\n//! ```text\n//! top, side   one thing\n//! \
                    low         another\n//! ```\n";
        let layers = layers(root);
        assert_eq!(layers, ["top", "side", "low"]);
        let source = "use crate::{\n    low::{self, top},\n    side, // crate::top\n    \
                      top::Thing,\n};\nfn f() { crate::top::g() }\n#[cfg(test)]\nmod tests {\n    \
                      use crate::top;\n}\n";
        assert_eq!(upward("a.rs", source, &layers), [""; 0]);
        let found =
            ["a.rs:1: `top` is not in a lower layer", "a.rs:6: `top` is not in a lower layer"];
        assert_eq!(upward("a.rs", source, &layers[1..]), found);
    }

    #[test]
    fn paths_that_reach_the_root_through_parents_count_too() {
        let source = "use super::side;\nuse super::super::{low, top};\n";
        let found = ["low/a.rs:2: `top` is not in a lower layer"];
        assert_eq!(upward("low/a.rs", source, &["low"]), found);
        let found = ["low/mod.rs:1: `side` is not in a lower layer"];
        assert_eq!(upward("low/mod.rs", "use super::side;\n", &["low"]), found);
    }
}
