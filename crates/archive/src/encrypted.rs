//! Format 2: an encrypted object of format 1, after a clear header for the members.
//!
//! The encrypted data begins with the name of the object. So nobody can move the data of one tenant
//! into the restore of another one.

use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use conclave_catalog::Encryption;
use conclave_consensus::{Entry, GroupId, Kind};
use conclave_encryption::{Identities, Recipients, Secret, shortened};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::{About, BucketError, Error, Object, object::MALFORMED};

const FORMAT: u32 = 2;

/// What can be read without a private key. It has no data of a tenant.
#[derive(Message)]
pub(crate) struct Header {
    #[prost(message, required, tag = "1")]
    pub(crate) about: About,
    /// The public keys, for error messages.
    #[prost(string, tag = "2")]
    recipients: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) last_command: Option<Fingerprint>,
}

/// Identifies a command. A new leader compares it with its log, to notice a fork.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Fingerprint {
    #[prost(uint64, tag = "1")]
    pub(crate) slot: u64,
    /// A keyed digest of the slot, the id and the payload.
    #[prost(fixed64, tag = "2")]
    digest: u64,
}

impl Fingerprint {
    pub(crate) fn of(Entry { slot, id, payload, .. }: &Entry, keys: &Encryption) -> Self {
        let numbers = [slot.0, id.node.0, id.sequence, xxh3_64(payload)];
        Self { slot: slot.0, digest: digest(keys, numbers) }
    }

    pub(crate) fn of_last(entries: &[Entry], keys: &Encryption) -> Option<Self> {
        entries.iter().rfind(|entry| entry.kind == Kind::Command).map(|last| Self::of(last, keys))
    }
}

pub(crate) fn digest(keys: &Encryption, numbers: [u64; 4]) -> u64 {
    Secret(keys.secret[..].try_into().unwrap_or_default()).digest(numbers)
}

impl Object {
    /// Encrypts the object, if there are recipients. `entries` are those of a segment.
    pub(crate) fn encrypt(
        self,
        keys: &Encryption,
        about: About,
        entries: &[Entry],
    ) -> Result<Self, BucketError> {
        if keys.recipients.is_empty() {
            return Ok(self);
        }
        let Self { name, bytes } = self;
        let last_command = Fingerprint::of_last(entries, keys);
        let header = Header { about, recipients: shortened(&keys.recipients), last_command };
        let write = |bytes: Bytes| {
            let recipients: Recipients = keys.recipients.parse().map_err(io::Error::other)?;
            let mut content = header.encode_length_delimited_to_vec();
            content.reserve(bytes.len() + bytes.len() / 1024 + 2 * keys.recipients.len() + 1024);
            let mut out = recipients.encrypt(content)?;
            writeln!(out, "{name}")?;
            out.write_all(&bytes)?;
            out.finish()
        };
        let content =
            write(bytes).map_err(|error| BucketError::new(format!("cannot encrypt: {error}")))?;
        Ok(Self::frame(name, FORMAT, &content))
    }

    /// The header and the encrypted data. `None` if the object is not encrypted.
    pub(crate) fn header(&self) -> Result<Option<(Header, &[u8])>, Error> {
        if !self.has_format(FORMAT) {
            return Ok(None);
        }
        let mut rest = self.content(FORMAT)?;
        let header = Header::decode_length_delimited(&mut rest);
        Ok(Some((header.map_err(|_| Error::damaged(&self.name, MALFORMED))?, rest)))
    }

    /// Returns the object as it was before its encryption.
    pub(crate) fn decrypt(self, store: GroupId, keys: &Identities) -> Result<Self, Error> {
        let Some((Header { about, recipients, .. }, data)) = self.header()? else {
            return Ok(self);
        };
        let (name, mut clear) = (self.name.clone(), Vec::with_capacity(data.len()));
        let changed = |_| Error::damaged(&name, "is cut or changed");
        let stream = keys.decrypt(data).map_err(changed)?;
        let mut stream = stream.ok_or(Error::NoKey { store, name: about.name, recipients })?;
        stream.read_to_end(&mut clear).map_err(changed)?;
        if !clear.starts_with(format!("{name}\n").as_bytes()) {
            return Err(Error::damaged(&name, "was encrypted under another name"));
        }
        Ok(Self { bytes: Bytes::from(clear).slice(name.len() + 1..), name })
    }
}
