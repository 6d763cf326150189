//! Describes the API of a workspace in rustdoc's JSON format.
//!
//! Rustdoc writes one file for each crate. Such a file does not describe the items that the crate
//! re-exports from other crates, so cargo-semver-checks would report moved items as missing. This
//! module joins the files into one crate, which has a module for each crate of the workspace.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::{fs, mem};

use anyhow::Result;
use serde_json::{Value, json};
use xtask::command;

use super::{cargo, features, folder, packages, text};
use crate::metadata::{is_shipped, list};

const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --cap-lints=allow \
                             --document-private-items --document-hidden-items";
/// The fields whose numbers are ids of items.
const IDS: [&str; 8] =
    ["id", "items", "impls", "implementations", "fields", "variants", "tuple", "parent"];

/// The Cargo features with which a program uses a crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Features {
    All,
    /// `default-features = false`.
    None,
}

/// Writes the API of the published crates in `source` to a file.
pub(super) fn describe(source: &Path, file: &Path, wanted: Features) -> Result<()> {
    // Cargo would mistake the builds of another commit with the same version for this one's.
    command::run(&mut cargo(source, &["clean", "--workspace"]))?;
    let doc = || {
        let mut doc = cargo(source, &["doc", "--locked", "--no-deps", "--lib"]);
        doc.env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
        doc
    };
    let mut runs = vec![doc()];
    let mut names = Vec::new();
    for package in packages(source)?.iter().filter(|package| is_shipped(package)) {
        let name = text(&package["name"]);
        names.push(name.replace('-', "_"));
        // The file can come from a run with other features.
        let _ =
            fs::remove_file(folder().join(format!("target/doc/{}.json", name.replace('-', "_"))));
        let has_features = features(package).next().is_some();
        if wanted == Features::None && has_features {
            // In a common run, the other packages would switch features of this package on.
            let mut alone = doc();
            alone.args(["--no-default-features", "--package", name]);
            runs.push(alone);
        } else {
            runs[0].arg(format!("--package={name}"));
            runs[0].args(features(package).map(|feature| format!("--features={name}/{feature}")));
        }
    }
    runs.iter_mut().try_for_each(command::run)?;
    let (mut all, mut ids, mut modules) = (Value::Null, Ids::default(), Vec::new());
    for name in &names {
        let json = fs::read(folder().join(format!("target/doc/{name}.json")))?;
        modules.push(join(&mut all, serde_json::from_slice(&json)?, name, &names, &mut ids));
    }
    all["root"] = json!(0);
    all["paths"]["0"] = json!({"crate_id": 0, "path": ["crates"], "kind": "module"});
    all["index"]["0"] = json!({
        "id": 0, "crate_id": 0, "name": "crates", "visibility": "public", "links": {}, "attrs": [],
        "inner": {"module": {"is_crate": true, "is_stripped": false, "items": modules}},
    });
    Ok(fs::write(file, serde_json::to_vec(&all)?)?)
}

/// Gives each name a number, from 1 on.
#[derive(Default)]
struct Ids(HashMap<String, usize>);

impl Ids {
    fn of(&mut self, name: String) -> usize {
        let next = self.0.len() + 1;
        *self.0.entry(name).or_insert(next)
    }
}

/// Adds the crate `name` to `all`, and returns the id of its module. An item has a different id in
/// each file, but the same path.
fn join(all: &mut Value, mut one: Value, name: &str, ours: &[String], ids: &mut Ids) -> usize {
    let mut take = |field: &str| one[field].as_object_mut().map(mem::take).unwrap_or_default();
    let (externals, paths, mut index) = (take("external_crates"), take("paths"), take("index"));
    let root = one["root"].to_string();
    if all.is_null() {
        *all = one;
    }
    let mut crates = HashMap::new();
    for (old, external) in externals {
        if !ours.iter().any(|name| external["name"] == *name) {
            let new = ids.of(external["name"].to_string());
            all["external_crates"][new.to_string()] = external;
            crates.insert(old, new);
        }
    }
    let crate_of = |item: &Value| json!(crates.get(&item["crate_id"].to_string()).unwrap_or(&0));
    let mut known = HashMap::new();
    for (old, mut path) in paths {
        let new = ids.of(format!("{} {}", path["kind"], path["path"]));
        path["crate_id"] = crate_of(&path);
        all["paths"][new.to_string()] = path;
        known.insert(old, new);
    }
    let mut new_id =
        |old: &str| known.get(old).copied().unwrap_or_else(|| ids.of(format!("{name} {old}")));
    // Blanket implementations are most of each file, and follow from the other implementations.
    index.retain(|_, item| item["inner"]["impl"]["blanket_impl"].is_null());
    let kept: BTreeSet<String> = index.keys().cloned().collect();
    for (old, mut item) in index {
        for kind in ["struct/impls", "enum/impls", "union/impls", "trait/implementations"] {
            if let Some(Value::Array(impls)) = item.pointer_mut(&format!("/inner/{kind}")) {
                impls.retain(|id| kept.contains(&id.to_string()));
            }
        }
        if old == root {
            item["inner"]["module"]["is_crate"] = json!(false);
        }
        let place = &mut all["index"][new_id(&old).to_string()];
        if place.is_null() || item["crate_id"] == 0 {
            (item["crate_id"], item["links"]) = (crate_of(&item), json!({}));
            renumber(&mut item, false, &mut new_id);
            *place = item;
        }
    }
    new_id(&root)
}

fn renumber(json: &mut Value, is_id: bool, new_id: &mut dyn FnMut(&str) -> usize) {
    match json {
        Value::Number(old) if is_id => *old = new_id(&old.to_string()).into(),
        Value::Array(items) => items.iter_mut().for_each(|item| renumber(item, is_id, new_id)),
        Value::Object(fields) => {
            for (name, field) in fields {
                renumber(field, IDS.contains(&name.as_str()), new_id);
            }
        }
        _ => {}
    }
}

/// One statement for each public path of the crate `name`. It compiles only if the path exists.
pub(super) fn statements(api: &Value, name: &str) -> BTreeSet<String> {
    let (index, mut found) = (&api["index"], BTreeSet::new());
    let crates = items(index, &index["0"]["inner"]["module"]["items"]);
    for module in crates.filter(|module| module["name"] == name) {
        visit(index, module, name, &mut found);
    }
    found
}

fn items<'a>(index: &'a Value, ids: &'a Value) -> impl Iterator<Item = &'a Value> {
    list(ids).iter().map(move |id| &index[id.to_string()])
}

/// Adds the statements for the `item` at `path`, and for everything that it contains.
fn visit(index: &Value, item: &Value, path: &str, found: &mut BTreeSet<String>) {
    found.insert(format!("use {path};"));
    let inner = &item["inner"];
    let is_public = |item: &&Value| item["visibility"] == "public";
    let children = items(index, &inner["module"]["items"]).filter(is_public);
    for child in children.chain(items(index, &inner["enum"]["variants"])) {
        let (name, child) = match child["inner"].get("use") {
            Some(import) if import["is_glob"] == true => {
                visit(index, &index[import["id"].to_string()], path, found);
                continue;
            }
            Some(import) => (&import["name"], &index[import["id"].to_string()]),
            None => (&child["name"], child),
        };
        visit(index, child, &format!("{path}::r#{}", text(name)), found);
    }
    for field in items(index, &inner["struct"]["kind"]["plain"]["fields"]).filter(is_public) {
        found.insert(format!("|{path} {{ r#{}: _, .. }}| ();", text(&field["name"])));
    }
    let impls = ["struct", "enum"].into_iter().flat_map(|kind| items(index, &inner[kind]["impls"]));
    let methods = impls.flat_map(|block| items(index, &block["inner"]["impl"]["items"]));
    for method in methods.filter(is_public).chain(items(index, &inner["trait"]["items"])) {
        if method["inner"].get("assoc_type").is_none() {
            found.insert(format!("{path}::r#{};", text(&method["name"])));
        }
    }
}
