//! `cargo xtask prove released-programs`: compiles old programs against the current crates. These
//! programs were written for the first released version.
//!
//! The programs are the examples and benchmarks of the released version, and the examples in its
//! documentation. A program may get warnings about deprecated names, but it must compile.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::{command, workspace};

use crate::upgrade;

/// Packages of the released repository that were never published.
const TOOLS: [&str; 2] = ["xtask", "conclave-benches"];

pub(crate) fn run() -> Result<()> {
    let released = upgrade::released_source()?;
    let folder = workspace::target().join("released-programs");
    let programs = folder.join("programs");
    if programs.exists() {
        fs::remove_dir_all(&programs)?;
    }
    for package in packages(&released)? {
        write_package(&package, &programs)?;
    }
    fs::write(
        folder.join("Cargo.toml"),
        "[workspace]\nresolver = \"3\"\nmembers = [\"programs/*\"]\n",
    )?;
    fs::copy(workspace::root().join("Cargo.lock"), folder.join("Cargo.lock"))?;
    let mut check = command::cargo(["check", "--examples", "--keep-going", "--manifest-path"]);
    check.arg(folder.join("Cargo.toml")).arg("--target-dir").arg(folder.join("target"));
    command::run(&mut check).context(
        "a program for the first released version no longer compiles; keep the old names as \
         deprecated names",
    )
}

/// The packages of the released version, as `cargo metadata` describes them.
fn packages(released: &Path) -> Result<Vec<Value>> {
    let mut read = command::cargo(["metadata", "--no-deps", "--format-version=1"]);
    read.arg("--manifest-path").arg(released.join("Cargo.toml"));
    let output = read.stderr(Stdio::inherit()).output().context("starting cargo metadata")?;
    ensure!(output.status.success(), "cargo metadata failed for the released version");
    let mut json: Value = serde_json::from_slice(&output.stdout)?;
    match json["packages"].take() {
        Value::Array(packages) => Ok(packages),
        _ => Ok(Vec::new()),
    }
}

/// Writes a package with the programs of one released package. Does nothing if the released package
/// has no programs.
fn write_package(package: &Value, programs: &Path) -> Result<()> {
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
    let folder = programs.join(name);
    fs::create_dir_all(folder.join("src"))?;
    fs::write(folder.join("src/lib.rs"), "")?;
    if !documented.is_empty() {
        fs::write(folder.join("documented.rs"), documented)?;
        targets += "\n[[example]]\nname = \"documented\"\npath = \"documented.rs\"\n";
    }
    let mut manifest = format!(
        "[package]\nname = \"released-{name}\"\nedition = \"2024\"\nautoexamples = \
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
        let features = package["features"].as_object().into_iter().flatten();
        let features = features.map(|(name, _)| &**name).filter(|name| *name != "mutants");
        found.entry(name).or_default().1.extend(features.chain(["default"]));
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

fn list(json: &Value) -> &[Value] {
    json.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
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
