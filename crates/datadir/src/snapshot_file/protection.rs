//! Carries the protection of a store in its snapshots.
//!
//! The catalog has the recipients and the revoked keys, but a snapshot can outlive its cluster. So
//! each snapshot has a copy. A new store gets it from the command that uploads the snapshot. A new
//! cluster gets it from a file in the restored data directory.

use std::{
    fs,
    io::{self, Read, Seek},
    path::Path,
};

use conclave_bolt::Database;
use conclave_catalog::{DEFAULT, Reader};
use conclave_config::layout::{self, PROTECTION};
use conclave_consensus::GroupId;
use conclave_encryption::Recipients;
use conclave_kv::snapshot_file::{Export, ExportError};
use prost::Message;

/// How a store is protected. It contains no secret.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Protection {
    /// The public keys of the cluster, separated by commas.
    #[prost(string, tag = "1")]
    pub cluster_recipients: String,
    /// The store's own public keys. They replace those of the cluster.
    #[prost(string, tag = "2")]
    pub own_recipients: String,
    /// The revoked keys of operators and nodes. Only `default` has them.
    #[prost(bytes = "vec", repeated, tag = "3")]
    revoked_keys: Vec<Vec<u8>>,
    /// Whether the store serves only its own clients.
    #[prost(bool, tag = "4")]
    pub is_restricted: bool,
}

impl Protection {
    /// The protection of a store in a catalog.
    #[must_use]
    pub fn of(catalog: &Reader, group: GroupId) -> Self {
        let settings = catalog.settings(group).unwrap_or_default();
        let revoked = if group == DEFAULT { catalog.revoked_keys() } else { Vec::new() };
        let has_names = catalog.store(group).is_some_and(|store| !store.client_names.is_empty());
        Self {
            cluster_recipients: catalog.encryption(DEFAULT).recipients,
            own_recipients: settings.archive_recipients.clone(),
            revoked_keys: revoked.into_iter().map(Vec::from).collect(),
            is_restricted: settings.had_authority || has_names,
        }
    }

    /// The public keys to which the store is encrypted. Empty for clear text.
    #[must_use]
    pub fn recipients(&self) -> &str {
        if self.own_recipients.is_empty() { &self.cluster_recipients } else { &self.own_recipients }
    }

    /// The keys that a copy needs as its own. A cluster with recipients takes the place of the
    /// former cluster, but a tenant's own keys always stay.
    #[must_use]
    pub fn recipients_of_copy(&self, cluster_encrypts: bool) -> &str {
        if cluster_encrypts { &self.own_recipients } else { self.recipients() }
    }

    /// The SHA-256 of each revoked public key.
    #[must_use]
    pub fn revoked_keys(&self) -> Vec<[u8; 32]> {
        self.revoked_keys.iter().filter_map(|key| key[..].try_into().ok()).collect()
    }

    /// Adds revoked keys.
    pub fn revoke(&mut self, keys: &[[u8; 32]]) {
        self.revoked_keys.extend(keys.iter().map(Vec::from));
        self.revoked_keys.sort();
        self.revoked_keys.dedup();
    }

    /// Puts the protection into a snapshot. A store without any gets exactly etcd's contents.
    ///
    /// # Errors
    /// Errors of the export's temporary file.
    pub fn add_to(&self, export: &mut Export) -> Result<(), ExportError> {
        export.protect(self.encode_to_vec())
    }

    /// The protection in a snapshot. It is empty if etcd or an older version wrote the snapshot.
    ///
    /// # Errors
    /// If the database is damaged.
    pub fn read<R: Read + Seek>(database: &mut Database<R>) -> io::Result<Self> {
        let buckets = database.buckets().map_err(io::Error::other)?;
        let Some(meta) = buckets.iter().find(|bucket| bucket.name == b"meta") else {
            return Ok(Self::default());
        };
        let mut entries = database.entries(meta).map_err(io::Error::other)?;
        while let Some((key, value)) = entries.next().map_err(io::Error::other)? {
            if key == Export::PROTECTION.as_bytes() {
                return Self::checked(value);
            }
        }
        Ok(Self::default())
    }

    /// Like [`read`](Self::read), for a file in clear text. Does not verify its checksum.
    ///
    /// # Errors
    /// If the database is damaged.
    pub fn of_file(file: &fs::File) -> io::Result<Self> {
        Self::read(&mut Database::open(file).map_err(io::Error::other)?)
    }

    fn checked(bytes: &[u8]) -> io::Result<Self> {
        let protection = Self::decode(bytes).map_err(io::Error::other)?;
        for keys in [&protection.cluster_recipients, &protection.own_recipients] {
            if !keys.is_empty() {
                Recipients::normalize(keys).map_err(io::Error::other)?;
            }
        }
        Ok(protection)
    }

    /// What the cluster of a restored data directory must still record in its catalog.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn pending(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(PROTECTION);
        match fs::read(&path).and_then(|bytes| Self::checked(&bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            found => found.map_err(|error| {
                let path = path.display();
                io::Error::other(format!("cannot read {path}: {error}; restore this member again"))
            }),
        }
    }

    /// Replaces the result of [`pending`](Self::pending) durably.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn set_pending(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(PROTECTION);
        if self.recipients().is_empty() && self.revoked_keys.is_empty() {
            layout::remove(&path)?;
        } else {
            layout::replace_text(&path.with_extension("new"), &path, &self.encode_to_vec(), 0o600)?;
        }
        fs::File::open(data_dir)?.sync_all()
    }
}
