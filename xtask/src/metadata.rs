//! Parses the output of `cargo metadata`. Keeps only the fields that xtask uses.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::command;

pub(crate) struct Metadata {
    members: Vec<Package>,
}

pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) manifest_path: PathBuf,
    pub(crate) description: String,
    pub(crate) readme: Option<String>,
    pub(crate) license: Option<String>,
    pub(crate) rust_version: Option<String>,
    pub(crate) categories: usize,
    /// Whether docs.rs shows the items of all features.
    pub(crate) documents_all_features: bool,
    /// Whether the package is for users. These packages are in the folder `crates`.
    pub(crate) shipped: bool,
    /// The kind and the root file of each library, binary, test, example and bench.
    pub(crate) targets: Vec<(String, PathBuf)>,
    /// The integration tests with `test = false`.
    pub(crate) left_out: BTreeSet<String>,
}

impl Package {
    pub(crate) fn dir(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }
}

impl Metadata {
    pub(crate) fn read() -> Result<Metadata> {
        let mut read = command::cargo(["metadata", "--format-version=1", "--no-deps"]);
        let json: Value = serde_json::from_str(&command::output(&mut read)?)?;
        let members = list(&json["packages"]).iter().map(parse_package).collect::<Result<_>>()?;
        Ok(Metadata { members })
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.members.iter()
    }
}

fn parse_package(json: &Value) -> Result<Package> {
    let targets = list(&json["targets"])
        .iter()
        .map(|t| {
            let kinds: Vec<&str> = list(&t["kind"]).iter().filter_map(Value::as_str).collect();
            Ok((kinds.join(","), PathBuf::from(text(&t["src_path"])?)))
        })
        .collect::<Result<_>>()?;
    let is_left_out = |t: &&Value| t["kind"][0] == "test" && t["test"] == false;
    let left_out = list(&json["targets"]).iter().filter(is_left_out).map(|t| text(&t["name"]));
    Ok(Package {
        name: text(&json["name"])?,
        manifest_path: text(&json["manifest_path"])?.into(),
        description: json["description"].as_str().unwrap_or_default().to_owned(),
        readme: json["readme"].as_str().map(str::to_owned),
        license: json["license"].as_str().map(str::to_owned),
        rust_version: json["rust_version"].as_str().map(str::to_owned),
        categories: list(&json["categories"]).len(),
        documents_all_features: json["metadata"]["docs"]["rs"]["all-features"] == true,
        shipped: is_shipped(json),
        targets,
        left_out: left_out.collect::<Result<_>>()?,
    })
}

fn is_shipped(package: &Value) -> bool {
    let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
    manifest.ancestors().nth(2).is_some_and(|folder| folder.ends_with("crates"))
}

pub(crate) fn list(json: &Value) -> &[Value] {
    json.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(json: &Value) -> Result<String> {
    json.as_str()
        .map(str::to_owned)
        .with_context(|| format!("expected a string in cargo metadata, found {json}"))
}

/// The flags with which rustc finds the dependencies of a build, from cargo's messages in JSON.
/// Cargo gives each crate a folder of its own.
pub(crate) fn search_paths(messages: &str) -> BTreeSet<String> {
    let messages = Vec::<Value>::from_iter(messages.lines().flat_map(serde_json::from_str));
    let files = messages.iter().flat_map(|message| list(&message["filenames"]));
    let folders = files.filter_map(|file| Path::new(file.as_str()?).parent());
    folders.map(|folder| format!("-Ldependency={}", folder.display())).collect()
}
