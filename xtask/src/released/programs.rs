//! `cargo xtask prove released-programs`: compiles old programs against the current crates. These
//! programs were written for the released versions.
//!
//! The programs are the examples and benchmarks of each version, and the examples in its
//! documentation. One more program names every public path of `conclave_node`. A program may get
//! warnings about deprecated names, but it must compile.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::{command, workspace};

use super::{COMMITS, api, cargo, described, features, folder, packages, source, text};
use crate::metadata::list;

/// Packages of the released repository that were never published.
const TOOLS: [&str; 4] = ["xtask", "conclave-benches", "conclave-ports", "testbed"];
/// The compiler reports these errors if it has found a generic method, but cannot infer its types.
const NOT_INFERRED: [&str; 4] = ["E0282", "E0283", "E0284", "E0790"];

pub(crate) fn run() -> Result<()> {
    let programs = folder().join("programs");
    if programs.exists() {
        fs::remove_dir_all(&programs)?;
    }
    for commit in COMMITS {
        for package in packages(&source(commit)?)? {
            write_package(&package, commit, &programs)?;
        }
    }
    let manifest = "[workspace]\nresolver = \"3\"\nmembers = [\"conclave-*\"]\n";
    fs::write(programs.join("Cargo.toml"), manifest)?;
    fs::copy(workspace::root().join("Cargo.lock"), programs.join("Cargo.lock"))?;
    let check = |targets| cargo(&programs, &["check", "--keep-going", targets]);
    let examples = command::run(&mut check("--examples"));
    check_paths(check("--bins")).and(examples).context(
        "a program for a released version no longer compiles; keep the old names as deprecated \
         names",
    )
}

/// Compiles the programs that name all paths. They cannot know the types for generic methods.
fn check_paths(mut check: Command) -> Result<()> {
    let output = check.arg("--message-format=json").output()?;
    let (mut generic, mut missing) = (0, 0);
    for line in String::from_utf8(output.stdout)?.lines() {
        let message = &serde_json::from_str::<Value>(line)?["message"];
        if NOT_INFERRED.contains(&text(&message["code"]["code"])) {
            generic += 1;
        } else if message["level"] == "error" {
            eprint!("{}", text(&message["rendered"]));
            missing += 1;
        }
    }
    ensure!(missing == 0, "{missing} errors in the paths of conclave_node");
    ensure!(output.status.success() || generic > 0, "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// A program that names each public path of a released `conclave_node` in a function of its own.
fn paths(commit: &str) -> Result<String> {
    let api = serde_json::from_slice(&fs::read(described(commit, api::Features::All)?)?)?;
    let statements = api::statements(&api, "conclave_node");
    ensure!(statements.len() > 1, "no paths found; has rustdoc's format changed?");
    println!("conclave_node of {commit} has {} public paths", statements.len());
    let mut program = "#![allow(warnings)]\nfn main() {}\n".to_owned();
    for (number, statement) in statements.iter().enumerate() {
        writeln!(program, "fn path_{number}() {{ {statement} }}")?;
    }
    Ok(program)
}

/// Writes a package with the programs of one released package. Does nothing if the released package
/// has no programs.
fn write_package(package: &Value, commit: &str, programs: &Path) -> Result<()> {
    let name = text(&package["name"]);
    let source = PathBuf::from(text(&package["manifest_path"]));
    let source = source.parent().context("a manifest has a folder")?;
    let mut targets = String::new();
    for target in list(&package["targets"]) {
        let is_program =
            list(&target["kind"]).iter().any(|kind| kind == "example" || kind == "bench");
        if is_program && !uses_tools(&fs::read_to_string(text(&target["src_path"]))?) {
            let (name, path) = (&target["name"], &target["src_path"]);
            write!(targets, "\n[[example]]\nname = {name}\npath = {path}\n")?;
        }
    }
    let documented = if today(name).is_some() { documented(source)? } else { String::new() };
    if targets.is_empty() && documented.is_empty() {
        return Ok(());
    }
    let folder = programs.join(format!("{name}-{commit}"));
    fs::create_dir_all(folder.join("src"))?;
    fs::write(folder.join("src/lib.rs"), "")?;
    if name == "conclave-node" {
        fs::write(folder.join("src/main.rs"), paths(commit)?)?;
    }
    if !documented.is_empty() {
        fs::write(folder.join("documented.rs"), documented)?;
        targets += "\n[[example]]\nname = \"documented\"\npath = \"documented.rs\"\n";
    }
    let mut manifest = format!(
        "[package]\nname = \"{name}-{commit}\"\nedition = \"2024\"\nautoexamples = \
         false\n\n[dependencies]\n"
    );
    for (name, dependency) in dependencies(package) {
        writeln!(manifest, "{name} = {dependency}")?;
    }
    fs::write(folder.join("Cargo.toml"), manifest + &targets)?;
    Ok(())
}

/// Whether a program uses one of the unpublished packages in `TOOLS`. Such a program compiles only
/// inside the released repository.
fn uses_tools(program: &str) -> bool {
    TOOLS.iter().any(|tool| program.contains(&format!("{}::", tool.replace('-', "_"))))
}

/// The folder of the crate with this name in the current workspace. `None` if the workspace has no
/// such crate.
fn today(name: &str) -> Option<PathBuf> {
    let folder = workspace::root().join("crates").join(name.strip_prefix("conclave-")?);
    folder.is_dir().then_some(folder)
}

/// The dependencies that the programs of a released package need: the package itself and the
/// package's own dependencies. Maps each name to its entry for `Cargo.toml`.
fn dependencies(package: &Value) -> BTreeMap<&str, String> {
    let mut found: BTreeMap<&str, (&str, BTreeSet<&str>)> = BTreeMap::new();
    for dependency in list(&package["dependencies"]) {
        let name = text(&dependency["name"]);
        if TOOLS.contains(&name) || dependency["kind"] == "build" {
            continue;
        }
        let (version, features) = found.entry(name).or_default();
        *version = text(&dependency["req"]);
        features.extend(list(&dependency["features"]).iter().map(text));
        if dependency["uses_default_features"] == true {
            features.insert("default");
        }
    }
    let name = text(&package["name"]);
    if today(name).is_some() {
        found.entry(name).or_default().1.extend(features(package).chain(["default"]));
    }
    let value = |(name, (version, mut features)): (_, (&str, BTreeSet<&str>))| {
        let origin = match today(name) {
            Some(folder) => format!("path = {folder:?}"),
            None => format!("version = {version:?}"),
        };
        let has_default = features.remove("default");
        let features = Vec::from_iter(features);
        (name, format!("{{ {origin}, default-features = {has_default}, features = {features:?} }}"))
    };
    found.into_iter().map(value).collect()
}

/// Combines all examples from a crate's documentation and README into one program. Each example
/// becomes a module of the program.
fn documented(source: &Path) -> Result<String> {
    let mut examples = examples(fs::read_to_string(source.join("README.md"))?.lines());
    for file in rust_files(&source.join("src"))? {
        let file = fs::read_to_string(file)?;
        examples.extend(self::examples(file.lines().filter_map(|line| {
            let line = line.trim_start();
            line.strip_prefix("//!").or_else(|| line.strip_prefix("///"))
        })));
    }
    let mut program = String::new();
    for (number, example) in (1..).zip(&examples) {
        writeln!(program, "mod example_{number} {{\n{example}}}\n")?;
    }
    if !examples.is_empty() {
        program.insert_str(0, "#![allow(warnings)]\n\nfn main() {}\n\n");
    }
    Ok(program)
}

fn rust_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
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
