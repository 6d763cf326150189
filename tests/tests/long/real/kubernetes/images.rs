//! Assembles container images without a registry or a daemon.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::{Value as Json, json};
use xtask::workspace;

use super::guest::unpacked;
use crate::real::output;

pub(super) const CONCLAVE: &str = "localhost/conclave:1";
/// A shell, awk and curl for the job that adds `root`. The idle process of each pod uses it too.
pub(super) const TOOLS: &str = "localhost/tools:1";

/// Writes an archive of each image into `dir`.
pub(super) fn write_all(dir: &Path) -> Result<()> {
    fs::create_dir(dir)?;
    let work = tempfile::tempdir()?;
    let settings = follow_container_file(work.path())?;
    pack(work.path(), CONCLAVE, &settings, &dir.join("conclave.tar"))?;

    let work = tempfile::tempdir()?;
    let fill = "tar cf layer.tar --owner=0 --group=0 -C \"$0\" .
        mkdir tools; for it in sh awk; do ln -s /bin/busybox tools/$it; done
        tar rf layer.tar tools";
    shell(work.path(), fill, &unpacked("tools", "busybox-static curl")?)?;
    let settings = json!({
        "Env": ["PATH=/usr/bin:/tools"],
        "Entrypoint": ["/bin/busybox", "sleep", "inf"],
    });
    pack(work.path(), TOOLS, &settings, &dir.join("tools.tar"))
}

fn shell(dir: &Path, script: &str, argument: &Path) -> Result<String> {
    output(Command::new("sh").args(["-ec", script]).arg(argument).current_dir(dir))
}

/// Carries out the last stage of `deploy/Dockerfile`. Writes the files to `layer.tar`, and returns
/// the settings. The static node replaces the result of the compiler.
fn follow_container_file(work: &Path) -> Result<Json> {
    let text = fs::read_to_string(workspace::root().join("deploy/Dockerfile"))?.replace("\\\n", "");
    let (first, last) = text.split_once("FROM scratch\n").context("no last stage")?;
    let folders =
        first.lines().find_map(|line| line.strip_prefix("RUN mkdir")).context("no mkdir")?;
    let build = format!(
        "mkdir -p build/src/target/release build/etc/ssl/certs; cd build
         cp \"$0\" src/target/release/conclave; cp /etc/ssl/certs/ca-certificates.crt etc/ssl/certs
         mkdir{}",
        folders.replace(" /", " ./")
    );
    shell(work, &build, &workspace::tested_node()?)?;

    let mut settings = json!({});
    for line in last.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match &Vec::from_iter(line.split_whitespace())[..] {
            ["COPY", flags @ .., from, to] => {
                let owner = flags.iter().find_map(|flag| flag.strip_prefix("--chown="));
                let (user, group) = owner.and_then(|ids| ids.split_once(':')).unwrap_or(("0", "0"));
                let from = work.join(format!("build{from}"));
                let folder = match from.is_dir() {
                    true => to,
                    false => to.rsplit_once('/').context("a relative path")?.0,
                };
                let copy = format!(
                    "rm -rf part; mkdir -p part/{folder}; cp -a \"$0\"{} part{to}
                     tar rf layer.tar --owner=:{user} --group=:{group} -C part .{to}",
                    if from.is_dir() { "/." } else { "" }
                );
                shell(work, &copy, &from)?;
            }
            ["USER", user] => settings["User"] = json!(user),
            ["ENV", variables @ ..] => settings["Env"] = json!(variables),
            ["VOLUME", path] => settings["Volumes"] = json!({ *path: {} }),
            ["ENTRYPOINT", words @ ..] => {
                settings["Entrypoint"] = serde_json::from_str(&words.join(" "))?
            }
            ["EXPOSE", ..] => {}
            _ => bail!("the proof does not know this instruction: {line}"),
        }
    }
    Ok(settings)
}

/// Writes `layer.tar` and the settings in the format of `docker save`.
fn pack(work: &Path, name: &str, settings: &Json, archive: &Path) -> Result<()> {
    let hash = output(Command::new("sha256sum").arg(work.join("layer.tar")))?;
    let layers = json!({ "type": "layers", "diff_ids": [format!("sha256:{}", &hash[..64])] });
    let image =
        json!({ "architecture": "amd64", "os": "linux", "config": settings, "rootfs": layers });
    fs::write(work.join("image.json"), image.to_string())?;
    let manifest = json!([{ "Config": "image.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
    fs::write(work.join("manifest.json"), manifest.to_string())?;
    shell(work, "tar cf \"$0\" manifest.json image.json layer.tar", archive).map(drop)
}
