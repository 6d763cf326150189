//! Makes the certificates of a cluster, and gives them to its nodes and its clients.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Result;
use conclave_catalog::VIEWER;
use conclave_client::{Client, Tls};
use conclave_node::{Config, config};
use conclave_platform::net::TcpStream;
use conclave_tls::{
    Authority, Certificate, Client as Dialer, ClientSettings, ClientStream, KeyPair, Made, Names,
    Protocol, Server, ServerSettings, Subject, Trust,
};
use tempfile::TempDir;
use xtask::server::Launch;

use super::Folder;
use crate::{
    access::{DOMAIN, LOOPBACK, NAMELESS, ROOT, SERVER, USER, dial},
    requests::exchange,
};

/// A temporary directory with certificates. The authority is in `ca.pem`, and each certificate in
/// `NAME.pem` and `NAME.key`. A method fails if it cannot make, read or write one of these.
#[derive(Clone, Debug)]
pub struct Certificates(Arc<TempDir>);

impl Certificates {
    /// An empty directory.
    pub fn empty() -> Result<Self> {
        Ok(Self(Arc::new(tempfile::tempdir()?)))
    }

    /// The certificates of a new authority.
    pub fn create() -> Result<Self> {
        Self::of(&Authority::new("trial")?)
    }

    /// The certificates [`SERVER`], [`ROOT`], [`USER`] and [`NAMELESS`] of this authority.
    pub fn of(authority: &Authority) -> Result<Self> {
        let this = Self::empty()?;
        this.change_authority(authority)?;
        Ok(this)
    }

    /// Replaces the files that [`of`](Self::of) has written.
    pub fn change_authority(&self, authority: &Authority) -> Result<()> {
        fs::write(self.path("ca.pem"), authority.certificate())?;
        let stores = format!("*.{DOMAIN}");
        let server = Subject::new(SERVER, [LOOPBACK, "localhost", &stores]);
        self.write(SERVER, &authority.issue(&server)?)?;
        [ROOT, USER, NAMELESS].iter().try_for_each(|name| self.issue(name, authority).map(drop))
    }

    /// Takes the clients' authority, [`ROOT`] and the viewer that a folder has at present. Adds
    /// [`USER`] and [`NAMELESS`].
    pub fn take(&self, folder: &Folder) -> Result<()> {
        let admin = folder.dir.join("admin");
        fs::copy(admin.join("ca.crt"), self.path("ca.pem"))?;
        self.adopt(ROOT, &admin)?;
        let viewer = folder.dir.join("viewers").join(VIEWER);
        if viewer.exists() {
            self.adopt(VIEWER, &viewer)?;
        }
        let root = Certificate::read(&admin.join("tls.crt"))?;
        for file in folder.files("authorities") {
            let authority = Authority::with_key("Conclave clients", &fs::read_to_string(file)?)?;
            if root.is_issued_by(&Certificate::parse(&authority.der())?) {
                self.issue(USER, &authority)?;
                self.issue(NAMELESS, &authority)?;
            }
        }
        Ok(())
    }

    /// Takes the credentials that `conclave store create` has written to `dir`, under the name of
    /// their store. They replace [`ROOT`] in this store.
    pub fn adopt(&self, store: &str, dir: &Path) -> Result<()> {
        let [_, certificate, key] = self.files(store);
        fs::copy(dir.join("tls.crt"), certificate)?;
        fs::copy(dir.join("tls.key"), key)?;
        Ok(fs::write(self.path(&format!("{store}.adopted")), "")?)
    }

    /// Adds a certificate for the loopback address. `name` is also its common name.
    pub fn issue(&self, name: &str, authority: &Authority) -> Result<Made> {
        let common_name = if name == NAMELESS { "" } else { name };
        let made = authority.issue(&Subject::new(common_name, [LOOPBACK]))?;
        self.write(name, &made)?;
        Ok(made)
    }

    /// Adds or replaces a certificate.
    pub fn write(&self, name: &str, made: &Made) -> Result<()> {
        let [_, certificate, key] = self.files(name);
        fs::write(certificate, &made.certificate)?;
        Ok(fs::write(key, &made.key)?)
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// The path of a file, such as `ca.pem` or `root.key`.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.dir().join(file)
    }

    /// The authority, the certificate `name`, and its key.
    #[must_use]
    pub fn files(&self, name: &str) -> [PathBuf; 3] {
        ["ca.pem", &format!("{name}.pem"), &format!("{name}.key")].map(|file| self.path(file))
    }

    /// Makes programs require these certificates on both ports. Their logins are fast.
    pub fn launch(&self, launch: Launch) -> Launch {
        let flags = ["--client-cert-auth", "--peer-client-cert-auth", "--bcrypt-cost=4"];
        launch.certificates(Some(self.dir())).flags(flags)
    }

    /// Like [`launch`](Self::launch), for a node inside the test's process.
    pub fn secure(&self, config: &mut Config) {
        let own = [
            &mut config.listen_client_urls,
            &mut config.advertise_client_urls,
            &mut config.listen_peer_urls,
            &mut config.initial_advertise_peer_urls,
        ];
        for url in own.into_iter().chain(config.initial_cluster.values_mut()).flatten() {
            *url = url.clone().secured();
        }
        config.client_tls = self.port(SERVER);
        config.peer_tls = self.port(SERVER);
        config.peer_tls.allowed_names = Names::Common(vec![SERVER.to_owned()]);
        config.bcrypt_cost = 4;
    }

    /// The settings of a port that has the certificate `name`, and accepts all of the authority.
    #[must_use]
    pub fn port(&self, name: &str) -> config::Tls {
        let [trusted_ca_file, cert_file, key_file] = self.files(name).map(Some);
        config::Tls {
            trusted_ca_file,
            cert_file,
            key_file,
            client_cert_auth: true,
            ..<_>::default()
        }
    }

    /// The flags of a command for the certificate `name`. `prefix` is `--` or `--from-`.
    #[must_use]
    pub fn flags(&self, prefix: &str, name: &str) -> Vec<String> {
        let pairs = ["cacert", "cert", "key"].into_iter().zip(self.files(name));
        pairs.map(|(flag, file)| format!("{prefix}{flag}={}", file.display())).collect()
    }

    /// The variables of a command for the certificate `name`.
    pub fn variables(&self, name: &str) -> impl Iterator<Item = (&'static str, PathBuf)> {
        ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"].into_iter().zip(self.files(name))
    }

    /// The settings of `conclave-client` for the certificate `name`.
    #[must_use]
    pub fn tls(&self, name: &str) -> Tls {
        tls_of(self.files(name))
    }

    /// A client of these URLs, with the certificate `name`.
    pub fn client(&self, name: &str, urls: impl IntoIterator<Item = String>) -> Result<Client> {
        client_of(self.files(name), urls)
    }

    fn side(&self, name: &str) -> (KeyPair, Option<Trust>) {
        let [authorities, certificate, key] = self.files(name);
        let trust = Trust { authorities: Some(authorities), ..Trust::default() };
        (KeyPair::Files { certificate, key }, Some(trust))
    }

    /// A TLS client with the certificate `name`, which offers these application protocols.
    pub fn dialer(&self, name: &str, protocols: &[&str]) -> Result<Dialer> {
        let (own, servers) = self.side(name);
        let protocol = Protocol::default();
        let settings = ClientSettings { key_pair: Some(own), servers, server_name: None, protocol };
        Ok(Dialer::new(settings, protocols)?)
    }

    /// Accepts connections as a node does.
    pub(crate) fn acceptor(&self) -> Result<Server> {
        let (key_pair, clients) = self.side(SERVER);
        Ok(Server::new(ServerSettings { key_pair, clients, protocol: Protocol::default() }, &[])?)
    }

    /// Opens a connection with the certificate `name` to a port of a node.
    pub async fn connect(&self, name: &str, port: u16) -> Result<ClientStream<TcpStream>> {
        dial(&self.dialer(name, &[])?, LOOPBACK, port).await
    }

    /// A page that a node shows to [`ROOT`], with its head.
    pub async fn page(&self, port: u16, path: &str) -> Result<String> {
        exchange(self.connect(ROOT, port).await?, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
    }
}

/// A client of these URLs. `files` are the authority, the certificate and its key.
pub fn client_of(files: [PathBuf; 3], urls: impl IntoIterator<Item = String>) -> Result<Client> {
    Ok(Client::secured(conclave_client::Config::of(urls), &tls_of(files))?)
}

fn tls_of([authorities, own, key]: [PathBuf; 3]) -> Tls {
    Tls { authorities: Some(authorities), certificate: Some((own, key)), ..Tls::default() }
}

/// A TLS client that has this certificate, or none. It accepts any server.
pub fn trusting_dialer(made: Option<Made>) -> Result<Dialer> {
    let key_pair = made.map(|made| KeyPair::Made(made.into()));
    let protocol = Protocol::default();
    Ok(Dialer::new(ClientSettings { key_pair, servers: None, server_name: None, protocol }, &[])?)
}
