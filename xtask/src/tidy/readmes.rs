//! Checks the READMEs of the published crates. Each README is also the start of the crate's
//! documentation. Relative links do not work in this documentation.

use std::fs;

use anyhow::{Context, Result};
use xtask::workspace;

use crate::metadata::Metadata;

const REPOSITORY: &str = "https://github.com/conclave-kv/conclave";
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
        let exists = |path: &str| workspace::root().join(path).exists();
        wrong(&package.name, &readme, exists).into_iter().for_each(miss);
    }
    Ok(())
}

fn wrong(name: &str, readme: &str, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut wrong = Vec::new();
    let dependency = format!("\n{name} = {{ git = \"{REPOSITORY}\"");
    let first = readme.split("```").nth(1).unwrap_or_default();
    if !first.starts_with("toml\n[dependencies]") || !first.contains(&dependency) {
        wrong.push("the README does not begin with the lines for Cargo.toml".to_owned());
    }
    for link in readme.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
        let file = link.strip_prefix(REPOSITORY).and_then(|rest| rest.split("/main/").nth(1));
        match file.and_then(|file| file.split('#').next()) {
            Some(file) if !exists(file) => {
                wrong.push(format!("the README links to {file}, which does not exist"));
            }
            None if !link.starts_with("https://") && !link.starts_with('#') => {
                wrong.push(format!("docs.rs cannot follow the README's relative link {link}"));
            }
            _ => {}
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_readme_begins_with_the_dependency_and_has_no_relative_links() {
        let begin =
            format!("# a\n\n```toml\n[dependencies]\na = {{ git = \"{REPOSITORY}\" }}\n```\n");
        let links = format!("[x]({REPOSITORY}/blob/main/x.md#y) [z]({REPOSITORY}) [a](#a)");
        let exists = |path: &str| path == "x.md";
        assert_eq!(wrong("a", &format!("{begin}{links}"), exists), [""; 0]);
        assert_eq!(wrong("b", &begin, exists).len(), 1);
        let links = format!("[x](x.md) [y]({REPOSITORY}/blob/main/y.md)");
        assert_eq!(wrong("a", &format!("{begin}{links}"), exists).len(), 2);
    }
}
