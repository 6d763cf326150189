//! Reads the keys of a cluster in order, in pages of a limited size.

use bytes::Bytes;
use conclave_client::{Client, Error, Get, KeyValue, Keys, Revision};

use super::stop::is_too_large;
use super::target::RECORD;

/// Approximate total size of the keys and values in a page, in bytes.
const PAGE_BYTES: usize = 4 << 20;
/// Maximum number of keys in a page. The server reads a whole page into its memory, and a value can
/// be as large as 1.5 MiB. Clients of Kubernetes use the same maximum.
const PAGE_KEYS_MAX: usize = 10_000;
/// Number of keys in the first page. This number is small, because the sizes of the values are not
/// known yet.
const PAGE_KEYS_FIRST: usize = 16;

/// The keys in one key range of the store.
pub(super) struct Page {
    /// The start of the key range that this page covers.
    pub(super) from: Bytes,
    /// The end of the key range that this page covers, exclusive. `None` if the range has no end.
    pub(super) to: Option<Bytes>,
    pub(super) kvs: Vec<KeyValue>,
    /// The store's newest revision when the page was read.
    pub(super) revision: Revision,
    /// Number of keys in this page and in all later pages.
    pub(super) count: i64,
}

/// Reads pages. The next page begins where the previous page ended.
pub(super) struct Pages<'a> {
    client: &'a Client,
    prefix: Option<&'a str>,
    /// The revision at which all pages are read. 0 means the newest revision at the time of each
    /// read.
    revision: Revision,
    /// The start of the next page. `None` after the last page.
    next: Option<Bytes>,
    to: Option<Bytes>,
    keys_max: usize,
}

impl<'a> Pages<'a> {
    /// Creates a reader for all keys with this prefix.
    pub(super) fn all(client: &'a Client, prefix: &'a str, revision: Revision) -> Self {
        // No key is empty, so one zero byte is the smallest possible key.
        let first = if prefix.is_empty() { "\0" } else { prefix };
        let next = Some(Bytes::copy_from_slice(first.as_bytes()));
        // No byte of a UTF-8 text is 0xff, so this addition does not overflow.
        let end = |(last, rest): (&u8, &[u8])| [rest, &[last + 1]].concat().into();
        let to = prefix.as_bytes().split_last().map(end);
        Self { client, prefix: Some(prefix), revision, next, to, keys_max: PAGE_KEYS_FIRST }
    }

    /// Creates a reader for all keys, including the position record of an import.
    pub(super) fn whole(client: &'a Client, revision: Revision) -> Self {
        Self { prefix: None, ..Self::all(client, "", revision) }
    }

    /// Skips the keys up to `key`.
    pub(super) fn after(self, key: &[u8]) -> Self {
        Self { next: Some(after(key)), ..self }
    }

    /// Creates a reader for the key range of `page` in another cluster, at the newest revision of
    /// that cluster.
    pub(super) fn beside(page: &Page, client: &'a Client, prefix: &'a str) -> Self {
        Self {
            client,
            prefix: Some(prefix),
            revision: Revision(0),
            next: Some(page.from.clone()),
            to: page.to.clone(),
            // Usually both clusters have the same keys, so one page of the same size is enough.
            keys_max: page.kvs.len().max(PAGE_KEYS_FIRST),
        }
    }

    /// The next page, or `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<Page>, Error> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let keys = match &self.to {
            Some(to) => Keys::between(from.clone(), to.clone()),
            None => Keys::starting_at(from.clone()),
        };
        let found = loop {
            let limit = u32::try_from(self.keys_max).unwrap_or(u32::MAX);
            let get = Get::new(keys.clone()).at(self.revision).limit(limit);
            match self.client.read(get).await {
                Err(error) if is_too_large(&error) && self.keys_max > 1 => self.keys_max /= 2,
                found => break found?,
            }
        };
        let size: usize = found.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let fitting = found.kvs.len() * PAGE_BYTES / size.max(1);
        self.keys_max = fitting.clamp(1, (2 * self.keys_max).min(PAGE_KEYS_MAX));
        let last = found.kvs.last().map(|kv| &kv.key);
        self.next = last.filter(|_| found.more).map(|key| after(key));
        let mut kvs = found.kvs;
        kvs.retain(|kv| is_copied(&kv.key, self.prefix));
        Ok(Some(Page {
            from,
            to: self.next.clone().or_else(|| self.to.clone()),
            kvs,
            revision: found.revision,
            count: found.count,
        }))
    }
}

/// The smallest key that is greater than `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Whether an import of `prefix` copies this key. With `None`, every key is copied.
pub(super) fn is_copied(key: &[u8], prefix: Option<&str>) -> bool {
    prefix.is_none_or(|prefix| key.starts_with(prefix.as_bytes()) && key != RECORD.as_bytes())
}
