//! Makes and renews the certificates in a cluster's folder. No function here replaces a key.

use std::collections::BTreeSet;
use std::io;

use conclave_admin::{Failure, output::notice, store::credentials};
use conclave_tls::{
    Authority, Certificate, Subject, Usage, private_key, read_authorities, revoked_keys,
};

use super::folder::{Folder, TRUSTED, VARIABLES};
use super::plan::{Authorities, Node};
use super::revoke::ADMIN;

/// The file and the name of each authority. With a single authority, a client's certificate would
/// also open the peer port.
const AUTHORITIES: [(&str, &str); 2] =
    [("authorities/ca", credentials::INIT_AUTHORITY), ("authorities/peer-ca", "Conclave peers")];

const CLIENTS: usize = 0;
const PEERS: usize = 1;

/// Signs certificates that are valid for `days`.
pub(super) struct Signer {
    /// The trusted authorities of each port. The first one signs.
    trusted: [Vec<Authority>; 2],
    days: u32,
}

fn key_file(port: usize, generation: u32) -> String {
    match generation {
        0 => format!("{}.key", AUTHORITIES[port].0),
        _ => format!("{}-{generation}.key", AUTHORITIES[port].0),
    }
}

fn id(authority: &Authority) -> Result<String, Failure> {
    Ok(credentials::id(&Certificate::parse(&authority.der())?.key_id()))
}

impl Folder {
    pub(super) fn make_authorities(&self, generation: u32) -> Result<Authorities, Failure> {
        let make = |port: usize| {
            id(&Authority::with_key(AUTHORITIES[port].1, &self.key(&key_file(port, generation))?)?)
        };
        Ok(Authorities { generation, ids: [make(CLIENTS)?, make(PEERS)?] })
    }

    pub(super) fn authority(&self, pair: &Authorities, port: usize) -> Result<Authority, Failure> {
        let file = key_file(port, pair.generation);
        match Authority::with_key(AUTHORITIES[port].1, &self.read(&file)?) {
            Ok(authority) if id(&authority)? == pair.ids[port] => Ok(authority),
            _ => Err(self.foreign(&file)),
        }
    }

    pub(super) fn signer(&self, days: u32) -> Result<Signer, Failure> {
        let signing = self.plan.signing();
        let read = |port| -> Result<Vec<Authority>, Failure> {
            let pairs = [&signing].into_iter().chain(&self.plan.also_trusted);
            pairs.map(|pair| self.authority(pair, port)).collect()
        };
        Ok(Signer { trusted: [read(CLIENTS)?, read(PEERS)?], days })
    }

    /// Renews all certificates, after a check of all keys. The authorities get new dates too.
    pub(super) fn renew(&mut self) -> Result<(), Failure> {
        let signer = self.signer(self.plan.days)?;
        self.shared_files()?;
        for node in &self.plan.nodes {
            self.check_node(&signer, node)?;
        }
        self.check_administrator(&signer)?;
        self.keep_running_settings()?;
        if !self.file("admin/tls.crt").exists() && !self.file("admin/tls.key").exists() {
            self.plan.keys.has_unknown |= !self.plan.keys.knows(ADMIN);
            self.retire(ADMIN)?;
            notice(&format!(
                "the directory admin was missing, so its key is revoked, also in all copies; to \
                 use the new one: . {}",
                self.shown(VARIABLES)
            ));
        }
        for node in &self.plan.nodes {
            self.write_settings(node, None)?;
            self.write_scripts(node)?;
            self.certify_node(&signer, node)?;
        }
        self.certify_administrator(&signer)?;
        self.save()
    }

    pub(super) fn check_administrator(&self, signer: &Signer) -> Result<(), Failure> {
        if !self.file("admin/tls.crt").exists() {
            return Ok(());
        }
        self.check(&signer.trusted[CLIENTS], "admin/tls")
    }

    pub(super) fn check_node(&self, signer: &Signer, node: &Node) -> Result<(), Failure> {
        let dir = node.folder();
        if !self.file(&dir).exists() {
            return Err(format!(
                "{} is missing: bring it back from your offline copy; if the node is gone, run {}",
                self.shown(&dir),
                self.command(&format!("remove {}", node.name))
            )
            .into());
        }
        self.check(&signer.trusted[CLIENTS], &format!("{dir}/server"))?;
        self.check(&signer.trusted[PEERS], &format!("{dir}/peer"))
    }

    /// The revoked keys stand here too, so that a node refuses them from its first start. Those
    /// that the operator has added to the file stay.
    fn write_trusted(&self, name: &str, trusted: &[Authority]) -> Result<(), Failure> {
        let certificates: String = trusted.iter().map(Authority::certificate).collect();
        let mut revoked = BTreeSet::from_iter(self.listed_keys(name)?);
        revoked.extend(self.plan.keys.revoked());
        self.write(name, revoked_keys::write(revoked) + &certificates)
    }

    /// Checks that an authority has certified this key before. A renewal must not admit the keys of
    /// another cluster whose files were mixed up with these.
    fn check(&self, trusted: &[Authority], name: &str) -> Result<(), Failure> {
        let file = format!("{name}.key");
        // Any certificate for the key shows its id.
        let key = Authority::with_key(name, &self.read(&file)?).map_err(|_| self.foreign(&file))?;
        let old = Certificate::read(&self.file(&format!("{name}.crt")))?;
        let mut issuers = trusted.iter().flat_map(|authority| Certificate::parse(&authority.der()));
        let is_own = issuers.any(|issuer| old.is_issued_by(&issuer))
            && credentials::id(&old.key_id()) == id(&key)?;
        if is_own { Ok(()) } else { Err(self.foreign(&file)) }
    }

    fn foreign(&self, name: &str) -> Failure {
        let file = self.path.join(name);
        format!("{file:?} is damaged or belongs to another cluster: put the right file there")
            .into()
    }

    pub(super) fn certify_node(&self, signer: &Signer, node: &Node) -> Result<(), Failure> {
        let (dir, host) = (node.folder(), &*node.host);
        // The local names serve SSH tunnels.
        let further = self.plan.hosts.iter().map(String::as_str).chain(["localhost", "127.0.0.1"]);
        let server = Subject::new(&node.name, further.filter(|it| *it != host).chain([host]));
        // Connections between loopback addresses come from 127.0.0.1.
        let source = node.is_local().then_some("127.0.0.1").filter(|it| *it != host);
        let peer = Subject::new(&node.name, source.into_iter().chain([host]));
        self.certify(signer, &format!("{dir}/server"), server, Usage::Server)?;
        self.certify(signer, &format!("{dir}/peer"), peer, Usage::Both)?;
        self.write_trusted(&format!("{dir}/ca.crt"), &signer.trusted[CLIENTS])?;
        self.write_trusted(&format!("{dir}/peer-ca.crt"), &signer.trusted[PEERS])
    }

    pub(super) fn certify_administrator(&self, signer: &Signer) -> Result<(), Failure> {
        self.certify_root(signer, ADMIN)
    }

    /// Writes or renews credentials of the user `root` in `dir`.
    pub(super) fn certify_root(&self, signer: &Signer, dir: &str) -> Result<(), Failure> {
        self.certify(signer, &format!("{dir}/tls"), Subject::new("root", [""; 0]), Usage::Client)?;
        self.write_trusted(&format!("{dir}/ca.crt"), &signer.trusted[CLIENTS])
    }

    /// The present and former authorities of the client port, as far as their files are here.
    pub(super) fn client_authorities(&self) -> Vec<Certificate> {
        let next = self.plan.also_trusted.as_ref().map_or(0, |pair| pair.generation);
        let mut all = read_authorities(&self.file(TRUSTED)).unwrap_or_default();
        for generation in 0..=self.plan.generation.max(next) {
            let key = self.read(&key_file(CLIENTS, generation)).unwrap_or_default();
            all.extend(Authority::with_key(AUTHORITIES[CLIENTS].1, &key).map(|own| own.der()));
        }
        all.iter().flat_map(|der| Certificate::parse(der)).collect()
    }

    /// Writes or renews the certificate of a viewer in `dir`. `save` adds the other files.
    pub(super) fn certify_viewer(
        &self,
        signer: &Signer,
        dir: &str,
        user: &str,
    ) -> Result<(), Failure> {
        let name = format!("{dir}/tls");
        if self.file(&format!("{name}.crt")).exists() {
            // The directory may have been away while the authorities changed.
            self.check(&signer.trusted[CLIENTS], &name).map_err(|error| {
                format!("{error}, or first run {}", self.command(&format!("revoke {dir}")))
            })?;
        }
        self.certify(signer, &name, Subject::new(user, [conclave_catalog::VIEWER]), Usage::Client)
    }

    fn certify(
        &self,
        signer: &Signer,
        name: &str,
        mut subject: Subject,
        usage: Usage,
    ) -> Result<(), Failure> {
        subject.days.end = signer.days.into();
        let authority =
            &signer.trusted[if matches!(usage, Usage::Both) { PEERS } else { CLIENTS }][0];
        let key = self.key(&format!("{name}.key"))?;
        // An offline copy can bring back the files of a key that was revoked later.
        let own = Certificate::parse(&Authority::with_key(name, &key)?.der())?.key_id();
        if self.plan.keys.is_revoked(&own) {
            let dir = name.rsplit_once('/').map_or(name, |(dir, _)| dir);
            let remedy = self.command(&format!("revoke {dir}"));
            return Err(format!("{} has a revoked key: run {remedy}", self.shown(dir)).into());
        }
        self.write(&format!("{name}.crt"), authority.certify(&subject, &key, usage)?)
    }

    /// Reads a private key. Makes it first if the file does not exist.
    fn key(&self, name: &str) -> Result<String, Failure> {
        let found = self.file(name).symlink_metadata();
        if found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.write(name, private_key()?)?;
        }
        self.read(name)
    }
}
