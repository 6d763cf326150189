//! Makes and writes the files with which a tenant connects to its store.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use conclave_config::layout::quoted;
use conclave_tls::{Authority, Certificate, Subject, read_authorities};

use super::{Written, platform::Form};
use crate::Failure;

/// The certificate of the store's authority. This file is written last, so it marks a complete
/// folder.
pub(super) const AUTHORITY: &str = "authority.crt";
const FILES: [&str; 6] = ["ca.crt", "tls.crt", "tls.key", "etcdctl.env", "secret.yaml", AUTHORITY];

/// A directory for the credentials of one store.
#[derive(Debug)]
pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) store: String,
    /// The client URLs of the cluster, separated by commas.
    pub(super) endpoints: String,
    pub(super) form: Form,
}

impl Folder {
    /// The store's authority in DER form, if an earlier command has written the folder.
    ///
    /// # Errors
    /// Fails if new credentials would replace other files.
    pub(super) fn existing(&self) -> Result<Option<Vec<u8>>, Failure> {
        let nearest = self.path.ancestors().find(|path| path.exists());
        if let Some(file) = nearest.filter(|path| !path.is_dir()) {
            return Err(format!("cannot write the credentials: {file:?} is not a directory").into());
        }
        let exists = |name: &&str| self.path.join(name).symlink_metadata().is_ok();
        let Some(found) = FILES.into_iter().find(exists) else { return Ok(None) };
        if FILES.iter().all(exists) {
            let authority = read_authorities(&self.path.join(AUTHORITY))?.swap_remove(0);
            if Certificate::parse(&authority)?.common_name().as_ref() == Some(&self.store)
                && self.form.fits(&Written(&self.path).read("secret.yaml")?)
            {
                return Ok(Some(authority));
            }
        }
        let file = self.path.join(found);
        Err(format!("{file:?} exists already: choose another directory for the credentials").into())
    }

    /// Writes all files, and returns the new authority in DER form. Only Kamaji gets its key.
    /// `servers` are the authorities of the members' certificates, in DER form.
    pub(super) fn write(&self, servers: &[Vec<u8>], client: &Subject) -> Result<Vec<u8>, Failure> {
        let authority = Authority::for_days(&self.store, client.days.end)?;
        let made = authority.issue_client(client)?;
        // The file of `--cacert` is not copied, because it could also hold a private key.
        let servers: String = servers.iter().map(|der| pem("CERTIFICATE", der)).collect();
        let secret = self.form.text(&self.store, &self.endpoints, &servers, &authority, &made)?;
        let texts = [
            servers,
            made.certificate,
            made.key,
            variables(&self.path, &self.endpoints),
            secret,
            authority.certificate(),
        ];
        let written = write_all(&self.path, &texts);
        written
            .map_err(|error| format!("cannot write the credentials to {:?}: {error}", self.path))?;
        Ok(authority.der())
    }

    fn quoted_path(&self, name: &str) -> String {
        quoted(self.path.join(name))
    }

    /// Tells the operator how to use the files.
    pub(super) fn instructions(&self) -> String {
        let [servers, certificate, key, variables, secret, _] =
            FILES.map(|name| self.quoted_path(name));
        let flags = format!(
            "Flags for kube-apiserver:\n  --etcd-servers={}\n  --etcd-cafile={servers}\n  \
             --etcd-certfile={certificate}\n  --etcd-keyfile={key}\n",
            quoted(&self.endpoints)
        );
        format!(
            "\nFor etcdctl:\n  . {variables}\n\
             As a Secret for Kubernetes:\n  kubectl apply -f {secret}\n{}",
            self.form.instructions(&self.store, &self.endpoints).unwrap_or(flags)
        )
    }
}

/// The text of `etcdctl.env`, for the certificates in `dir`.
pub fn variables(dir: &Path, endpoints: &str) -> String {
    let [servers, certificate, key, ..] = FILES.map(|name| quoted(dir.join(name)));
    format!(
        "export ETCDCTL_ENDPOINTS={}\n\
         export ETCDCTL_CACERT={servers}\n\
         export ETCDCTL_CERT={certificate}\n\
         export ETCDCTL_KEY={key}\n\
         unset ETCDCTL_USER ETCDCTL_PASSWORD ETCDCTL_STORE\n",
        quoted(endpoints)
    )
}

pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|part| BASE64_STANDARD.encode(part) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Writes the [`FILES`] durably. Only the owner can read them.
fn write_all(dir: &Path, texts: &[String; FILES.len()]) -> io::Result<()> {
    let (mut builder, mut options) = (DirBuilder::new(), File::options());
    #[cfg(unix)]
    {
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    builder.recursive(true).create(dir)?;
    let mut created = Vec::new();
    let written = FILES.iter().zip(texts).try_for_each(|(name, text)| {
        let mut file = options.write(true).create_new(true).open(dir.join(name))?;
        created.push(dir.join(name));
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    if written.is_err() {
        created.iter().try_for_each(fs::remove_file)?;
    }
    written?;
    File::open(dir)?.sync_all()
}
