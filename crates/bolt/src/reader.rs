//! Opens a database and reads its pages.

use std::io::{Read, Seek, SeekFrom};

use crate::{
    entries::{Element, Entries, Page},
    error::Error,
    page::{
        BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, META_BYTES, Meta, u64_at,
    },
};

/// Maximum number of buckets in a database. etcd has about ten.
pub const BUCKETS_MAX: usize = 4096;
/// Maximum size of a page together with its overflow pages, in bytes. The reader treats a longer
/// page as damaged. An entry must fit into one page and its overflow pages, so this limit also
/// applies to entries.
pub const PAGE_BYTES_MAX: u64 = 1 << 30;

/// The valid page sizes of a bbolt file, as exponents of two: from 1 KiB to 16 MiB.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 10..=24;

/// A database that is open for reading.
///
/// The file must not change while it is open. If you copy etcd's file while etcd is running, the
/// copy is often damaged. Save a snapshot instead.
#[derive(Debug)]
pub struct Database<R> {
    file: R,
    meta: Meta,
}

/// A bucket of a [`Database`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The bucket's name.
    pub name: Vec<u8>,
    pub(crate) root: Root,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Root {
    Page(u64),
    /// A small bucket, whose only page is stored inside the bucket's entry in the root tree. `of`
    /// is the number of the page that contains this entry.
    Inline {
        page: Vec<u8>,
        of: u64,
    },
}

impl<R: Read + Seek> Database<R> {
    /// Opens a database. Ignores any data after the last page, such as the checksum of an etcd
    /// snapshot.
    ///
    /// # Errors
    /// Fails if the file is not a database or is cut off, or if an I/O error occurs.
    pub fn open(mut file: R) -> Result<Self, Error> {
        let found = file.seek(SeekFrom::End(0))?;
        let first = read_meta(&mut file, 0)?;
        // The offset of the second meta page equals the page size. If the first meta page is
        // damaged, the page size is unknown, so try all sizes.
        let others = match first {
            Some(first) => vec![u64::from(first.page_bytes)],
            None => PAGE_SIZES.map(|bits| 1 << bits).collect(),
        };
        let mut second = None;
        for at in others {
            second = second.or(read_meta(&mut file, at)?.filter(|meta| {
                // The offset of the second meta page must equal the page size that this page
                // records. This check rejects a copy of a meta page inside a stored value.
                u64::from(meta.page_bytes) == at
            }));
        }
        let metas = first.into_iter().chain(second);
        let meta = metas.max_by_key(|meta| meta.transaction).ok_or(Error::Foreign)?;
        if !meta.page_bytes.is_power_of_two() || !PAGE_SIZES.contains(&meta.page_bytes.ilog2()) {
            return Err(Error::Foreign);
        }
        let expected = meta.pages.saturating_mul(u64::from(meta.page_bytes));
        if found < expected {
            return Err(Error::CutOff { expected, found });
        }
        Ok(Self { file, meta })
    }

    /// The size of the database in bytes. In the file, other data can follow the database.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// The buckets, ordered by name.
    ///
    /// # Errors
    /// Fails if a page is damaged, if there are more than [`BUCKETS_MAX`] buckets, or if an I/O
    /// error occurs.
    pub fn buckets(&mut self) -> Result<Vec<Bucket>, Error> {
        let mut entries = Entries::new(self, &Root::Page(self.meta.root))?;
        let mut buckets = Vec::new();
        while let Some(page) = entries.step()? {
            let damaged = |why| entries.damaged(page, why);
            let Some(Element { key, value, is_bucket }) = entries.current() else { break };
            if !is_bucket {
                return Err(damaged("an entry belongs to no bucket"));
            }
            if buckets.len() == BUCKETS_MAX {
                return Err(damaged("there are too many buckets"));
            }
            let root = match u64_at(value, 0) {
                Some(0) if value.len() >= BUCKET_BYTES => {
                    Root::Inline { page: value[BUCKET_BYTES..].to_vec(), of: page }
                }
                Some(root) if value.len() >= BUCKET_BYTES => Root::Page(root),
                _ => return Err(damaged("the record of a bucket is too short")),
            };
            buckets.push(Bucket { name: key.to_vec(), root });
        }
        Ok(buckets)
    }

    /// The entries of a bucket, in key order.
    ///
    /// # Errors
    /// Fails if the bucket's root page is damaged, or if an I/O error occurs.
    pub fn entries(&mut self, bucket: &Bucket) -> Result<Entries<'_, R>, Error> {
        Entries::new(self, &bucket.root)
    }

    pub(crate) fn pages(&self) -> u64 {
        self.meta.pages
    }

    pub(crate) fn damaged(&self, page: u64, why: &'static str) -> Error {
        Error::Damaged { page, offset: page.saturating_mul(u64::from(self.meta.page_bytes)), why }
    }

    /// Reads page `id` of a tree. `parent` is the page that refers to page `id`. If `id` is
    /// invalid, the error reports `parent` as damaged.
    pub(crate) fn page(&mut self, id: u64, parent: u64) -> Result<Page, Error> {
        if !(2..self.meta.pages).contains(&id) {
            return Err(self.damaged(parent, "it refers to a page outside the database"));
        }
        let page_bytes = u64::from(self.meta.page_bytes);
        self.file.seek(SeekFrom::Start(id * page_bytes))?;
        let mut bytes = Vec::new();
        self.read(&mut bytes, page_bytes)?;
        let header = Header::decode(&bytes).filter(|header| header.id == id);
        let header = header.ok_or_else(|| self.damaged(id, "it has the number of another page"))?;
        let overflow = u64::from(header.overflow);
        if id + overflow >= self.meta.pages || (overflow + 1) * page_bytes > PAGE_BYTES_MAX {
            return Err(self.damaged(id, "it is too long"));
        }
        self.read(&mut bytes, overflow * page_bytes)?;
        self.check(id, bytes)
    }

    /// Checks the header of a page in a tree. `id` is the page number for error messages. An inline
    /// bucket has no page number, so the caller passes the page that contains the bucket's entry.
    pub(crate) fn check(&self, id: u64, bytes: Vec<u8>) -> Result<Page, Error> {
        let header = Header::decode(&bytes).ok_or_else(|| self.damaged(id, "it is too short"))?;
        if header.kind != BRANCH && header.kind != LEAF {
            return Err(self.damaged(id, "it is not a part of a tree"));
        }
        let count = usize::from(header.count);
        if HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(self.damaged(id, "it has more entries than fit"));
        }
        Ok(Page { id, bytes, count, is_leaf: header.kind == LEAF })
    }

    /// Appends the next `length` bytes of the file to `bytes`. The caller has checked that the file
    /// is long enough.
    fn read(&mut self, bytes: &mut Vec<u8>, length: u64) -> Result<(), Error> {
        let start = bytes.len();
        bytes.resize(start + length as usize, 0);
        Ok(self.file.read_exact(&mut bytes[start..])?)
    }
}

/// Reads a meta page. Returns `None` if no valid meta page starts at `at`.
fn read_meta(file: &mut (impl Read + Seek), at: u64) -> Result<Option<Meta>, Error> {
    let mut page = Vec::with_capacity(META_BYTES);
    file.seek(SeekFrom::Start(at))?;
    file.by_ref().take(META_BYTES as u64).read_to_end(&mut page)?;
    Ok(Meta::decode(&page))
}
