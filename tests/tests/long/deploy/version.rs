//! Checks which commit the node's build script finds for `conclave --version`.

use std::fs;
use std::path::Path;

use build::{commit, git};

#[expect(dead_code, reason = "only cargo calls `main`")]
#[path = "../../../../crates/node/build.rs"]
mod build;

/// Commits an empty file, and returns the commit.
fn add(repository: &Path, file: &str) -> Option<String> {
    let path = repository.join(file);
    fs::create_dir_all(path.parent()?).and_then(|()| fs::write(path, "")).ok()?;
    git(repository, &["add", "--force", file])?;
    let words = "-c user.name=a -c user.email=a commit --no-gpg-sign --no-verify --message=a";
    git(repository, &words.split(' ').collect::<Vec<_>>())?;
    git(repository, &["rev-parse", "HEAD"])
}

#[test]
fn a_package_has_the_commit_that_cargo_recorded() {
    let package = tempfile::tempdir().unwrap();
    assert_eq!(commit(package.path()), None);
    let json = r#"{"git": {"sha1": "abc123"}, "path_in_vcs": "crates/node"}"#;
    fs::write(package.path().join(".cargo_vcs_info.json"), json).unwrap();
    assert_eq!(commit(package.path()).unwrap().0, "abc123");
}

#[test]
fn a_clone_and_a_worktree_have_a_commit_but_a_vendored_copy_has_none() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    if git(root, &["init"]).is_none() {
        return xtask::skipped::record("the commit in `--version` needs git");
    }
    add(root, "crates/node/build.rs").unwrap();
    assert_eq!(commit(&root.join("crates/node")), None);
    add(root, "deploy/systemd/conclave.service").unwrap();
    let first = add(root, "vendor/crates/node/build.rs").unwrap();
    assert_eq!(commit(&root.join("vendor/crates/node")), None);

    git(root, &["worktree", "add", "other"]).unwrap();
    let second = add(&root.join("other"), "file").unwrap();
    git(root, &["pack-refs", "--all"]).unwrap();
    for (package, expected) in [("crates/node", first), ("other/crates/node", second)] {
        let (found, watched) = commit(&root.join(package)).unwrap();
        assert_eq!(found, expected);
        assert!(watched.iter().all(|path| path.exists()), "{watched:?}");
        assert!(watched.iter().any(|path| path.ends_with("refs/heads")), "{watched:?}");
    }
}
