//! Reads and writes the folder of a cluster. Each file appears completely or not at all, and no
//! function replaces a private key.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use conclave_admin::{Failure, output::notice, store::credentials};
use conclave_config::layout::{quoted, replace_text};
use conclave_tls::{Authority, Certificate, Subject, Usage, private_key};

use super::plan::{Node, Plan};

const PLAN: &str = "cluster.json";
pub(super) const VARIABLES: &str = "admin/etcdctl.env";
pub(super) const OFFLINE: [&str; 2] = ["authorities", "nodes"];

/// The file and the name of each authority. With a single authority, a client's certificate would
/// also open the peer port.
const AUTHORITIES: [(&str, &str); 2] =
    [("authorities/ca.key", "Conclave clients"), ("authorities/peer-ca.key", "Conclave peers")];

/// The files that are the same for all nodes.
const COMMON: [(&str, &str); 3] = [
    ("start", include_str!("start.sh")),
    ("install", include_str!("install.sh")),
    ("conclave.service", include_str!("conclave.service")),
];

pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) plan: Plan,
    /// Where the files go. It differs from `path` until a new folder is complete.
    place: PathBuf,
    _lock: Option<File>,
}

/// Signs certificates that are valid for `days`.
pub(super) struct Signer {
    clients: Authority,
    peers: Authority,
    days: u32,
}

fn absolute(dir: &str) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(dir).map_err(|_| "--dir needs the path of a folder")?)
}

fn id(authority: &Authority) -> Result<String, Failure> {
    Ok(credentials::id(&Certificate::parse(&authority.der())?.key_id()))
}

impl Folder {
    /// Writes a new folder. A folder that has the same plan already stays as it is.
    pub(super) fn create(dir: &str, plan: Plan) -> Result<Self, Failure> {
        let path = absolute(dir)?;
        if path.join(PLAN).exists() {
            let found = Self::open(dir)?;
            if found.plan != (Plan { authorities: found.plan.authorities.clone(), ..plan }) {
                let remedy = "choose another --dir, or add a node with `conclave init add`";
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
        let mut folder = Self { path: path.clone(), plan, place: draft.path().into(), _lock: None };
        for (at, (file, name)) in AUTHORITIES.into_iter().enumerate() {
            folder.plan.authorities[at] = id(&Authority::with_key(name, &folder.key(file)?)?)?;
        }
        let (signer, nodes) = (folder.signer(folder.plan.days)?, &folder.plan.nodes);
        let members = nodes.iter().map(|node| format!("{}={}", node.name, node.urls()[1]));
        let members = Vec::from_iter(members).join(",");
        nodes.iter().try_for_each(|node| folder.write_node(&signer, node, &members, "new"))?;
        folder.certify_administrator(&signer)?;
        folder.save()?;
        // This fails if another command has filled `path` meanwhile.
        fs::rename(&draft, &path).and_then(|()| File::open(parent)?.sync_all()).map_err(failed)?;
        Ok(Self { place: path, ..folder })
    }

    pub(super) fn open(dir: &str) -> Result<Self, Failure> {
        let path = absolute(dir)?;
        let file = path.join(PLAN);
        let failed = |error: io::Error| {
            format!("cannot read {file:?}: {error}; set --dir to the folder from `conclave init`")
        };
        let lock = File::open(&path).map_err(failed)?;
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(format!("another command uses {dir:?}: wait until it has ended").into());
        }
        let plan = fs::read(&file).and_then(|text| Ok(serde_json::from_slice(&text)?));
        Ok(Self { plan: plan.map_err(failed)?, place: path.clone(), path, _lock: Some(lock) })
    }

    /// A path in the folder, as a word for a shell.
    pub(super) fn shown(&self, name: &str) -> String {
        quoted(self.path.join(name))
    }

    pub(super) fn signer(&self, days: u32) -> Result<Signer, Failure> {
        let read = |at: usize| -> Result<Authority, Failure> {
            let (file, name) = AUTHORITIES[at];
            match Authority::with_key(name, &self.read(file)?) {
                Ok(authority) if id(&authority)? == self.plan.authorities[at] => Ok(authority),
                _ => Err(self.foreign(file)),
            }
        };
        Ok(Signer { clients: read(0)?, peers: read(1)?, days })
    }

    /// Writes the plan, and the administrator's variables, which list the nodes.
    pub(super) fn save(&self) -> Result<(), Failure> {
        self.write(PLAN, &(serde_json::to_string_pretty(&self.plan)? + "\n"))?;
        let variables = credentials::variables(&self.path.join("admin"), &self.plan.endpoints());
        self.write(VARIABLES, &variables)
    }

    /// Refuses the folder of an earlier node with the same name, because its keys can be stolen.
    pub(super) fn check_unused(&self, node: &Node) -> Result<(), Failure> {
        if self.plan.nodes.contains(node) || !self.place.join(node.folder()).exists() {
            return Ok(());
        }
        let dir = self.shown(&node.folder());
        Err(format!(
            "{dir} has the keys of an earlier node or attempt: move it away, and try again"
        )
        .into())
    }

    pub(super) fn write_node(
        &self,
        signer: &Signer,
        node: &Node,
        members: &str,
        state: &str,
    ) -> Result<(), Failure> {
        self.certify_node(signer, node)?;
        let settings = self.plan.settings(node, members, state);
        let mut files = COMMON.into_iter().chain([("conclave.env", &*settings)]);
        files.try_for_each(|(name, text)| self.write(&format!("{}/{name}", node.folder()), text))
    }

    /// Renews all certificates, after a check of all keys. The authorities get new dates too.
    pub(super) fn renew(&self, days: u32) -> Result<(), Failure> {
        let signer = self.signer(days)?;
        // A lost folder of the administrator gets a new key.
        if self.place.join("admin/tls.crt").exists() {
            self.check(&signer.clients, "admin/tls")?;
        }
        for dir in self.plan.nodes.iter().map(Node::folder) {
            if !self.place.join(&dir).exists() {
                return Err(format!(
                    "{} is missing: bring it back from your offline copy; if the node has left \
                     the cluster, delete its entry in {PLAN}",
                    self.shown(&dir)
                )
                .into());
            }
            self.check(&signer.clients, &format!("{dir}/server"))?;
            self.check(&signer.peers, &format!("{dir}/peer"))?;
        }
        self.plan.nodes.iter().try_for_each(|node| self.certify_node(&signer, node))?;
        self.certify_administrator(&signer)?;
        self.save()
    }

    /// Checks that `authority` has certified this key before. A renewal must not admit the keys of
    /// another cluster whose files were mixed up with these.
    fn check(&self, authority: &Authority, name: &str) -> Result<(), Failure> {
        let file = format!("{name}.key");
        // Any certificate for the key shows its id.
        let key = Authority::with_key(name, &self.read(&file)?).map_err(|_| self.foreign(&file))?;
        let old = Certificate::read(&self.place.join(format!("{name}.crt")))?;
        let is_own = old.is_issued_by(&Certificate::parse(&authority.der())?)
            && credentials::id(&old.key_id()) == id(&key)?;
        if is_own { Ok(()) } else { Err(self.foreign(&file)) }
    }

    fn foreign(&self, name: &str) -> Failure {
        let file = self.path.join(name);
        format!("{file:?} is damaged or belongs to another cluster: put the right file there")
            .into()
    }

    fn certify_node(&self, signer: &Signer, node: &Node) -> Result<(), Failure> {
        let (dir, host) = (node.folder(), &*node.host);
        // The local names serve SSH tunnels.
        let further = self.plan.hosts.iter().map(String::as_str).chain(["localhost", "127.0.0.1"]);
        let server = Subject::new(&node.name, further.filter(|it| *it != host).chain([host]));
        // Connections between loopback addresses come from 127.0.0.1.
        let source = node.is_local().then_some("127.0.0.1").filter(|it| *it != host);
        let peer = Subject::new(&node.name, source.into_iter().chain([host]));
        self.certify(signer, &format!("{dir}/server"), server, Usage::Server)?;
        self.certify(signer, &format!("{dir}/peer"), peer, Usage::Both)?;
        self.write(&format!("{dir}/ca.crt"), &signer.clients.certificate())?;
        self.write(&format!("{dir}/peer-ca.crt"), &signer.peers.certificate())
    }

    fn certify_administrator(&self, signer: &Signer) -> Result<(), Failure> {
        self.certify(signer, "admin/tls", Subject::new("root", [""; 0]), Usage::Client)?;
        self.write("admin/ca.crt", &signer.clients.certificate())
    }

    /// Writes or renews the credentials of a viewer in `dir`.
    pub(super) fn certify_viewer(
        &self,
        signer: &Signer,
        dir: &str,
        user: &str,
    ) -> Result<(), Failure> {
        let name = format!("{dir}/tls");
        if self.place.join(format!("{name}.crt")).exists() {
            self.check(&signer.clients, &name)?;
        }
        self.certify(signer, &name, Subject::new(user, [conclave_catalog::VIEWER]), Usage::Client)?;
        self.write(&format!("{dir}/ca.crt"), &signer.clients.certificate())?;
        let variables = credentials::variables(&self.path.join(dir), &self.plan.endpoints());
        self.write(&format!("{dir}/etcdctl.env"), &variables)
    }

    fn certify(
        &self,
        signer: &Signer,
        name: &str,
        mut subject: Subject,
        usage: Usage,
    ) -> Result<(), Failure> {
        subject.days.end = signer.days.into();
        let authority = if matches!(usage, Usage::Both) { &signer.peers } else { &signer.clients };
        let key = self.key(&format!("{name}.key"))?;
        self.write(&format!("{name}.crt"), &authority.certify(&subject, &key, usage)?)
    }

    /// Reads a private key. Makes it first if the file does not exist.
    fn key(&self, name: &str) -> Result<String, Failure> {
        let found = self.place.join(name).symlink_metadata();
        if found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.write(name, &private_key()?)?;
        }
        self.read(name)
    }

    fn read(&self, name: &str) -> Result<String, Failure> {
        let file = self.place.join(name);
        fs::read_to_string(&file).map_err(|error| {
            format!("cannot read {file:?}: {error}; bring it back from your offline copy").into()
        })
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        let file = self.place.join(name);
        let mode = if text.starts_with("#!") { 0o700 } else { 0o600 };
        let write = |dir: &Path| {
            DirBuilder::new().mode(0o700).recursive(true).create(dir)?;
            replace_text(&dir.join("unfinished"), &file, text.as_bytes(), mode)?;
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
    /// A published crate cannot include a file from outside its folder, so it has a copy.
    #[test]
    fn the_unit_is_the_same_as_in_deploy() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/conclave.service");
        assert_eq!(std::fs::read_to_string(path).unwrap(), include_str!("conclave.service"));
    }
}
