//! Checks the READMEs of the published crates. Each README is also the start of the crate's
//! documentation.

use std::fs;

use anyhow::{Context, Result};

use crate::metadata::Metadata;

const INCLUDE: &str = r#"#![doc = include_str!("../README.md")]"#;

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    for package in metadata.members().filter(|package| package.shipped) {
        let mut miss = |what: String| findings.push(format!("{}: {what}", package.name));
        for (_, path) in package.targets.iter().filter(|(kind, _)| kind == "lib") {
            let root =
                fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
            if !root.contains(INCLUDE) {
                miss(format!("the documentation lacks the README: begin lib.rs with {INCLUDE}"));
            }
        }
        // Ignore a missing README, because the check `packages` reports it.
        let readme = fs::read_to_string(package.dir().join("README.md")).unwrap_or_default();
        if !begins_with_dependency(&package.name, &readme) {
            miss("the README does not begin with the lines for Cargo.toml".to_owned());
        }
    }
    Ok(())
}

fn begins_with_dependency(name: &str, readme: &str) -> bool {
    let folder = name.trim_start_matches("conclave-");
    let dependency = format!("\n{name} = {{ path = \"../conclave/crates/{folder}\"");
    let first = readme.split("```").nth(1).unwrap_or_default();
    first.starts_with("toml\n[dependencies]") && first.contains(&dependency)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_readme_begins_with_the_dependency() {
        let block =
            "```toml\n[dependencies]\nconclave-a = { path = \"../conclave/crates/a\" }\n```";
        assert!(begins_with_dependency("conclave-a", block));
        assert!(!begins_with_dependency("conclave-b", block));
        assert!(!begins_with_dependency("conclave-a", &format!("```sh\n```\n{block}")));
    }
}
