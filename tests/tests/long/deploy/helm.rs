//! Reads the files of the chart, and renders the chart with `helm template`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value as Json;
use tempfile::TempDir;
use xtask::{skipped, workspace};

use crate::yaml::parse;

pub(crate) fn folder() -> PathBuf {
    workspace::root().join("deploy/helm/conclave")
}

/// Reads one of the chart's files. The file must contain a single YAML document.
pub(crate) fn file(name: &str) -> Result<Json> {
    parse(&fs::read_to_string(folder().join(name))?)?.pop().context("an empty file")
}

/// Returns a copy of the chart in which one template sees an upgrade. `helm template` has no
/// cluster, so the template takes the objects of its lookups from the setting `global`.
pub(crate) fn in_upgrade(template: &str, lookups: &[&str]) -> Result<TempDir> {
    let chart = tempfile::tempdir()?;
    workspace::copy_dir(&folder(), chart.path())?;
    let path = chart.path().join("templates").join(template);
    let text = fs::read_to_string(&path)?.replace(".Release.IsUpgrade", "true");
    let replace = |text: String, lookup: &&str| text.replace(lookup, "get $.Values.global");
    fs::write(path, lookups.iter().fold(text, replace))?;
    Ok(chart)
}

pub(crate) struct Helm(PathBuf);

impl Helm {
    /// Returns `None` if the test must be skipped.
    pub(crate) fn find() -> Option<Self> {
        let program = workspace::on_path("helm");
        if program.is_none() {
            skipped::record("the chart was not rendered, because Helm is not installed");
        }
        program.map(Self)
    }

    /// Renders all objects of the release `db`. `values` override the defaults.
    pub(crate) fn render(&self, chart: &Path, values: &Json) -> Result<Vec<Json>> {
        let settings = tempfile::NamedTempFile::new()?;
        fs::write(&settings, values.to_string())?;
        let mut command = Command::new(&self.0);
        command.args(["template", "db", "--namespace", "prod", "--values"]);
        let output = command.arg(settings.path()).arg(chart).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        parse(&String::from_utf8(output.stdout)?)
    }
}
