//! Reads and writes the folder of a cluster. Each file appears completely or not at all.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use conclave_admin::{
    Failure,
    output::notice,
    store::credentials::{self, Written},
};
use conclave_config::layout::{quoted, replace_text};
use conclave_platform::text;
use conclave_tls::read_authorities;

use super::plan::{Node, Plan};
use super::settings::{HEADING, SHARED};
use super::signing::Signer;

const PLAN: &str = "cluster.json";
pub(super) const VARIABLES: &str = "admin/etcdctl.env";
pub(super) const TRUSTED: &str = "admin/ca.crt";
pub(super) const OFFLINE: [&str; 2] = ["authorities", "nodes"];

/// The files that are the same for all nodes.
const COMMON: [(&str, &str); 3] = [
    ("start", include_str!("start.sh")),
    ("install", include_str!("install.sh")),
    ("conclave.service", include_str!("conclave.service")),
];

pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) plan: Plan,
    /// The settings for back-ups and revocation lists that each answering member runs with.
    pub(super) running: Vec<Vec<String>>,
    /// Where the files go. It differs from `path` until a new folder is complete.
    place: PathBuf,
    _lock: Option<File>,
}

const ADVERTISED: &str = "CONCLAVE_ADVERTISE_CLIENT_URLS=";

fn absolute(dir: &str) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(dir).map_err(|_| "--dir needs the path of a folder")?)
}

impl Folder {
    /// Writes a new folder. A folder that has the same plan already stays as it is.
    pub(super) fn create(dir: &str, plan: Plan) -> Result<Self, Failure> {
        let path = absolute(dir)?;
        if path.join(PLAN).exists() {
            let found = Self::load(dir)?;
            if !found.plan.is_like(&plan) {
                let add = format!("`conclave init add NAME=HOST --dir={}`", quoted(dir));
                let remedy = format!("choose another --dir, or add a node with {add}");
                return Err(format!("{dir:?} has other nodes or settings: {remedy}").into());
            }
            for node in &found.plan.nodes {
                found.read(&format!("{}/peer.key", node.folder()))?;
            }
            notice(&format!("{dir:?} has this cluster already, so no file has changed"));
            return Ok(found);
        }
        let Some(parent) = path.parent().filter(|_| path.symlink_metadata().is_err()) else {
            return Err(format!("{dir:?} exists already: give --dir a new path").into());
        };
        let failed = |error| format!("cannot create {dir:?}: {error}; choose another --dir");
        fs::create_dir_all(parent).map_err(failed)?;
        let mut draft = tempfile::Builder::new();
        draft.prefix("unfinished-init-").permissions(Permissions::from_mode(0o700));
        let draft = draft.tempdir_in(parent).map_err(failed)?;
        let mut folder = Self {
            path: path.clone(),
            plan,
            running: Vec::new(),
            place: draft.path().into(),
            _lock: None,
        };
        folder.plan.authorities = folder.make_authorities(0)?.ids;
        let signer = folder.signer(folder.plan.days)?;
        for node in &folder.plan.nodes {
            folder.write_node(&signer, node, &folder.plan.members(), "new")?;
        }
        folder.write(SHARED, HEADING)?;
        folder.certify_administrator(&signer)?;
        folder.save()?;
        // This fails if another command has filled `path` meanwhile.
        fs::rename(&draft, &path).and_then(|()| File::open(parent)?.sync_all()).map_err(failed)?;
        Ok(Self { place: path, ..folder })
    }

    /// Reads a folder, which may be an old copy. See [`open`](Self::open).
    pub(super) fn load(dir: &str) -> Result<Self, Failure> {
        let path = absolute(dir)?;
        let file = path.join(PLAN);
        let failed = |error: io::Error| {
            format!("cannot read {file:?}: {error}; set --dir to the folder from `conclave init`")
        };
        let lock = File::open(&path).map_err(failed)?;
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(format!("another command uses {dir:?}: wait until it has ended").into());
        }
        let plan = text::read(&file).and_then(|text| Ok(serde_json::from_str(&text)?));
        let mut folder = Self {
            plan: plan.map_err(failed)?,
            running: Vec::new(),
            place: path.clone(),
            path,
            _lock: Some(lock),
        };
        folder.plan.keys.began_late |= !folder.plan.keys.knows(super::revoke::ADMIN);
        folder.remember();
        Ok(folder)
    }

    /// A path in the folder, as a word for a shell.
    pub(super) fn shown(&self, name: &str) -> String {
        quoted(self.path.join(name))
    }

    /// A command of `conclave init` for this folder, in backquotes.
    pub(super) fn command(&self, words: &str) -> String {
        format!("`conclave init {words} --dir={}`", self.shown(""))
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.place.join(name)
    }

    /// The directories in `parent`, such as `nodes/n1`.
    pub(super) fn below(&self, parent: &str) -> Vec<String> {
        let entries = fs::read_dir(self.file(parent)).into_iter().flatten().flatten();
        let dirs = entries.filter(|entry| entry.path().is_dir());
        let mut dirs =
            Vec::from_iter(dirs.map(|dir| format!("{parent}/{}", dir.file_name().display())));
        dirs.sort();
        dirs
    }

    /// Writes the plan, and updates the files that name the nodes, the authorities or the revoked
    /// keys.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        self.remember();
        self.write(PLAN, serde_json::to_string_pretty(&self.plan)? + "\n")?;
        self.list_revoked_keys()?;
        let endpoints = self.plan.endpoints();
        let variables = |dir: &str| credentials::variables(&self.path.join(dir), &endpoints);
        self.write(VARIABLES, variables("admin"))?;
        // The folder `admin` can be lost.
        let Ok(trusted) = self.read(TRUSTED) else { return Ok(()) };
        for dir in self.below("viewers") {
            self.write(&format!("{dir}/ca.crt"), &trusted)?;
            self.write(&format!("{dir}/etcdctl.env"), variables(&dir))?;
        }
        let servers = read_authorities(&self.file(TRUSTED))?;
        for dir in self.below("stores") {
            if let Err(error) = self.update_tenant(&Written(&self.file(&dir)), &servers) {
                notice(&format!("warning: {} is not updated: {error}", self.shown(&dir)));
            }
        }
        Ok(())
    }

    /// Addresses that no node has ever had stay, for example that of a load balancer.
    fn update_tenant(&self, written: &Written<'_>, servers: &[Vec<u8>]) -> Result<(), Failure> {
        let mut urls = written.endpoints()?;
        // During a rebuild, the plan can have no nodes.
        if !self.plan.nodes.is_empty() && urls.iter().any(|url| self.plan.addresses.contains(url)) {
            urls = self.plan.nodes.iter().map(|node| node.urls()[0].clone()).collect();
            urls.sort();
        }
        written.update(&urls.join(","), servers)
    }

    /// Adds to the plan what must be known after a node has left, or a directory is lost.
    fn remember(&mut self) {
        self.plan.addresses.extend(self.plan.nodes.iter().map(|node| node.urls()[0].clone()));
        self.plan.known_hosts.extend(self.plan.hosts.clone());
        // A plan of 0.1.2 has forgotten the nodes that have left, but their directories remain.
        let mut former = self.below("nodes");
        former.retain(|dir| self.plan.nodes.iter().all(|node| node.folder() != *dir));
        for dir in former {
            let text = self.read(&format!("{dir}/conclave.env")).unwrap_or_default();
            let own = text.lines().filter_map(|line| line.strip_prefix(ADVERTISED));
            // Several addresses are the operator's own, and can include a load balancer.
            self.plan.addresses.extend(own.filter(|urls| !urls.contains(',')).map(str::to_owned));
        }
        self.remember_keys();
    }

    pub(super) fn write_node(
        &self,
        signer: &Signer,
        node: &Node,
        members: &str,
        state: &str,
    ) -> Result<(), Failure> {
        self.certify_node(signer, node)?;
        self.write_settings(node, Some((members, state)))?;
        self.write_scripts(node)
    }

    /// The operator may have adapted the unit or `start`, so only `install` is replaced.
    pub(super) fn write_scripts(&self, node: &Node) -> Result<(), Failure> {
        for (name, text) in COMMON {
            let file = format!("{}/{name}", node.folder());
            if name == "install" || !self.file(&file).exists() {
                self.write(&file, text)?;
            }
        }
        Ok(())
    }

    pub(super) fn read(&self, name: &str) -> Result<String, Failure> {
        let file = self.place.join(name);
        text::read(&file).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => format!("cannot read {file:?}: {error}").into(),
            _ => format!("cannot read {file:?}: {error}; bring it back from your offline copy")
                .into(),
        })
    }

    pub(super) fn write(&self, name: &str, text: impl AsRef<[u8]>) -> Result<(), Failure> {
        let file = self.place.join(name);
        let text = text.as_ref();
        if fs::read(&file).is_ok_and(|old| old == text) {
            return Ok(());
        }
        let mode = if text.starts_with(b"#!") { 0o700 } else { 0o600 };
        let write = |dir: &Path| {
            DirBuilder::new().mode(0o700).recursive(true).create(dir)?;
            replace_text(&dir.join("unfinished"), &file, text, mode)?;
            let mut dirs = dir.ancestors().take_while(|dir| dir.starts_with(&self.place));
            dirs.try_for_each(|dir| File::open(dir)?.sync_all())
        };
        write(file.parent().unwrap_or(&self.place)).map_err(|error| {
            format!("cannot write {file:?}: {error}; remove the cause, and repeat the command")
                .into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_reads_settings_with_a_byte_order_mark_and_carriage_returns() {
        let dir = tempfile::tempdir().unwrap();
        let script = include_str!("start.sh").replace("command -v conclave", "command -v printenv");
        fs::write(dir.path().join("start"), script).unwrap();
        fs::write(dir.path().join("conclave.env"), "\u{feff}# Text\r\n\r\nA=b\r\n").unwrap();
        let mut start = std::process::Command::new("sh");
        let output = start.arg(dir.path().join("start")).arg("A").output().unwrap();
        assert_eq!(output.stdout, b"b\n", "{output:?}");
    }

    #[test]
    fn the_files_of_a_folder_are_read_however_they_were_saved() {
        let plan = serde_json::to_string_pretty(&Plan::default()).unwrap();
        type Save = fn(String) -> Vec<u8>;
        let forms: [(&str, Save); 6] = [
            ("CR", |text| text.replace('\n', "\r").into()),
            ("spaces", |text| text.replace('\n', " \t\n").into()),
            ("CRLF", |text| text.replace('\n', "\r\n").into()),
            ("UTF-8 with a mark", |text| format!("\u{feff}{text}").into()),
            ("UTF-16LE", |text| {
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
            }),
            ("UTF-16BE", |text| {
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect()
            }),
        ];
        let mut broken = Vec::new();
        for (form, save) in forms {
            for (name, text) in [(PLAN, &*plan), ("settings.env", "CONCLAVE_BACKUP_DIR=/zürich\n")]
            {
                let dir = tempfile::tempdir().unwrap();
                fs::write(dir.path().join(PLAN), &plan).unwrap();
                fs::write(dir.path().join(name), save(text.to_owned())).unwrap();
                let folder = Folder::load(dir.path().to_str().unwrap());
                let shared = folder.and_then(|folder| folder.inherited(&[]));
                if !shared.is_ok_and(|shared| name == PLAN || shared == text) {
                    broken.push(format!("{name}: {form}"));
                }
            }
        }
        assert!(broken.is_empty(), "{broken:#?}");
    }

    /// A published crate cannot include a file from outside its folder, so it has a copy.
    #[test]
    fn the_unit_is_the_same_as_in_deploy() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/conclave.service");
        assert_eq!(fs::read_to_string(path).unwrap(), include_str!("conclave.service"));
    }
}
