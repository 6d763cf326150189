//! Lists keys like the files of a folder. For example, the list of the prefix `a/` shows the keys
//! `a/b/1` and `a/b/2` as one row: the folder `a/b/`.

use bytes::Bytes;
use conclave_api::end_of_prefix;

use super::{Excerpt, READ_BYTES_MAX};
use crate::{
    command::KvError,
    interval::Interval,
    pages::{Query, View},
    reader::Reader,
};

/// Maximum number of keys that one read returns. If a read finds a folder, the next read asks for
/// only one key. This key is probably in a folder too, and the list needs only the first key of
/// each folder.
const KEYS_MAX: usize = 256;

/// A request for one page of a list of keys and folders.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Only keys that begin with these bytes are listed.
    pub prefix: Bytes,
    /// The bytes that end the name of a folder. If this is empty, there are no folders.
    pub separator: Bytes,
    /// The key at which the list begins. If this field is empty, the list begins at the first key.
    pub from: Bytes,
    /// Maximum number of rows.
    pub rows_max: usize,
    /// Maximum number of bytes that the list shows of each value.
    pub excerpt_bytes_max: usize,
}

/// All keys that begin with the same bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The bytes with which all keys of the folder begin. The name ends with the separator.
    pub name: Bytes,
    /// The number of keys.
    pub keys: u64,
}

/// One row of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// Several keys that begin with the same name.
    Folder(Folder),
    /// One key.
    Key(Excerpt),
}

/// One page of a list of keys and folders, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// The rows.
    pub rows: Vec<Row>,
    /// The key at which the next page begins. `None` if there are no further rows.
    pub next: Option<Bytes>,
}

impl Listing {
    /// The name of the folder that contains a key.
    fn folder_of(&self, key: &Bytes) -> Option<Bytes> {
        if self.separator.is_empty() {
            return None;
        }
        let mut names = key[self.prefix.len()..].windows(self.separator.len());
        let at = names.position(|bytes| bytes == self.separator)?;
        Some(Bytes::copy_from_slice(&key[..self.prefix.len() + at + self.separator.len()]))
    }
}

impl Reader {
    /// Lists keys at one revision. Counts the keys of each listed folder, so this can take long in
    /// a large store.
    ///
    /// # Errors
    /// `Compacted` if the view can no longer be read, and errors of the engine.
    pub fn list(&self, listing: &Listing, view: View) -> Result<Rows, KvError> {
        let whole = Interval::new(&listing.prefix, &end_of_prefix(&listing.prefix));
        let mut next = Some(listing.from.clone().max(listing.prefix.clone()));
        let (mut rows, mut read_bytes, mut keys_max) = (Vec::new(), 0, 1);
        while let Some(from) = next.take() {
            if rows.len() >= listing.rows_max || read_bytes >= READ_BYTES_MAX {
                return Ok(Rows { rows, next: Some(from) });
            }
            let count = keys_max.min(listing.rows_max - rows.len());
            let page = self.shared.page(&whole.rest(from), &Query::keys(view), count)?;
            next = page.resume;
            keys_max = (2 * keys_max).min(KEYS_MAX);
            for kv in page.kvs {
                if let Some(name) = listing.folder_of(&kv.key) {
                    let end = end_of_prefix(&name);
                    let keys = self.shared.count(&Interval::new(&name, &end), view)?;
                    let keys = u64::try_from(keys).unwrap_or_default();
                    rows.push(Row::Folder(Folder { name, keys }));
                    next = (end[..] != [0]).then_some(end);
                    keys_max = 1;
                    break;
                }
                if read_bytes >= READ_BYTES_MAX {
                    next = Some(kv.key);
                    break;
                }
                let Some(kv) = self.shared.get(&kv.key, &Query::pairs(view))? else { continue };
                read_bytes += kv.value.len();
                rows.push(Row::Key(Excerpt::new(kv, listing.excerpt_bytes_max)));
            }
        }
        Ok(Rows { rows, next: None })
    }
}
