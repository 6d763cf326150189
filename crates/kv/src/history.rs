//! Stores which keys changed in each revision, for readers that need the history in revision order.
//!
//! The state engine stores the *generations* (the versions of the keys) ordered by key. So each
//! checkpoint also writes *blocks*: lists of the changed keys in the order of the changes. A reader
//! scans the blocks, starting at a given revision. It then looks up only the generations that it
//! needs.
//!
//! ```text
//! key    `h`, revision (8 bytes, big-endian) and operation index (4 bytes, big-endian) of the first change
//! value  for each change: revisions since the previous change << 1 | 1 if it is a deletion,
//!        length of the prefix shared with the previous key, length of the rest, the rest
//! ```
//! Numbers are LEB128 varints. A block ends as soon as its length reaches [`BLOCK_BYTES`], even in
//! the middle of a revision. A new checkpoint continues the last block of the previous checkpoint.
//! So the blocks depend only on the changes, not on when each replica took its checkpoints. If a
//! key changes several times in one revision, the block contains only the last change, because the
//! engine stores only that change.
//!
//! A block's *links* name the revision of the value that each change has replaced. A reader finds
//! that value with one lookup. Without a link, it must search each run of the engine.
//!
//! ```text
//! key    the block's key, with `i` in place of `h`
//! value  for each change: revisions since the replaced value, or 0. Zeros at the end are left out
//! ```
//! Links need no feature level, because each may be missing, and older versions ignore them.
//!
//! A compaction makes blocks obsolete if all their changes are older than the compaction revision.
//! Each checkpoint removes some of the obsolete blocks, oldest first.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Bound,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_storage::{StateError, StateStore};
use prost::encoding::{decode_varint, encode_varint};

use crate::{changes::PageSize, head::HeadEntry, keymap::common_bytes, layout::damaged};

/// The first byte of every block's key.
pub(crate) const HISTORY: u8 = b'h';
const LINKS: u8 = b'i';
/// Length in bytes at which a block is complete. New changes go into the last block until it
/// reaches this length.
const BLOCK_BYTES: usize = 1 << 10;
/// Maximum number of blocks that one checkpoint removes.
pub(crate) const REMOVED_MAX: usize = 16 << 10;
/// Estimated memory of a [`Name`] in addition to its key.
const NAME_COST_BYTES: usize = 64;

/// One change, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) revision: i64,
    pub(crate) key: Bytes,
    pub(crate) is_deletion: bool,
    /// See [`HeadEntry::replaced`].
    pub(crate) replaced: i64,
}

fn block_key(revision: i64, index: u32) -> Bytes {
    let mut key = BytesMut::with_capacity(13);
    key.put_u8(HISTORY);
    key.put_i64(revision);
    key.put_u32(index);
    key.freeze()
}

fn links_key(block_key: &[u8]) -> Bytes {
    [&[LINKS], &block_key[1..]].concat().into()
}

fn split_block_key(key: &[u8]) -> Result<(i64, u32), StateError> {
    match key.split_first() {
        Some((&HISTORY, mut rest)) if rest.len() == 12 => Ok((rest.get_i64(), rest.get_u32())),
        _ => Err(damaged("a history block has an invalid key")),
    }
}

/// The last block of the history, which still has room for changes.
#[derive(Clone, Debug)]
pub(crate) struct OpenBlock {
    key: Bytes,
    block: Bytes,
    /// The encoded links, with the zeros at the end.
    links: Vec<u8>,
    /// The revision of the last change.
    revision: i64,
    before: Vec<u8>,
}

/// Reads the last block of the history if it has room for more changes. Returns an error if the
/// block contains a change above revision `newest`.
pub(crate) fn open_block(
    store: &dyn StateStore,
    newest: i64,
) -> Result<Option<OpenBlock>, StateError> {
    let mut last = store.scan(Bound::Included(&[HISTORY]), Bound::Excluded(&[HISTORY + 1]), true);
    let Some((key, block)) = last.next().transpose()? else { return Ok(None) };
    if block.len() >= BLOCK_BYTES {
        return Ok(None);
    }
    let (mut names, mut links) = (Names::read(store, &key, block.clone())?, Vec::new());
    while names.step()?.is_some() {
        encode_varint(names.link, &mut links);
    }
    if !(0..=newest).contains(&names.revision) {
        return Err(damaged("a history block contains a revision above the newest one"));
    }
    Ok(Some(OpenBlock { key, block, links, revision: names.revision, before: names.before }))
}

/// Iterates in order over the blocks that a checkpoint writes, and then over the changes of links.
pub(crate) struct Blocks<'a> {
    open: Option<OpenBlock>,
    entries: &'a [HeadEntry],
    /// The indexes of the entries to skip. An entry is skipped if a later entry has the same
    /// revision and key.
    superseded: BTreeSet<u32>,
    at: usize,
    links: VecDeque<(Bytes, Option<Bytes>)>,
}

impl<'a> Blocks<'a> {
    /// `removed` has the keys of the blocks that the checkpoint removes.
    pub(crate) fn new(
        open: Option<OpenBlock>,
        entries: &'a [HeadEntry],
        superseded: BTreeSet<u32>,
        removed: &[Bytes],
    ) -> Self {
        let links = removed.iter().map(|key| (links_key(key), None)).collect();
        Self { open, entries, superseded, at: 0, links }
    }

    fn entry(&mut self) -> Option<&'a HeadEntry> {
        while self.superseded.contains(&(self.at as u32)) {
            self.at += 1;
        }
        let entry = self.entries.get(self.at);
        self.at += 1;
        entry
    }
}

impl Iterator for Blocks<'_> {
    type Item = (Bytes, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        let Some(first) = self.entry() else { return self.links.pop_front() };
        let open = self.open.take();
        let mut links = open.as_ref().map_or_else(Vec::new, |open| open.links.clone());
        let mut block = open.as_ref().map_or_else(BytesMut::new, |open| open.block.as_ref().into());
        let (mut revision, mut before): (i64, &[u8]) = open
            .as_ref()
            .map_or((first.numbers.modified, &[]), |open| (open.revision, &open.before));
        let mut next = Some(first);
        while let Some(entry) = next {
            let key = entry.key();
            let gap = (entry.numbers.modified - revision).cast_unsigned();
            encode_varint(gap << 1 | u64::from(entry.numbers.is_deletion()), &mut block);
            let shared = common_bytes(before, key);
            encode_varint(shared as u64, &mut block);
            encode_varint((key.len() - shared) as u64, &mut block);
            block.put_slice(&key[shared..]);
            (revision, before) = (entry.numbers.modified, key);
            let is_linked = (1..revision).contains(&entry.replaced);
            encode_varint(
                if is_linked { revision.abs_diff(entry.replaced) } else { 0 },
                &mut links,
            );
            next = if block.len() < BLOCK_BYTES { self.entry() } else { None };
        }
        let key = open.as_ref().map_or_else(
            || block_key(first.numbers.modified, first.index),
            |open| open.key.clone(),
        );
        // The last byte of any other varint is not zero.
        while links.pop_if(|byte| *byte == 0).is_some() {}
        if !links.is_empty() {
            self.links.push_back((links_key(&key), Some(links.into())));
        }
        Some((key, Some(block.freeze())))
    }
}

/// Decodes the changes in a block.
struct Names {
    block: Bytes,
    links: Bytes,
    revision: i64,
    before: Vec<u8>,
    /// The link of the current change.
    link: u64,
}

impl Names {
    /// The links can be of a later checkpoint than `block`, which has only added to them.
    fn read(store: &dyn StateStore, key: &[u8], block: Bytes) -> Result<Self, StateError> {
        let (revision, _) = split_block_key(key)?;
        let links = store.get(&links_key(key))?.unwrap_or_default();
        Ok(Self { block, links, revision, before: Vec::new(), link: 0 })
    }

    fn name(&self, is_deletion: bool) -> Name {
        let Self { revision, link, .. } = *self;
        let replaced = if link == 0 { 0 } else { revision.saturating_sub_unsigned(link).max(0) };
        Name { revision, key: Bytes::copy_from_slice(&self.before), is_deletion, replaced }
    }

    /// Moves to the next change. Returns the revision of the change, and whether the change is a
    /// deletion. Afterwards, `before` contains the key of the change.
    fn step(&mut self) -> Result<Option<(i64, bool)>, StateError> {
        if self.block.is_empty() {
            return Ok(None);
        }
        let cut_off = || damaged("a history block is truncated");
        let mut number = || decode_varint(&mut self.block).map_err(|_| cut_off());
        let (gap, shared, rest) = (number()?, number()?, number()?);
        let (shared, rest) = (
            usize::try_from(shared).map_err(|_| cut_off())?,
            usize::try_from(rest).map_err(|_| cut_off())?,
        );
        if shared > self.before.len() || rest > self.block.len() {
            return Err(cut_off());
        }
        self.before.truncate(shared);
        self.before.extend_from_slice(&self.block[..rest]);
        self.block.advance(rest);
        self.link = match self.links.is_empty() {
            true => 0,
            false => decode_varint(&mut self.links).map_err(|_| cut_off())?,
        };
        let passed = i64::try_from(gap >> 1).ok().and_then(|gap| self.revision.checked_add(gap));
        self.revision =
            passed.ok_or_else(|| damaged("a revision in a history block is out of range"))?;
        Ok(Some((self.revision, gap & 1 == 1)))
    }
}

/// Reads the changes of the revisions `from..to`, in order. Also returns the last revision that the
/// result covers.
///
/// The result contains only whole revisions. After the call, the caller must check that no
/// compaction has removed changes during the read.
pub(crate) fn names(
    store: &dyn StateStore,
    from: i64,
    to: i64,
    size: PageSize,
) -> Result<(Vec<Name>, i64), StateError> {
    let start = first_block(store, from)?;
    let mut found: Vec<Name> = Vec::new();
    let mut size_bytes = 0;
    for pair in store.scan(Bound::Included(&start), Bound::Excluded(&block_key(to, 0)), false) {
        let (key, block) = pair?;
        let mut names = Names::read(store, &key, block)?;
        while let Some((revision, is_deletion)) = names.step()? {
            if revision < from {
                continue;
            }
            if revision >= to {
                break;
            }
            if let Some(last) = found.last()
                && last.revision < revision
                && size_bytes >= size.bytes
            {
                return Ok((found, revision - 1));
            }
            if size_bytes > size.cut_bytes {
                found.retain(|name| name.revision < revision);
                return Ok((found, revision - 1));
            }
            size_bytes += names.before.len() + NAME_COST_BYTES;
            found.push(names.name(is_deletion));
        }
    }
    Ok((found, to - 1))
}

/// The key at which a scan for the changes of a revision starts. The last block that begins before
/// the revision can contain some of them.
fn first_block(store: &dyn StateStore, revision: i64) -> Result<Bytes, StateError> {
    let start = block_key(revision, 0);
    let mut before = store.scan(Bound::Included(&[HISTORY]), Bound::Excluded(&start), true);
    Ok(before.next().transpose()?.map_or(start, |(key, _)| key))
}

/// Reads about `bytes_max` bytes of the changes of one revision. If more follow, also returns the
/// key to pass as `block` in the next call.
pub(crate) fn names_of(
    store: &dyn StateStore,
    revision: i64,
    block: Option<Bytes>,
    bytes_max: usize,
) -> Result<(Vec<Name>, Option<Bytes>), StateError> {
    let start = block.map_or_else(|| first_block(store, revision), Ok)?;
    let end = block_key(revision + 1, 0);
    let (mut found, mut size_bytes) = (Vec::new(), 0);
    for pair in store.scan(Bound::Included(&start), Bound::Excluded(&end), false) {
        let (key, block) = pair?;
        if size_bytes > bytes_max {
            return Ok((found, Some(key)));
        }
        let mut names = Names::read(store, &key, block)?;
        while let Some((at, is_deletion)) = names.step()? {
            if at == revision {
                size_bytes += names.before.len() + NAME_COST_BYTES;
                found.push(names.name(is_deletion));
            }
        }
    }
    Ok((found, None))
}

/// Finds blocks whose changes are all older than `compacted`. Returns the keys of at most
/// [`REMOVED_MAX`] such blocks, oldest first. Also returns the revision to pass as `from` in the
/// next call.
pub(crate) fn superfluous(
    store: &dyn StateStore,
    from: i64,
    compacted: i64,
) -> Result<(Vec<Bytes>, i64), StateError> {
    let mut removed = Vec::new();
    // Return early if there is nothing to remove. This also covers a store that was never
    // compacted, where `compacted` is -1. Block keys store revisions as unsigned numbers, so -1
    // would count as the highest revision.
    if compacted <= from.max(0) {
        return Ok((removed, from));
    }
    let (first, end) = (block_key(from, 0), block_key(compacted, 1));
    let mut last: Option<(Bytes, i64)> = None;
    for pair in store.scan(Bound::Included(&first), Bound::Excluded(&end), false) {
        let (key, _) = pair?;
        let (revision, _) = split_block_key(&key)?;
        // Remove the previous block. The current block starts no later than the first operation of
        // the revision `compacted`. So all changes in the previous block are older than
        // `compacted`.
        removed.extend(last.replace((key, revision)).map(|(key, _)| key));
        if removed.len() == REMOVED_MAX {
            break;
        }
    }
    let left = last.filter(|_| !removed.is_empty()).map_or(from, |(_, revision)| revision);
    Ok((removed, left))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use conclave_consensus::GroupId;
    use conclave_storage::{Checkpoint, MemoryEngine, StateEngine};

    use super::*;
    use crate::{head::NOWHERE, layout::Numbers};

    fn entry(revision: i64, index: u32, key: &str, is_deletion: bool) -> HeadEntry {
        let numbers =
            Numbers { modified: revision, version: i64::from(!is_deletion), ..Numbers::default() };
        HeadEntry {
            payload: Arc::from(key.as_bytes()),
            key_bytes: key.len() as u32,
            index,
            numbers,
            previous: NOWHERE,
            replaced: if revision % 7 < 3 { 0 } else { revision / 2 },
        }
    }

    fn name(entry: &HeadEntry) -> Name {
        Name {
            revision: entry.numbers.modified,
            key: Bytes::copy_from_slice(entry.key()),
            is_deletion: entry.numbers.is_deletion(),
            replaced: entry.replaced,
        }
    }

    /// The changes of revisions 2 to 4001. A revision that is a multiple of 100 has 1,000 changes,
    /// any other multiple of 10 has three, and all other revisions have one.
    fn entries() -> Vec<HeadEntry> {
        let width = |revision| match revision {
            revision if revision % 100 == 0 => 1000,
            revision if revision % 10 == 0 => 3,
            _ => 1,
        };
        (2..=4001)
            .flat_map(|revision| (0..width(revision)).map(move |index| (revision, index)))
            .map(|(revision, index)| {
                entry(
                    revision,
                    index,
                    &format!("/registry/pods/{:05}/{index}", revision * 7919 % 4001),
                    index % 3 == 2,
                )
            })
            .collect()
    }

    fn store_of(entries: &[HeadEntry]) -> Arc<dyn StateStore> {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        add(&*store, entries);
        store
    }

    fn add(store: &dyn StateStore, entries: &[HeadEntry]) {
        let checkpoint =
            Checkpoint { meta: conclave_consensus::SnapshotMeta::default(), record: Bytes::new() };
        let open = open_block(store, i64::MAX).unwrap();
        store.ingest(checkpoint, &mut Blocks::new(open, entries, BTreeSet::new(), &[])).unwrap();
    }

    #[test]
    fn links_keep_their_places_after_a_version_without_links_has_continued_the_block() {
        let entries = Vec::from_iter([4, 5, 6].map(|revision| entry(revision, 0, "key", false)));
        let store = store_of(&entries[..1]);
        let older = Blocks::new(open_block(&*store, 9).unwrap(), &entries[1..2], [].into(), &[]);
        store.ingest(store.checkpoint().unwrap(), &mut older.take(1)).unwrap();
        add(&*store, &entries[2..]);
        let (names, _) = names(&*store, 0, 9, usize::MAX.into()).unwrap();
        assert_eq!(Vec::from_iter(names.iter().map(|name| name.replaced)), [2, 0, 3]);
    }

    #[test]
    fn blocks_do_not_depend_on_the_times_of_checkpoints() {
        let entries = entries();
        let whole = store_of(&entries);
        for step in [1, 7, 4000] {
            let parts = MemoryEngine::new().store(GroupId(1), 0).unwrap();
            let mut rest = &entries[..];
            while let Some(last) = rest.get(step.min(rest.len()) - 1) {
                let revision = last.numbers.modified;
                let (part, behind) =
                    rest.split_at(rest.partition_point(|entry| entry.numbers.modified <= revision));
                add(&*parts, part);
                rest = behind;
                if rest.is_empty() {
                    break;
                }
            }
            let all = |store: &dyn StateStore| {
                let pairs = store.scan(Bound::Unbounded, Bound::Unbounded, false);
                pairs.collect::<Result<Vec<_>, _>>().unwrap()
            };
            assert_eq!(all(&*parts), all(&*whole), "checkpoints of {step}");
        }
    }

    #[test]
    fn every_range_of_revisions_has_its_changes_in_order() {
        let entries = entries();
        let store = store_of(&entries);
        let all: Vec<Name> = entries.iter().map(name).collect();
        for (from, to) in [
            (0, 9000),
            (2, 4002),
            (3, 4001),
            (700, 701),
            (701, 702),
            (1999, 2001),
            (4001, 4002),
            (4002, 5000),
        ] {
            let expected: Vec<Name> =
                all.iter().filter(|name| (from..to).contains(&name.revision)).cloned().collect();
            assert_eq!(
                names(&*store, from, to, usize::MAX.into()).unwrap(),
                (expected, to - 1),
                "{from}..{to}"
            );
        }
    }

    #[test]
    fn pages_contain_whole_revisions_without_gaps() {
        let entries = entries();
        let store = store_of(&entries);
        let (mut from, mut joined, mut pages) = (1, Vec::new(), 0);
        while from < 4002 {
            let (page, through) = names(&*store, from, 4002, 10_000.into()).unwrap();
            assert!(
                page.iter().all(|name| (from..=through).contains(&name.revision))
                    && through >= from
            );
            joined.extend(page);
            (from, pages) = (through + 1, pages + 1);
        }
        assert_eq!(joined, entries.iter().map(name).collect::<Vec<_>>());
        assert!(pages > 30, "{pages} pages");
    }

    #[test]
    fn only_blocks_of_compacted_revisions_are_removed() {
        let entries = entries();
        for compacted in [-1, 0, 1, 2, 3, 600, 601, 2000, 4001, 4002] {
            let store = store_of(&entries);
            let (removed, left) = superfluous(&*store, 0, compacted).unwrap();
            assert!(left <= compacted.max(0), "{left}");
            let checkpoint = Checkpoint {
                meta: conclave_consensus::SnapshotMeta::default(),
                record: Bytes::new(),
            };
            store.ingest(checkpoint, &mut removed.iter().map(|key| (key.clone(), None))).unwrap();
            let expected: Vec<Name> =
                entries.iter().map(name).filter(|name| name.revision >= compacted).collect();
            let found = names(&*store, compacted.max(0), 4002, usize::MAX.into()).unwrap().0;
            assert_eq!(found, expected, "{compacted}");
            assert!(compacted < 600 || !removed.is_empty());
        }
    }

    #[test]
    fn invalid_blocks_are_reported_as_damage() {
        assert!(split_block_key(b"h1234567").is_err() && split_block_key(b"").is_err());
        let (store, key) = (store_of(&[]), block_key(7, 0));
        for block in [
            &b"\x02"[..],
            b"\x02\x00\x05abc",
            b"\x02\x03\x01a",
            b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x01a",
            b"\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01a",
        ] {
            let mut names = Names::read(&*store, &key, Bytes::copy_from_slice(block)).unwrap();
            let outcome = names.step();
            assert!(
                outcome.is_err() || matches!(outcome, Ok(Some(_)) if block.len() > 9),
                "{block:?}"
            );
        }
    }
}
