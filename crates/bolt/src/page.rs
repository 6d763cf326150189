//! The layout of pages. All numbers are little-endian.

/// Length of the header at the start of every page. The header contains the page number, the type,
/// the number of elements and the number of overflow pages.
pub(crate) const HEADER_BYTES: usize = 16;
/// Length of an element of a branch or leaf. The elements follow the header, and the keys and
/// values follow the elements.
pub(crate) const ELEMENT_BYTES: usize = 16;
/// Length of a bucket's record. The record contains the number of the bucket's root page, and a
/// sequence number. The root tree stores the record as the value of the bucket's entry.
pub(crate) const BUCKET_BYTES: usize = 16;
/// Length of the used part of a meta page.
pub(crate) const META_BYTES: usize = HEADER_BYTES + 64;

pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREE_LIST: u16 = 0x10;

/// Flag of an entry that describes a bucket.
pub(crate) const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) id: u64,
    pub(crate) kind: u16,
    pub(crate) count: u16,
    /// The number of pages that follow this page and contain the rest of its contents.
    pub(crate) overflow: u32,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[..8].copy_from_slice(&self.id.to_le_bytes());
        out[8..10].copy_from_slice(&self.kind.to_le_bytes());
        out[10..12].copy_from_slice(&self.count.to_le_bytes());
        out[12..].copy_from_slice(&self.overflow.to_le_bytes());
        out
    }

    /// Decodes the header of a page. Returns `None` if the page is too short.
    pub(crate) fn decode(page: &[u8]) -> Option<Self> {
        let overflow = u32_at(page, 12)?;
        let kinds = u32_at(page, 8)?;
        let (kind, count) = (kinds as u16, (kinds >> 16) as u16);
        Some(Self { id: u64_at(page, 0)?, kind, count, overflow })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_bytes: u32,
    /// The root page of the root tree.
    pub(crate) root: u64,
    pub(crate) free_list: u64,
    /// The number of pages that the database uses.
    pub(crate) pages: u64,
    /// The number of the transaction that wrote this meta page. The database uses the meta page
    /// with the higher transaction number.
    pub(crate) transaction: u64,
}

impl Meta {
    /// Encodes the used part of the page. A transaction with an even number writes page 0. A
    /// transaction with an odd number writes page 1.
    pub(crate) fn encode(&self) -> [u8; META_BYTES] {
        let mut out = [0; META_BYTES];
        let header = Header { id: self.transaction % 2, kind: META, count: 0, overflow: 0 };
        out[..HEADER_BYTES].copy_from_slice(&header.encode());
        let meta = &mut out[HEADER_BYTES..];
        for (at, number) in [(0, MAGIC), (4, VERSION), (8, self.page_bytes)] {
            meta[at..at + 4].copy_from_slice(&number.to_le_bytes());
        }
        let numbers =
            [(16, self.root), (32, self.free_list), (40, self.pages), (48, self.transaction)];
        for (at, number) in numbers {
            meta[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        let checksum = fnv1a(&meta[..56]);
        meta[56..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a meta page. Returns `None` if it is invalid.
    pub(crate) fn decode(page: &[u8]) -> Option<Self> {
        let meta = page.get(HEADER_BYTES..META_BYTES)?;
        let is_valid = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, 56)? == fnv1a(&meta[..56]);
        is_valid.then_some(Self {
            page_bytes: u32_at(meta, 8)?,
            root: u64_at(meta, 16)?,
            free_list: u64_at(meta, 32)?,
            pages: u64_at(meta, 40)?,
            transaction: u64_at(meta, 48)?,
        })
    }
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|number| u32::from_le_bytes(*number))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().map(|number| u64::from_le_bytes(*number))
}

/// The checksum of a meta page: a 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
