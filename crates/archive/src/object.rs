//! The envelope of every object: its format, its compression and its checksum.

use bytes::Bytes;
use conclave_kv::feature;
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Error;

const MAGIC: &[u8; 8] = b"CONCLAVE";
const FORMAT: u32 = 1;
/// LZ4 cannot compress by a higher factor. An object that claims more is malformed.
const RATIO_MAX: usize = 256;

pub(crate) const MISSING: &str = "is missing";
pub(crate) const MALFORMED: &str = "is malformed";

/// An object that is ready for [`Bucket::create`](crate::Bucket::create).
#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// The full name.
    pub(crate) name: String,
    /// The content.
    pub(crate) bytes: Bytes,
}

impl Object {
    pub(crate) fn seal(name: String, body: &[u8]) -> Self {
        assert!(u32::try_from(body.len()).is_ok(), "an object must be smaller than 4 GiB");
        let packed = lz4_flex::block::compress_prepend_size(body);
        Self::frame(name, FORMAT, &packed)
    }

    /// Puts the format before the content, and the checksum after it.
    pub(crate) fn frame(name: String, format: u32, content: &[u8]) -> Self {
        let mut bytes = [&MAGIC[..], &format.to_le_bytes(), content, &[0; 8]].concat();
        let end = bytes.len() - 8;
        let sum = checksum(&name, &bytes[..end]);
        bytes[end..].copy_from_slice(&sum);
        Self { name, bytes: bytes.into() }
    }

    /// Whether the object claims to have this format.
    pub(crate) fn has_format(&self, format: u32) -> bool {
        self.bytes.strip_prefix(MAGIC).is_some_and(|rest| rest.starts_with(&format.to_le_bytes()))
    }

    /// Checks the checksum and the format, and returns what is between them.
    pub(crate) fn content(&self, expected: u32) -> Result<&[u8], Error> {
        let Self { name, bytes } = self;
        let intact = bytes.split_last_chunk().filter(|(rest, sum)| checksum(name, rest) == **sum);
        let (rest, _) = intact.ok_or_else(|| Error::damaged(name, "is cut or changed"))?;
        let malformed = || Error::damaged(name, MALFORMED);
        let rest = rest.strip_prefix(MAGIC).ok_or_else(malformed)?;
        let (format, rest) = rest.split_first_chunk().ok_or_else(malformed)?;
        let number = u32::from_le_bytes(*format);
        if number != expected {
            return Err(Error::Newer { object: name.clone(), what: "the format", number });
        }
        Ok(rest)
    }

    /// Checks the envelope, and returns the body.
    pub(crate) fn open(&self) -> Result<Bytes, Error> {
        let malformed = || Error::damaged(&self.name, MALFORMED);
        let (size, packed) = self.content(FORMAT)?.split_first_chunk().ok_or_else(malformed)?;
        let size = u32::from_le_bytes(*size) as usize;
        if size / RATIO_MAX > packed.len() {
            return Err(malformed());
        }
        lz4_flex::block::decompress(packed, size).map(Bytes::from).map_err(|_| malformed())
    }

    pub(crate) fn message<M: Message + Default>(&self) -> Result<M, Error> {
        M::decode(self.open()?).map_err(|_| Error::damaged(&self.name, MALFORMED))
    }
}

/// The checksum covers the name, so that an object in a wrong place counts as changed.
pub(crate) fn checksum(name: &str, bytes: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(bytes, xxh3_64(name.as_bytes())).to_le_bytes()
}

/// Describes a store, at the end of a base or segment or at a later time.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct About {
    /// The name of the store. Empty for the catalog.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The feature level that a replay needs.
    #[prost(uint32, tag = "2")]
    pub feature_level: u32,
    /// Whether the store has ever taken part in a transaction across stores.
    #[prost(bool, tag = "3")]
    pub has_transactions: bool,
}

impl About {
    /// Describes a store as it is now. Does not load an idle store.
    #[must_use]
    pub(crate) fn of_store(name: impl Into<String>, reader: &conclave_kv::Reader) -> Self {
        Self {
            name: name.into(),
            feature_level: reader.feature_level(),
            has_transactions: reader.has_had_transactions(),
        }
    }

    /// Describes the catalog, which can contain every command up to [`Feature::Tenants`].
    ///
    /// [`Feature::Tenants`]: feature::Feature::Tenants
    #[must_use]
    pub(crate) fn of_catalog() -> Self {
        Self { feature_level: feature::Feature::Tenants.level(), ..Self::default() }
    }

    /// Refuses an unknown feature level, because a replay would silently skip its commands.
    pub(crate) fn check(&self, object: &str) -> Result<(), Error> {
        match self.feature_level {
            ..=feature::LEVEL => Ok(()),
            number => Err(Error::Newer { object: object.into(), what: "feature level", number }),
        }
    }
}
