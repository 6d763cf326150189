//! Gives one node a disk that can become slow or full.
//!
//! A *wrapper* is a command that prepares the disk, and then replaces itself with the node. Only
//! the node's process sees this disk, and the disk ends with the process.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use xtask::server::Server;

/// A wrapper, as words for `sh`. The data directory and the node's command follow these words.
pub(super) struct Wrapper(String);

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

impl Wrapper {
    /// A disk for [`delay`]. `programs` is the directory with the program `slowdisk`.
    pub(super) fn slow(programs: &Path) -> Self {
        Self(quoted(&programs.join("slowdisk")))
    }

    /// A disk for [`fill`]: a small file system in a mount namespace of its own.
    pub(super) fn small() -> Self {
        let mount = r#"mkdir -p "$0" && mount -t tmpfs -o size=1g,mode=700 tmpfs "$0""#;
        Self(format!(r#"unshare --map-root-user --mount sh -c '{mount} && exec "$@"'"#))
    }

    /// Fails if the wrapper does not work on this machine.
    pub(super) fn check(&self) -> Result<()> {
        let dir = tempfile::tempdir()?;
        let trial = format!("{} {} true", self.0, quoted(dir.path()));
        let output = Command::new("sh").args(["-c", &trial]).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Writes a script that runs `program`. It uses the wrapper only for the node with this index.
    /// `dir` contains the data directories.
    pub(super) fn script(&self, program: &Path, dir: &Path, node: usize) -> Result<PathBuf> {
        let name = format!("n{}", node + 1);
        let program = quoted(program);
        let data = quoted(&dir.canonicalize()?.join(&name));
        let text = format!(
            "#!/bin/sh\ncase \"$*\" in *'--name {name} '*) exec {} {data} {program} \"$@\";; esac\n\
             exec {program} \"$@\"\n",
            self.0
        );
        let script = dir.join("launch");
        fs::write(&script, text)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700))?;
        Ok(script)
    }
}

/// See `delays` in `benches/peers/slowdisk`.
#[derive(Clone, Copy, serde::Serialize)]
pub(super) enum Delay {
    LogHangs(bool),
    SyncSeconds(u32),
    BytesPerSecond(u64),
}

/// Slows the disk of [`Wrapper::slow`].
pub(super) fn delay(node: &Server, delay: Delay) -> Result<()> {
    Ok(fs::write(node.data_dir().with_extension("delays"), serde_json::to_vec(&delay)?)?)
}

/// Takes the free space of the disk of [`Wrapper::small`].
pub(super) fn fill(node: &Server) -> Result<()> {
    let outside = node.data_dir().canonicalize()?;
    let inside = format!("/proc/{}/root{}", node.pid(), outside.display());
    let mut file = File::options().create(true).append(true).open(inside + "/.other")?;
    ensure!(!outside.join(".other").exists(), "the node has no disk of its own");
    let zeros = vec![0; 1 << 20];
    loop {
        match file.write_all(&zeros) {
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
            outcome => outcome?,
        }
    }
}
