//! Checks the numbered rules in the documentation of each protocol. Each rule must say what would
//! go wrong without it. Each rule must also name existing tests.

use std::path::Path;

use anyhow::{Context, Result};
use xtask::workspace;

const PROTOCOLS: &[&str] = &["raft", "paxos", "twopc"];
/// The tests that every engine must pass.
const CONFORMANCE: &str = "crates/consensus/src/conformance";

pub(super) fn check(findings: &mut Vec<String>) -> Result<()> {
    for protocol in PROTOCOLS {
        let folder = workspace::root().join("crates").join(protocol);
        let docs = std::fs::read_to_string(folder.join("src/docs/rules.rs"))
            .context("reading the rules")?;
        let tests = [folder.join("tests/suite"), workspace::root().join(CONFORMANCE)];
        let shown = |name: &str| tests.iter().any(|folder| has_test(folder, name));
        findings.extend(wrong(&docs, shown).into_iter().map(|why| format!("{protocol}: {why}")));
    }
    Ok(())
}

/// Whether `folder` contains the test `name`. The name `a` means all tests in `a.rs`. The name
/// `a::b` means the function `b` in `a.rs`. A test can also be a text file. In this case, `a.rs`
/// lists `b` on a separate line.
fn has_test(folder: &Path, name: &str) -> bool {
    let (file, test) = name.split_once("::").unwrap_or((name, ""));
    let suite = std::fs::read_to_string(folder.join(file).with_extension("rs"));
    suite.is_ok_and(|suite| {
        let is_it = |line: &str| line.trim() == test || line.contains(&format!("fn {test}("));
        test.is_empty() || suite.lines().any(is_it)
    })
}

/// Returns what is wrong with the rules in the documentation of one crate.
fn wrong(docs: &str, shown: impl Fn(&str) -> bool) -> Vec<String> {
    let section =
        docs.split("//! # The rules\n").nth(1).and_then(|rest| rest.split("//! # ").next());
    let mut rules: Vec<String> = Vec::new();
    for line in section.unwrap_or_default().lines().map(|line| line.trim_start_matches("//! ")) {
        let number = line.split_once(". **").and_then(|(number, _)| number.parse::<usize>().ok());
        match rules.last_mut() {
            _ if number.is_some() => rules.push(line.to_owned()),
            Some(rule) if !line.starts_with('#') => *rule += line,
            _ => {}
        }
    }
    if rules.is_empty() {
        return vec!["no rules".to_owned()];
    }
    let mut wrong = Vec::new();
    for (number, rule) in (1..).zip(&rules) {
        if !rule.starts_with(&format!("{number}. ")) {
            wrong.push(format!("rule {number} has another number"));
        }
        if !rule.contains("*Else*") {
            wrong.push(format!("rule {number} does not say what breaks without it"));
        }
        let quoted: Vec<&str> = rule.split('`').skip(1).step_by(2).collect();
        if !quoted.iter().any(|name| shown(name)) {
            wrong.push(format!("rule {number} names no test"));
        }
        let missing = quoted.iter().filter(|name| name.contains("::") && !shown(name));
        wrong.extend(missing.map(|name| format!("rule {number} names {name}, which is no test")));
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_without_a_reason_or_a_test_are_found() {
        let docs = "//! # The rules\n//! ## Some\n//! 1. **A**: *Else* b.\n//!     `c::d`.\n//! \
                    2. **E** `f::g`.\n//! 4. **H** *Else* i.\n//! # More\n//! 5. **J**\n";
        let expected = [
            "rule 2 does not say what breaks without it",
            "rule 2 names no test",
            "rule 2 names f::g, which is no test",
            "rule 3 has another number",
            "rule 3 names no test",
        ];
        assert_eq!(wrong(docs, |name| name == "c::d"), expected);
        assert_eq!(wrong("//! # Rules\n", |_| true), ["no rules"]);
    }
}
