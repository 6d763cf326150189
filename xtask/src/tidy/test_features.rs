//! Checks that a build without tests contains no deliberate bugs and no test disk.
//!
//! Cargo unifies the features of all packages that it builds together. So one ordinary dependency
//! with such a feature would put the feature into the binary `conclave`.

use anyhow::Result;

use super::twice::tree;

const FOR_TESTS: [&str; 2] = ["mutants", "testing"];

pub(super) fn check(findings: &mut Vec<String>) -> Result<()> {
    let tree = tree("--workspace", "normal,build")?;
    let is_for_tests = |line: &&str| {
        line.starts_with("conclave-") && line.split(['|', ',']).any(|of| FOR_TESTS.contains(&of))
    };
    findings.extend(tree.lines().find(is_for_tests).map(|line| {
        format!("`cargo build` enables a feature for tests; use a dev-dependency: {line}")
    }));
    Ok(())
}
