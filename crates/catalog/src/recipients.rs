//! Keeps the public keys for the archive and the back-ups.
//!
//! The keys are replicated, so that a member with other flags cannot upload clear text.

use conclave_consensus::GroupId;

use crate::{Reader, Refusal, catalog::Catalog};

/// Maximum size of a list of keys.
const RECIPIENTS_BYTES_MAX: usize = 16 * 1024;

/// How a group is encrypted. The catalog stores this message for the cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Encryption {
    /// The public keys, separated by commas. Without keys, nothing is encrypted.
    #[prost(string, tag = "1")]
    pub recipients: String,
    /// Grows with each change of the recipients, also if they return to earlier ones.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The four random numbers of the key for digests.
    #[prost(fixed64, repeated, tag = "3")]
    pub secret: Vec<u64>,
}

impl Catalog {
    /// Only the first call has an effect.
    pub(crate) fn begin_encryption(&mut self, secret: [u64; 4]) -> Result<(), Refusal> {
        // The timelines give the catalog a layout that older versions refuse.
        self.timelines.ok_or(Refusal::Invalid)?;
        if self.encryption.is_none() {
            self.encryption = Some(Encryption { secret: secret.into(), ..Encryption::default() });
            self.version += 1;
        }
        Ok(())
    }

    pub(crate) fn check_recipients(&self, recipients: &str) -> Result<(), Refusal> {
        let bytes_max = if self.encryption.is_some() { RECIPIENTS_BYTES_MAX } else { 0 };
        if recipients.len() > bytes_max { Err(Refusal::Invalid) } else { Ok(()) }
    }

    pub(crate) fn set_recipients(&mut self, recipients: String, replaces: bool) {
        if let Some(cluster) = &mut self.encryption
            && !recipients.is_empty()
            && (cluster.recipients.is_empty() || replaces && cluster.recipients != recipients)
        {
            self.version += 1;
            // This asks for a checkpoint. After a restart without a quorum, back-ups read only
            // that.
            self.has_traces = true;
            (cluster.recipients, cluster.version) = (recipients, self.version);
        }
    }
}

impl Reader {
    /// How a group is encrypted. The catalog and `default` always have the keys of the cluster.
    #[must_use]
    pub fn encryption(&self, GroupId(group): GroupId) -> Encryption {
        let catalog = &self.shared.read().catalog;
        let Some(cluster) = catalog.encryption.clone() else { return Encryption::default() };
        let Some(own) = catalog.settings.get(&group) else { return cluster };
        let (recipients, version) = (own.archive_recipients.clone(), own.recipients_version);
        match recipients.is_empty() {
            true => Encryption { version: version.max(cluster.version), ..cluster },
            false => Encryption { recipients, version, ..cluster },
        }
    }
}
