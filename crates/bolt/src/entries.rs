//! Walks through a tree in key order.
//!
//! The walk ends even if the file is damaged: it visits at most as many pages as the database has,
//! and it fails if the keys are not in ascending order.

use std::io::{Read, Seek};

use crate::{
    error::Error,
    page::{ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, u32_at, u64_at},
    reader::{Database, Root},
};

/// Maximum depth of a tree. A valid tree never reaches this depth. Each branch has at least two
/// children, so a tree of this depth would need about 2^40 pages.
const DEPTH_MAX: usize = 40;

/// A key and its value.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// The entries of a bucket, in key order.
///
/// After an error, do not call [`next`](Self::next) again, because it could skip entries.
#[derive(Debug)]
pub struct Entries<'a, R> {
    database: &'a mut Database<R>,
    /// The pages from the root to the current leaf, each with the index of its next element.
    path: Vec<(Page, usize)>,
    /// Number of pages that the iterator may still visit. This limit ends the iteration even in a
    /// damaged file.
    pages_left: u64,
    /// The key of the entry that was read last.
    last: Vec<u8>,
}

/// A page of a tree, after its header was checked.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) id: u64,
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: usize,
    pub(crate) is_leaf: bool,
}

/// An entry of a leaf.
pub(crate) struct Element<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) is_bucket: bool,
}

impl Page {
    /// The page number of the child at index `at`. The caller ensures that `at` is below `count`.
    fn child(&self, at: usize) -> Option<u64> {
        u64_at(&self.bytes, HEADER_BYTES + at * ELEMENT_BYTES + 8)
    }

    /// The entry at index `at`. The caller ensures that `at` is below `count`. Returns `None` if
    /// the page does not contain the whole entry.
    fn entry(&self, at: usize) -> Option<Element<'_>> {
        // An element stores the offset of its key, relative to the start of the element. The value
        // follows the key.
        let element = self.bytes.get(HEADER_BYTES + at * ELEMENT_BYTES..)?;
        let number = |at| u32_at(element, at).map(|number| number as usize);
        let data = element.get(number(4)?..)?;
        let (key, rest) = data.split_at_checked(number(8)?)?;
        let value = rest.get(..number(12)?)?;
        Some(Element { key, value, is_bucket: u32_at(element, 0)? & IS_BUCKET != 0 })
    }
}

impl<'a, R: Read + Seek> Entries<'a, R> {
    pub(crate) fn new(database: &'a mut Database<R>, root: &Root) -> Result<Self, Error> {
        let page = match root {
            // The second argument is the parent page. It appears only in error messages. The parent
            // of a root page is unknown here, so pass 0.
            Root::Page(id) => database.page(*id, 0)?,
            Root::Inline { page, of } => database.check(*of, page.clone())?,
        };
        let pages_left = database.pages();
        Ok(Self { database, path: vec![(page, 0)], pages_left, last: Vec::new() })
    }

    /// The next key and its value, or `None` after the last key.
    ///
    /// # Errors
    /// Fails on a damaged page, a nested bucket or an I/O error.
    #[expect(clippy::should_implement_trait, reason = "an entry borrows from the iterator")]
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, Error> {
        match self.step()? {
            Some(page) if self.current().is_some_and(|element| element.is_bucket) => {
                Err(self.damaged(page, "it has a bucket inside another bucket"))
            }
            Some(_) => Ok(self.current().map(|Element { key, value, .. }| (key, value))),
            None => Ok(None),
        }
    }

    pub(crate) fn damaged(&self, page: u64, why: &'static str) -> Error {
        self.database.damaged(page, why)
    }

    /// The current entry, as set by the last call of [`step`](Self::step).
    pub(crate) fn current(&self) -> Option<Element<'_>> {
        let (page, next) = self.path.last()?;
        page.entry(next.checked_sub(1)?)
    }

    /// Moves to the next entry and checks it. Returns the number of the page that contains the
    /// entry.
    pub(crate) fn step(&mut self) -> Result<Option<u64>, Error> {
        while let Some((page, next)) = self.path.last_mut() {
            let (id, at) = (page.id, *next);
            if at == page.count {
                self.path.pop();
                continue;
            }
            *next += 1;
            if page.is_leaf {
                let why = match page.entry(at) {
                    None => "an entry is not completely on it",
                    Some(entry) if entry.key.is_empty() => "it has an entry without a key",
                    Some(entry) if entry.key <= self.last.as_slice() => {
                        "its keys are not in ascending order"
                    }
                    Some(entry) => {
                        self.last.clear();
                        self.last.extend_from_slice(entry.key);
                        return Ok(Some(id));
                    }
                };
                return Err(self.damaged(id, why));
            }
            let child = page.child(at).unwrap_or_default();
            self.pages_left = self.pages_left.saturating_sub(1);
            if self.pages_left == 0 || self.path.len() == DEPTH_MAX {
                return Err(self.damaged(id, "it is a part of a loop"));
            }
            let child = self.database.page(child, id)?;
            self.path.push((child, 0));
        }
        Ok(None)
    }
}
