//! `cargo xtask prove released-programs`: compiles the programs of the kept release, unchanged,
//! against the current crates.
//!
//! The programs are the examples, the ledger, the Rust blocks of all Markdown files, and the
//! examples in doc comments. `rustc` checks them against the libraries that cargo has built for the
//! tests, so no crate is compiled again. These libraries have all features that the tests use. The
//! check therefore does not notice that an item has moved behind a feature.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::{command, skipped, workspace};

use crate::metadata::{list, search_paths};

/// The commit of 0.2.0, whose programs, commands and members must keep working.
pub(crate) const KEPT: &str = "37b70fd9";
/// The root files of the programs, as patterns of git.
const PROGRAMS: [&str; 2] = [":(glob)crates/*/examples/*.rs", "examples/ledger/src/main.rs"];
/// The files whose text can have examples, as patterns of git.
const DOCUMENTS: [&str; 2] = ["*.md", ":(glob)crates/*/src/**/*.rs"];

pub(crate) fn programs() -> Result<()> {
    if !has_commit(KEPT) {
        skipped::record(&format!(
            "the programs of the release {KEPT} were not compiled, because this clone lacks that \
             commit; `git fetch --unshallow` gets it"
        ));
        return Ok(());
    }
    let source = source(KEPT)?;
    let mut programs = tracked(&source, PROGRAMS)?;
    programs.push(write_documented(&source)?);
    let libraries = libraries()?;
    let mut broken = Vec::new();
    for program in &programs {
        if !compiles(program, &libraries)? {
            broken.push(program.display().to_string());
        }
    }
    ensure!(broken.is_empty(), "these programs of {KEPT} no longer compile: {}", broken.join(", "));
    println!("{} programs of {KEPT} compile", programs.len());
    Ok(())
}

fn git(folder: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(folder);
    git
}

fn has_commit(commit: &str) -> bool {
    let mut find = git(&workspace::root());
    find.args(["cat-file", "-e", &format!("{commit}^{{commit}}")]).stderr(Stdio::null());
    find.status().is_ok_and(|status| status.success())
}

fn folder() -> PathBuf {
    workspace::target().join("releases")
}

/// A folder with the source code of a release.
pub(crate) fn source(commit: &str) -> Result<PathBuf> {
    let source = folder().join(commit);
    if !source.exists() {
        let clone = ["clone", "--quiet", "--shared", "--no-checkout", "."];
        command::run(git(&workspace::root()).args(clone).arg(&source))?;
    }
    command::run(git(&source).args(["checkout", "--quiet", "--force", commit]))?;
    Ok(source)
}

/// The files that match the patterns. Each pattern must match a file.
fn tracked(source: &Path, patterns: [&str; 2]) -> Result<Vec<PathBuf>> {
    let listed = command::output(git(source).args(["ls-files", "--error-unmatch"]).args(patterns))?;
    Ok(listed.lines().map(|file| source.join(file)).collect())
}

/// Builds the libraries of the workspace. Returns the flags with which rustc finds them and their
/// dependencies.
fn libraries() -> Result<Vec<String>> {
    // The test `embed` brings the library of SQLite, which an example uses.
    let targets = "--lib --test embed --message-format=json-render-diagnostics";
    let mut build = workspace::build_command(targets);
    let (messages, mut libraries) = (command::output(&mut build)?, Vec::new());
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line)?;
        let mut files = list(&message["filenames"]).iter().filter_map(Value::as_str);
        if let Some(file) = files.find(|file| file.ends_with(".rmeta")) {
            let name = message["target"]["name"].as_str().context("a library has a name")?;
            libraries.push((list(&message["features"]).len(), name.to_owned(), file.to_owned()));
        }
    }
    // Cargo builds `serde` a second time for macros, with fewer features. The map keeps the last
    // file of each name.
    libraries.sort();
    let libraries = BTreeMap::from_iter(libraries.into_iter().map(|(_, name, file)| (name, file)));
    let named = libraries.iter().map(|(name, file)| format!("--extern={name}={file}"));
    Ok(named.chain(search_paths(&messages)).collect())
}

/// Checks a program as `cargo check` does, and prints its errors.
fn compiles(program: &Path, libraries: &[String]) -> Result<bool> {
    let mut rustc = Command::new("rustc");
    rustc.current_dir(workspace::root()).env("CARGO_MANIFEST_DIR", folder());
    rustc.args(["--edition=2024", "--emit=metadata", "--cap-lints=allow"]).arg(program);
    rustc.arg("-o").arg(folder().join("checked.rmeta"));
    rustc.args(libraries);
    Ok(rustc.status().context("starting rustc")?.success())
}

/// Writes one program with the examples of all documents, and returns its path. Each example is a
/// module that has the name of its document.
fn write_documented(source: &Path) -> Result<PathBuf> {
    let (mut program, mut count) = ("fn main() {}\n".to_owned(), 0);
    for document in tracked(source, DOCUMENTS)? {
        let text = fs::read_to_string(&document)?;
        let found = if document.extension().is_some_and(|extension| extension == "md") {
            examples(text.lines())
        } else {
            let lines = text.lines().map(str::trim_start);
            examples(lines.filter_map(|line| line.strip_prefix("//!").or(line.strip_prefix("///"))))
        };
        let name = document.strip_prefix(source)?.display().to_string();
        let name = name.replace(['/', '.', '-'], "_");
        for (number, example) in (1..).zip(found) {
            writeln!(program, "\nmod {name}_{number} {{\n{example}}}")?;
            count += 1;
        }
    }
    ensure!(count > 0, "the documents of {KEPT} have no examples");
    println!("the documents of {KEPT} have {count} examples");
    let path = folder().join("documented.rs");
    fs::write(&path, program)?;
    Ok(path)
}

/// Extracts the Rust examples from Markdown, by rustdoc's rules. An example without `main` becomes
/// the body of `main`. A line that starts with `# ` is hidden in the docs, but is still compiled.
fn examples<'a>(markdown: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut found = Vec::new();
    let mut block: Option<(bool, String)> = None;
    for line in markdown {
        let text = line.trim_start();
        match (text.strip_prefix("```"), &mut block) {
            (Some(words), None) => {
                let is_rust = words.split(',').all(|word| ["", "rust", "no_run"].contains(&word));
                block = Some((is_rust, String::new()));
            }
            (Some(_), Some(_)) => {
                let code = block.take().filter(|(is_rust, _)| *is_rust).map(|(_, code)| code);
                found.extend(code.map(|code| match code.contains("fn main(") {
                    true => code,
                    false => format!("fn main() {{\nlet _ = (|| {{\n{code}}})();\n}}\n"),
                }));
            }
            (None, Some((_, code))) => {
                *code += if text == "#" { "" } else { text.strip_prefix("# ").unwrap_or(text) };
                *code += "\n";
            }
            (None, None) => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_found_as_rustdoc_finds_them() {
        let markdown = "Text.\n```\n# use a;\n#[b]\n```\n```text\nno\n```\n- ```rust,no_run\n  fn \
                        main() {}\n  ```\n";
        let found = examples(markdown.lines().map(|line| line.trim_start_matches("- ")));
        assert_eq!(
            found,
            ["fn main() {\nlet _ = (|| {\nuse a;\n#[b]\n})();\n}\n", "fn main() {}\n"]
        );
    }
}
