//! Checks that the documentation of a library has no links to files. Such a link works in the
//! README of a checkout, but leads nowhere on the page that rustdoc makes from this README.
//!
//! A library names a file by its path in a code span instead, and this check finds the file. A link
//! of the form `[text][name]` may lead to a file if `lib.rs` defines `name` again before it
//! includes the README. Rustdoc uses the first definition.

use std::path::Path;

use anyhow::Result;
use xtask::workspace;

use super::links::{links, prose};
use super::readmes::{PARTS_HEADING, read};
use super::sources::tracked_files;
use crate::metadata::Metadata;

/// A code span is a path if it begins with one of these folders of the crate or the repository.
const FOLDERS: [&str; 4] = ["benches/", "crates/", "docs/", "examples/"];

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    let root = workspace::root();
    let map = read(&root.join("crates/README.md"))?;
    let libraries = map.split(PARTS_HEADING).next().unwrap_or_default();
    let files = tracked_files()?;
    for package in metadata.members().filter(|package| package.shipped) {
        let name = package.name.trim_start_matches("conclave-");
        if !libraries.contains(&format!("\n| [`{name}`]({name}) |")) {
            continue;
        }
        let folder = format!("crates/{name}");
        let lib = read(&root.join(&folder).join("src/lib.rs"))?;
        for file in &files {
            let Ok(relative) = Path::new(file).strip_prefix(&folder) else { continue };
            let is_included = lib.contains(&format!("include_str!(\"../{}\")", relative.display()));
            let text = if is_included && file.ends_with(".md") {
                prose(&read(&root.join(file))?)
            } else if relative.starts_with("src") && file.ends_with(".rs") {
                prose(&doc_comments(&read(&root.join(file))?))
            } else {
                continue;
            };
            for link in links_to_files(&text, &lib) {
                findings.push(format!(
                    "{file}: the link {link} leads nowhere in rustdoc; put the path in a code span"
                ));
            }
            let exists = |path| root.join(path).exists() || root.join(&folder).join(path).exists();
            for path in paths(&text).filter(|path| is_included && !exists(*path)) {
                findings.push(format!("{file}: {path} is not in the crate or in the repository"));
            }
        }
    }
    Ok(())
}

fn doc_comments(source: &str) -> String {
    let lines = source.lines().map(str::trim_start);
    let docs = lines.filter_map(|line| line.strip_prefix("//! ").or(line.strip_prefix("/// ")));
    docs.flat_map(|line| [line, "\n"]).collect()
}

/// The links that rustdoc would leave as they are. `lib` is the text of `lib.rs`.
fn links_to_files(prose: &str, lib: &str) -> Vec<String> {
    let before_readme = lib.split("#![doc = include_str!").next().unwrap_or_default();
    let is_replaced = |line: &str| {
        let name = line.strip_prefix('[').and_then(|rest| Some(rest.split_once("]: ")?.0));
        name.is_some_and(|name| before_readme.contains(&format!("//! [{name}]: ")))
    };
    let kept: Vec<&str> = prose.lines().filter(|line| !is_replaced(line)).collect();
    let mut found = links(&kept.join("\n"));
    // The name of an item has neither a slash nor a dot.
    found.retain(|link| link.contains(['/', '.']));
    found
}

fn paths(prose: &str) -> impl Iterator<Item = &str> {
    let spans = prose.split('`').skip(1).step_by(2);
    spans.filter(|span| FOLDERS.iter().any(|folder| span.starts_with(folder)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_files_are_found() {
        let text =
            "[a](../a) [b](B.md#c) [c](#c) [d](Self::d) [e](Item) [w](https://example.org/a)";
        assert_eq!(links_to_files(text, ""), ["../a", "B.md#c"]);
        let source = "/// [a](a.rs)\n// [b](b.rs)\nfn f() {}\n    //! [c](../c)\n";
        assert_eq!(links_to_files(&doc_comments(source), ""), ["a.rs", "../c"]);
    }

    #[test]
    fn a_definition_before_the_readme_replaces_a_link() {
        let lib = "//! [a]: docs::a\n#![doc = include_str!(\"../README.md\")]\n//! [b]: docs::b\n";
        assert_eq!(links_to_files("[a]: src/a.rs\n[b]: src/b.rs\n", lib), ["src/b.rs"]);
    }

    #[test]
    fn paths_are_code_spans_that_begin_with_a_folder() {
        let text = "`docs/a.md`, docs/b.md, `a/b` and `cargo run examples/c`";
        assert_eq!(paths(text).collect::<Vec<_>>(), ["docs/a.md"]);
    }
}
