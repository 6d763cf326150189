//! Writes a new database from sorted entries, page by page.
//!
//! The writer builds each tree from the leaves to the root, and keeps at most two pages of each
//! level in memory.

use std::io::Write;

use crate::{
    error::Error,
    node::Node,
    page::{BUCKET_BYTES, ELEMENT_BYTES, FREE_LIST, Header, IS_BUCKET, Meta},
};

/// The size of the pages that a [`Writer`] writes.
pub const PAGE_BYTES: usize = 4096;
/// Maximum length of a key in bytes, the same as in bbolt.
pub const KEY_BYTES_MAX: usize = 32_768;
/// Maximum length of a value in bytes. With this limit, a key and its value fit into
/// [`PAGE_BYTES_MAX`](crate::PAGE_BYTES_MAX) bytes, so a [`Database`](crate::Database) can read
/// their page.
pub const VALUE_BYTES_MAX: usize = (1 << 30) - (1 << 16);

/// Maximum size of an inline bucket in bytes, the same as in bbolt. An inline bucket is stored
/// inside its entry in the root tree.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;

/// A leaf grows beyond its pages while more than this part of them would stay empty, as a divisor.
/// Otherwise each value of 5 KB would take 8 KB of the file.
const EMPTY_SHARE: usize = 16;
/// A leaf grows at most to this size, unless it has only one entry.
const LEAF_BYTES_MAX: usize = EMPTY_SHARE * PAGE_BYTES;

/// The number of the page with the list of free pages. In a new file this list is empty.
const FREE_LIST_PAGE: u64 = 2;

/// The number of the root page, and the total number of pages. The file stores both numbers at its
/// start, but the writer knows them only after the last entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The size of the file in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Writes a database as a stream.
///
/// Writing takes two passes. In each pass, give all entries to a new writer:
///
/// 1. The first writer only computes the [`Layout`]. Create it with [`io::sink`](std::io::sink) and
///    the default layout.
/// 2. The second writer writes the file. Create it with the computed layout.
#[derive(Debug)]
pub struct Writer<W> {
    pages: Pages<W>,
    layout: Layout,
    /// The entries of the root tree: the names and records of the finished buckets.
    buckets: Vec<(Vec<u8>, Vec<u8>)>,
    current: Option<(Vec<u8>, Tree)>,
}

impl<W: Write> Writer<W> {
    /// Starts to write a new database to `out`.
    ///
    /// # Errors
    /// I/O errors of `out`.
    pub fn new(out: W, layout: Layout) -> Result<Self, Error> {
        let mut pages = Pages { out, next: 0 };
        for transaction in 0..2 {
            let meta = Meta {
                page_bytes: PAGE_BYTES as u32,
                root: layout.root,
                free_list: FREE_LIST_PAGE,
                pages: layout.pages,
                transaction,
            };
            pages.write(&[&meta.encode()])?;
        }
        let free_list = Header { id: FREE_LIST_PAGE, kind: FREE_LIST, count: 0, overflow: 0 };
        pages.write(&[&free_list.encode()])?;
        Ok(Self { pages, layout, buckets: Vec::new(), current: None })
    }

    /// Starts a bucket. All entries that follow belong to this bucket, until the next call of this
    /// function. The names of the buckets must ascend.
    ///
    /// # Errors
    /// [`Error::Unsorted`], [`Error::Size`], and errors of the output.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.end_bucket()?;
        if self.buckets.last().is_some_and(|(last, _)| last.as_slice() >= name) {
            return Err(Error::Unsorted);
        }
        check_size(name, &[])?;
        self.current = Some((name.to_vec(), Tree::new()));
        Ok(())
    }

    /// Adds an entry to the current bucket. Keys must ascend.
    ///
    /// # Errors
    /// [`Error::Unsorted`], [`Error::Size`], and errors of the output.
    ///
    /// # Panics
    /// If there is no bucket yet.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        check_size(key, value)?;
        let (_, tree) = self.current.as_mut().expect("an entry needs a bucket");
        tree.put(&mut self.pages, key, value, 0)
    }

    /// Writes the rest of the database. Returns its layout.
    ///
    /// # Errors
    /// [`Error::Changed`] if the layout differs from the layout of the first pass. Also fails if an
    /// I/O error occurs.
    pub fn finish(mut self) -> Result<Layout, Error> {
        self.end_bucket()?;
        let mut tree = Tree::new();
        for (name, record) in &self.buckets {
            tree.put(&mut self.pages, name, record, IS_BUCKET)?;
        }
        let root = tree.finish(&mut self.pages)?;
        let layout = Layout { root, pages: self.pages.next };
        if self.layout != Layout::default() && self.layout != layout {
            return Err(Error::Changed);
        }
        self.pages.out.flush()?;
        Ok(layout)
    }

    fn end_bucket(&mut self) -> Result<(), Error> {
        if let Some((name, tree)) = self.current.take() {
            // A record with root page 0 marks an inline bucket. The bucket's only page follows the
            // record in the same entry.
            let mut record = vec![0; BUCKET_BYTES];
            if let Some(leaf) = tree.small() {
                record.extend(leaf.head(0, 0));
                record.extend(leaf.data());
            } else {
                let root = tree.finish(&mut self.pages)?;
                record[..8].copy_from_slice(&root.to_le_bytes());
            }
            self.buckets.push((name, record));
        }
        Ok(())
    }
}

fn check_size(key: &[u8], value: &[u8]) -> Result<(), Error> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
        return Err(Error::Size { key: key.len(), value: value.len() });
    }
    Ok(())
}

/// Writes whole pages to the output.
#[derive(Debug)]
struct Pages<W> {
    out: W,
    next: u64,
}

impl<W: Write> Pages<W> {
    /// Writes the parts, and fills the rest of the page with zeros.
    fn write(&mut self, parts: &[&[u8]]) -> Result<(), Error> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let pages = length.div_ceil(PAGE_BYTES);
        for part in parts {
            self.out.write_all(part)?;
        }
        self.out.write_all(&[0; PAGE_BYTES][..pages * PAGE_BYTES - length])?;
        self.next += pages as u64;
        Ok(())
    }

    /// Writes a node and returns its page number.
    fn write_node(&mut self, node: &Node) -> Result<u64, Error> {
        let id = self.next;
        let overflow = node.size_bytes().div_ceil(PAGE_BYTES) - 1;
        self.write(&[&node.head(id, overflow as u32), node.data()])?;
        Ok(id)
    }
}

/// A tree that is being written.
#[derive(Debug)]
struct Tree {
    /// The levels of the tree. The first level contains the leaves.
    levels: Vec<Level>,
    last: Vec<u8>,
}

/// One level of a tree. Contains only the nodes that are still in memory.
#[derive(Debug)]
struct Level {
    /// The last full node. It stays in memory until the next node, `filling`, is full too.
    ///
    /// bbolt needs at least two children in each branch. So if `filling` has only one child when
    /// the tree is finished, the writer moves that child into `full`.
    full: Option<Node>,
    filling: Node,
}

impl Level {
    fn new(is_leaf: bool) -> Self {
        Self { full: None, filling: Node::new(is_leaf) }
    }

    /// Whether `filling` takes another element, which needs this many bytes.
    fn has_room(&self, is_leaf: bool, element_bytes: usize) -> bool {
        let used_bytes = self.filling.size_bytes();
        let grown_bytes = used_bytes + element_bytes;
        if !is_leaf {
            return grown_bytes <= PAGE_BYTES || self.filling.count() < 2;
        }
        let pages_bytes = used_bytes.next_multiple_of(PAGE_BYTES);
        let is_sparse = pages_bytes - used_bytes > pages_bytes / EMPTY_SHARE;
        let limit_bytes = if is_sparse { LEAF_BYTES_MAX } else { LEAF_BYTES_MAX.min(pages_bytes) };
        self.filling.count() == 0 || grown_bytes <= limit_bytes
    }
}

impl Tree {
    fn new() -> Self {
        Self { levels: vec![Level::new(true)], last: Vec::new() }
    }

    fn put<W: Write>(
        &mut self,
        pages: &mut Pages<W>,
        key: &[u8],
        value: &[u8],
        flags: u32,
    ) -> Result<(), Error> {
        if self.last.as_slice() >= key {
            return Err(Error::Unsorted);
        }
        self.last.clear();
        self.last.extend_from_slice(key);
        self.add(pages, 0, key, value, flags.into())
    }

    /// Adds an element to a level. If `filling` has no room for the element, the writer writes
    /// `full` to the file. Then `filling` takes the place of `full`, and the element goes into a
    /// new node.
    fn add<W: Write>(
        &mut self,
        pages: &mut Pages<W>,
        at: usize,
        key: &[u8],
        value: &[u8],
        number: u64,
    ) -> Result<(), Error> {
        let is_leaf = at == 0;
        if at == self.levels.len() {
            self.levels.push(Level::new(false));
        }
        let level = &mut self.levels[at];
        let mut written = None;
        if !level.has_room(is_leaf, ELEMENT_BYTES + key.len() + value.len()) {
            let full = std::mem::replace(&mut level.filling, Node::new(is_leaf));
            written = level.full.replace(full);
        }
        level.filling.add(key, value, number);
        match written {
            Some(node) => self.write(pages, at, &node),
            None => Ok(()),
        }
    }

    /// Writes a node and adds it to its parent.
    fn write<W: Write>(
        &mut self,
        pages: &mut Pages<W>,
        at: usize,
        node: &Node,
    ) -> Result<(), Error> {
        let id = pages.write_node(node)?;
        self.add(pages, at + 1, node.first_key(), &[], id)
    }

    /// The only leaf of the tree, if it is small enough to be stored in the bucket's entry.
    fn small(&self) -> Option<&Node> {
        let [Level { full: None, filling }] = &self.levels[..] else { return None };
        (filling.size_bytes() <= INLINE_BYTES_MAX).then_some(filling)
    }

    /// Writes the remaining nodes. Returns the root page.
    fn finish<W: Write>(mut self, pages: &mut Pages<W>) -> Result<u64, Error> {
        let mut at = 0;
        loop {
            let level = &mut self.levels[at];
            let mut last = std::mem::replace(&mut level.filling, Node::new(at == 0));
            let mut full = level.full.take();
            if at > 0
                && last.count() == 1
                && let Some(mut longer) = full.take()
            {
                longer.append(last);
                last = longer;
            }
            if full.is_none() && at + 1 == self.levels.len() {
                return pages.write_node(&last);
            }
            for node in full.into_iter().chain([last]) {
                self.write(pages, at, &node)?;
            }
            at += 1;
        }
    }
}
