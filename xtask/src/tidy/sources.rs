//! Checks that tracked files contain no forbidden text, such as macros for unfinished work.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::workspace;

use crate::metadata::Metadata;

/// Maximum number of lines in a file, without its tests. If a file is longer, tidy prints a
/// warning.
const LINES_MAX: usize = 800;
/// The only crates with unsafe code. The storage needs some operations on memory and files that the
/// standard library lacks. The testbed switches stacks, and replaces functions of the C library.
const MAY_BE_UNSAFE: [&str; 2] = ["conclave-storage", "conclave-testbed"];
/// Functions that only the platform and tests may call, each with the reason.
const FORBIDDEN: [(&str, &str); 3] = [
    (concat!("std::process::", "exit("), "it skips destructors: return an ExitCode from main"),
    (concat!("unbounded_", "channel"), "every queue has a bound"),
    (concat!("ctrl_", "c()"), "it listens only between its first poll and its drop"),
];
/// Each published crate that uses the platform has this line, which enables `clippy.toml`.
const PLATFORM_LINT: &str = "#![cfg_attr(not(test), warn(clippy::disallowed_methods))]";

/// Macros for unfinished work. The names are split here, so that this file passes its own check.
const LEFTOVERS: &[&str] =
    &[concat!("to", "do!("), concat!("unimplem", "ented!("), concat!("db", "g!(")];
/// Folders with code that must be deterministic: the results of this code depend only on its
/// inputs.
const DETERMINISTIC: &[&str] = &[
    "crates/consensus/src/",
    "crates/raft/src/",
    "crates/paxos/src/",
    "crates/twopc/src/",
    "crates/hashring/src/",
    "crates/fair/src/",
    "crates/catalog/src/",
    "crates/restore/src/plan/",
    "crates/admin/src/store/replace/plan.rs",
    "crates/admin/src/store/restore/plan.rs",
    "crates/admin/src/store/restore/steps.rs",
];
/// Standard library items that deterministic code must not use. The `edges` check cannot find them,
/// because it sees only dependencies between crates.
const NOT_DETERMINISTIC: &[&str] =
    &["Instant", "SystemTime", "std::thread", "std::fs", "std::net", "std::env"];
/// Folders with code that only tests use. This code may use the names in `NOT_DETERMINISTIC`.
const TESTS: &[&str] = &[
    "crates/consensus/src/cluster/",
    "crates/consensus/src/conformance/",
    "crates/consensus/src/story/",
];
/// Maximum width of a line that contains only a comment, in columns. `rustfmt` wraps code, but it
/// does not change comments.
const COMMENT_COLUMNS: usize = 100;
/// Generated code, to which the rules for source code do not apply.
const GENERATED: &str = "crates/api/src/generated/";
/// The files of the console, the web page that each node serves.
const CONSOLE: &str = "crates/console/page/";
/// Strings that the console's files must not contain. Some of them name APIs that turn text into
/// markup or code. The others are URL prefixes, because a URL could load a file from another
/// server. Turning text into markup or code is dangerous, because the page shows keys and values,
/// which can contain anything.
const NOT_TEXT: &[&str] = &[
    "innerHTML",
    "outerHTML",
    "insertAdjacentHTML",
    "createContextualFragment",
    "parseFromString",
    "setHTML",
    "srcdoc",
    "document.write",
    "eval(",
    "new Function",
    "http://",
    "https://",
];
/// The XML namespace of SVG looks like a web address, but browsers load nothing from it.
const SVG_NAMES: &str = "http://www.w3.org/2000/svg";
/// Beginnings of paths that exist only on one machine.
const MACHINE_PATHS: &[&str] =
    &[concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/wo", "rk/")];

pub(super) fn check(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    unsafe_code(metadata, findings)?;
    for file in tracked_files()? {
        let Ok(text) = fs::read_to_string(workspace::root().join(&file)) else {
            continue; // Binary, or deleted in the work tree.
        };
        machine_paths(&file, &text, findings);
        if let Some(folder) = file.strip_suffix("Cargo.toml")
            && folder.starts_with("crates/")
            && text.contains("\nconclave-platform =")
            && !fs::read_to_string(workspace::root().join(folder).join("src/lib.rs"))?
                .contains(PLATFORM_LINT)
        {
            findings.push(format!("{folder}src/lib.rs: no {PLATFORM_LINT}"));
        }
        if file.starts_with(CONSOLE) {
            console(&file, &text, findings);
        }
        if file.ends_with(".rs") && !file.starts_with(GENERATED) {
            rust_source(&file, &text, findings);
            comment_widths(&file, &text, findings);
        }
    }
    Ok(())
}

/// Checks that the root file of every library and program forbids unsafe code, except in the crate
/// `MAY_BE_UNSAFE`.
fn unsafe_code(metadata: &Metadata, findings: &mut Vec<String>) -> Result<()> {
    for package in metadata.members().filter(|p| !MAY_BE_UNSAFE.contains(&&*p.name)) {
        for (kind, path) in &package.targets {
            if matches!(kind.as_str(), "lib" | "bin" | "proc-macro") {
                let text = fs::read_to_string(path)
                    .with_context(|| format!("reading {}", path.display()))?;
                if !text.contains("#![forbid(unsafe_code)]") {
                    let shown = path.strip_prefix(workspace::root()).unwrap_or(path);
                    findings.push(format!("{}: no #![forbid(unsafe_code)]", shown.display()));
                }
            }
        }
    }
    Ok(())
}

pub(crate) fn tracked_files() -> Result<Vec<String>> {
    let listed =
        Command::new("git").current_dir(workspace::root()).args(["ls-files", "-z"]).output();
    let listed = listed.context("starting git")?;
    ensure!(
        listed.status.success(),
        "git ls-files failed: tidy reads the tracked files of a git checkout"
    );
    let listed = String::from_utf8(listed.stdout).context("a tracked file's name is not UTF-8")?;
    Ok(listed.split_terminator('\0').map(str::to_owned).collect())
}

fn machine_paths(file: &str, text: &str, findings: &mut Vec<String>) {
    for (number, line) in text.lines().enumerate() {
        for needle in MACHINE_PATHS {
            // Ignore a match in the middle of a longer path or URL, such as `a/home/b` or
            // `host/work/`. Such a match does not name a folder of this machine.
            let names_a_folder = line.match_indices(needle).any(|(at, _)| {
                line[..at]
                    .chars()
                    .next_back()
                    .is_none_or(|c| !c.is_alphanumeric() && !"._-}".contains(c))
            });
            if names_a_folder {
                findings
                    .push(format!("{file}:{}: a path that exists only on one machine", number + 1));
            }
        }
    }
}

fn console(file: &str, text: &str, findings: &mut Vec<String>) {
    for (number, line) in text.lines().enumerate() {
        let line = line.replace(SVG_NAMES, "");
        for name in NOT_TEXT.iter().filter(|name| line.contains(**name)) {
            findings.push(format!("{file}:{}: the console must not use `{name}`", number + 1));
        }
    }
}

fn rust_source(file: &str, text: &str, findings: &mut Vec<String>) {
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]").count();
    let is_in = |folders: &[&str]| folders.iter().any(|folder| file.starts_with(folder));
    let is_deterministic = is_in(DETERMINISTIC) && !is_in(TESTS);
    for (number, line) in text.lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        for source in NOT_DETERMINISTIC
            .iter()
            .filter(|source| is_deterministic && number < lines && code.contains(**source))
        {
            findings.push(format!("{file}:{}: a protocol crate has no `{source}`", number + 1));
        }
        for leftover in LEFTOVERS {
            if code.contains(leftover) {
                findings.push(format!("{file}:{}: `{leftover}` is left", number + 1));
            }
        }
        for (call, why) in FORBIDDEN {
            if code.contains(call)
                && number < lines
                && !file.contains("tests")
                && !is_in(&["crates/platform/", "crates/embed-test/"])
            {
                findings.push(format!("{file}:{}: do not use `{call}`: {why}", number + 1));
            }
        }
        if code.trim() == "#[ignore]" {
            findings.push(format!("{file}:{}: ignored without a reason", number + 1));
        }
    }
    if lines > LINES_MAX && !Path::new(file).components().any(|c| c.as_os_str() == "tests") {
        println!("tidy: warning: {file} has {lines} lines; consider splitting it");
    }
}

/// Checks the width of comments. Code blocks in documentation can be wider, like other code.
fn comment_widths(file: &str, text: &str, findings: &mut Vec<String>) {
    let mut in_code = false;
    for (number, line) in text.lines().enumerate() {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            in_code = false;
            continue;
        };
        let comment = comment.trim_start_matches(['/', '!']).trim_start();
        in_code ^= comment.starts_with("```");
        let columns = line.chars().count();
        if columns > COMMENT_COLUMNS && !in_code && !comment.starts_with(['|', '[']) {
            findings.push(format!("{file}:{}: a comment of {columns} columns", number + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prose_has_a_maximum_width() {
        let long = "long ".repeat(30);
        let text = format!(
            "/// {long}\nlet a = 1; // {long}\n/// ```\n/// {long}\n/// ```\n/// | {long} |\n"
        );
        let mut findings = Vec::new();
        comment_widths("a.rs", &text, &mut findings);
        assert_eq!(findings, ["a.rs:1: a comment of 154 columns"]);
    }

    #[test]
    fn leftovers_and_bare_ignores_are_found() {
        let text = format!(
            "fn a() {{ {}) }}\n#[ignore]\n// {})\n#[ignore = \"slow\"]\n",
            LEFTOVERS[0], LEFTOVERS[0]
        );
        let mut findings = Vec::new();
        rust_source("a.rs", &text, &mut findings);
        assert_eq!(findings.len(), 2, "{findings:?}");
    }

    #[test]
    fn the_console_makes_no_markup_of_text() {
        let mut findings = Vec::new();
        let text = format!("cell.textContent = key;\ncell.innerHTML = key;\n'{SVG_NAMES}'\n");
        console("a.js", &text, &mut findings);
        assert_eq!(findings, ["a.js:2: the console must not use `innerHTML`"]);
    }

    #[test]
    fn machine_paths_are_found_but_not_inside_addresses() {
        let mut findings = Vec::new();
        let text = format!("see {}x\nhttps://example.org{}y\n", MACHINE_PATHS[0], MACHINE_PATHS[1]);
        machine_paths("a.md", &text, &mut findings);
        assert_eq!(findings, ["a.md:1: a path that exists only on one machine"]);
    }
}
