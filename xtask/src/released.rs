//! Checks that programs for the released versions still compile.

mod api;
pub(crate) mod programs;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;
use xtask::{command, workspace};

use self::api::Features;
use crate::metadata::list;

/// The commits of the released versions, oldest first.
pub(crate) const COMMITS: [&str; 4] = ["c0fe8cc", "522afc4c", "1df066be", "1d915abc"];

/// `cargo xtask prove semver`: compares the API of all crates with each released version. The
/// module [`api`] ensures that an item which has moved to another crate is compared too.
pub(crate) fn semver() -> Result<()> {
    ensure!(command::cargo_has("semver-checks"), "run `cargo install cargo-semver-checks` first");
    let count = count_breaks(Features::All)? + count_breaks(Features::None)?;
    ensure!(count == 0, "the API has {count} breaks");
    Ok(())
}

/// Prints and counts the breaks for programs that use these features.
fn count_breaks(features: Features) -> Result<usize> {
    println!("= features: {features:?}");
    let current = folder().join("current.json");
    api::describe(&workspace::root(), &current, features)?;
    let [.., newest] = COMMITS;
    let mut count = 0;
    for commit in COMMITS {
        // Where two released versions differ, the current one can follow only the newer.
        // An item that has only moved behind a feature has no such excuse.
        let with_all = |commit| described(commit, Features::All);
        let released = breaks(&with_all(commit)?, &with_all(newest)?)?;
        let all = breaks(&described(commit, features)?, &current)?;
        let (allowed, new): (Vec<_>, Vec<_>) =
            all.difference(&released).partition(|found| is_allowed(found));
        println!("== {commit}: {} breaks, besides {} in {newest}", new.len(), released.len());
        new.iter().for_each(|line| println!("{line}"));
        allowed.iter().for_each(|line| println!("allowed: {line}"));
        count += new.len();
    }
    Ok(count)
}

/// Whether a break is a new field in one of the structs for which `CONTRIBUTING.md` allows this.
fn is_allowed(found: &str) -> bool {
    let field = found.strip_prefix("constructible_struct_adds_field: field ");
    matches!(field.and_then(|field| field.split_once('.')), Some(("Config" | "Counters", _)))
}

/// The failures that cargo-semver-checks reports, without their places in the source.
fn breaks(old: &Path, new: &Path) -> Result<BTreeSet<String>> {
    let mut check = command::cargo(["semver-checks", "--release-type=minor", "--color=never"]);
    let output =
        check.arg("--baseline-rustdoc").arg(old).arg("--current-rustdoc").arg(new).output()?;
    let (mut found, mut lint) = (BTreeSet::new(), None);
    for line in str::from_utf8(&output.stdout)?.lines() {
        if let Some(heading) = line.strip_prefix("--- ") {
            lint = heading.strip_prefix("failure ").and_then(|rest| rest.split(':').next());
        } else if let Some(lint) = lint
            && line.starts_with("  ")
            && !line.starts_with("   ")
        {
            let words: Vec<&str> =
                line.split_whitespace().filter(|it| !it.contains(".rs:")).collect();
            found.insert(format!("{lint}: {}", words.join(" ").trim_end_matches(" in")));
        }
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() || !found.is_empty(), "cargo-semver-checks failed: {errors}");
    Ok(found)
}

/// A folder with the source code of a released version.
pub(crate) fn source(commit: &str) -> Result<PathBuf> {
    let source = folder().join(commit);
    if !source.exists() {
        let mut clone = Command::new("git");
        clone.args(["clone", "--quiet", "--shared", "--no-checkout"]);
        command::run(clone.arg(workspace::root()).arg(&source))?;
    }
    command::run(Command::new("git").arg("-C").arg(&source).args(["checkout", "-q", commit]))?;
    Ok(source)
}

/// The file with the API of a released version. The first call writes it.
fn described(commit: &str, features: Features) -> Result<PathBuf> {
    let file = folder().join(match features {
        Features::All => format!("{commit}.json"),
        Features::None => format!("{commit}-no-features.json"),
    });
    if !file.exists() {
        let (source, draft) = (source(commit)?, file.with_extension("draft"));
        api::describe(&source, &draft, features)?;
        fs::rename(draft, &file)?;
    }
    Ok(file)
}

fn folder() -> PathBuf {
    workspace::target().join("releases")
}

/// A cargo command for the workspace in `source`. All these commands share one target folder.
fn cargo(source: &Path, args: &[&str]) -> Command {
    let mut cargo = command::cargo(args);
    cargo.arg("--manifest-path").arg(source.join("Cargo.toml"));
    // Rustdoc's JSON needs `RUSTC_BOOTSTRAP`. Each change of this variable would rebuild crates.
    cargo.env("CARGO_TARGET_DIR", folder().join("target")).env("RUSTC_BOOTSTRAP", "1");
    cargo
}

/// The packages of a workspace, as `cargo metadata` describes them.
fn packages(source: &Path) -> Result<Vec<Value>> {
    let mut read = cargo(source, &["metadata", "--no-deps", "--format-version=1"]);
    let json: Value = serde_json::from_str(&command::output(&mut read)?)?;
    Ok(list(&json["packages"]).to_vec())
}

/// The features of a package.
fn features(package: &Value) -> impl Iterator<Item = &str> {
    let features = package["features"].as_object().into_iter().flatten();
    features.map(|(name, _)| &**name)
}

fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}
