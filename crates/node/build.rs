//! Passes the commit of the source code to `conclave --version`, if the commit is known.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    // Without such a line, cargo would run this script after each change in the package.
    println!("cargo::rerun-if-changed=build.rs");
    let (commit, watched) = commit(Path::new(".")).unwrap_or_default();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    for path in watched {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

/// The commit of the package, and the paths that change with the commit. All these paths exist,
/// because a missing path would make cargo build the package on every run.
pub(crate) fn commit(package: &Path) -> Option<(String, Vec<PathBuf>)> {
    // `cargo package` writes this file.
    let recorded = package.join(".cargo_vcs_info.json");
    if let Ok(json) = fs::read_to_string(&recorded) {
        let commit = json.split_once("\"sha1\"")?.1.split('"').nth(1)?;
        return Some((commit.to_owned(), vec![recorded]));
    }

    // The repository of another project can contain a copy of this package.
    if git(package, &["rev-parse", "--show-prefix"])? != "crates/node/" {
        return None;
    }
    git(package, &["cat-file", "-e", "HEAD:deploy/systemd/conclave.service"])?;

    // In a worktree, `HEAD` and the branches are in different directories.
    let own = package.join(git(package, &["rev-parse", "--git-dir"])?);
    let shared = package.join(git(package, &["rev-parse", "--git-common-dir"])?);
    let mut watched = vec![own.join("HEAD"), own.join("reftable"), shared.join("reftable")];
    watched.retain(|path| path.exists());
    if let Some(branch) = git(package, &["symbolic-ref", "HEAD"]) {
        // A packed branch has no file until its next commit, so watch the directory of that file.
        watched.push(shared.join(branch).ancestors().find(|path| path.exists())?.to_owned());
    }
    Some((git(package, &["rev-parse", "HEAD"])?, watched))
}

/// The output of git, or `None` if git is missing or fails.
pub(crate) fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // In a hook of git, these variables can name another repository.
    for variable in ["GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        git.env_remove(variable);
    }
    let output = git.current_dir(directory).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
