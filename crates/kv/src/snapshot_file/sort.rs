//! Sorts any amount of data with bounded memory.
//!
//! An export must sort all changes, because Conclave stores them by key and etcd stores them by
//! revision. If the changes do not fit into memory, the sorter writes them to the disk in sorted
//! batches, called *runs*. It then merges the runs.
//!
//! A run has the heads of all its records, and then their values. The layout of etcd's file depends
//! only on the heads, so only the last pass reads the values.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
};

use super::schema::ChangeKey;

/// A file for data that does not fit into memory.
pub trait Scratch: Read + Write + Seek + Send {}

impl<T: Read + Write + Seek + Send> Scratch for T {}

/// Maximum size of the data in memory, in bytes. If there is more data, the sorter writes sorted
/// runs to the disk.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// The sorter reads a sorted run from the disk in blocks of this many bytes.
const READ_BYTES: usize = 64 << 10;
/// The length of a record's head in a sorted run. The head contains the key and the length of the
/// value.
const HEAD_BYTES: usize = size_of::<ChangeKey>() + 4;

/// Collects entries in any order.
pub(super) struct Sorter<'a> {
    memory_bytes_max: usize,
    create: &'a mut dyn FnMut() -> io::Result<Box<dyn Scratch>>,
    sorted: Sorted,
}

/// The sorted entries. They can be visited several times.
#[derive(Default)]
pub(super) struct Sorted {
    scratch: Option<Box<dyn Scratch>>,
    /// Where the scratch file has the heads and the values of each run.
    runs: Vec<[Range<u64>; 2]>,
    /// The entries that are in memory, and not in a sorted run on the disk.
    records: Vec<Record>,
    values: Vec<u8>,
}

struct Record {
    key: ChangeKey,
    at: usize,
    length: u32,
}

impl<'a> Sorter<'a> {
    /// Creates a sorter. The sorter calls `create` at most once, and only if the data does not fit
    /// into memory.
    pub(super) fn new(create: &'a mut dyn FnMut() -> io::Result<Box<dyn Scratch>>) -> Self {
        Self { memory_bytes_max: MEMORY_BYTES_MAX, create, sorted: Sorted::default() }
    }

    /// Adds an entry. The closure `write` must append the entry's value to the buffer that it
    /// receives.
    pub(super) fn add(
        &mut self,
        key: ChangeKey,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        let sorted = &mut self.sorted;
        let at = sorted.values.len();
        write(&mut sorted.values);
        let length = u32::try_from(sorted.values.len() - at).map_err(|_| too_large())?;
        sorted.records.push(Record { key, at, length });
        if sorted.values.len() + sorted.records.len() * size_of::<Record>() < self.memory_bytes_max
        {
            return Ok(());
        }
        if sorted.scratch.is_none() {
            sorted.scratch = Some((self.create)()?);
        }
        sorted.spill()
    }

    pub(super) fn finish(mut self) -> Sorted {
        self.sorted.records.sort_unstable_by_key(|record| record.key);
        self.sorted
    }
}

fn too_large() -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, "a value is too large for a snapshot")
}

impl Sorted {
    /// Writes the entries in memory to the scratch file, as a sorted run.
    fn spill(&mut self) -> io::Result<()> {
        let Some(scratch) = &mut self.scratch else { return Ok(()) };
        self.records.sort_unstable_by_key(|record| record.key);
        let mut out = io::BufWriter::with_capacity(READ_BYTES, scratch);
        for Record { key, length, .. } in &self.records {
            out.write_all(&key.0)?;
            out.write_all(&length.to_le_bytes())?;
        }
        for Record { at, length, .. } in &self.records {
            out.write_all(&self.values[*at..][..*length as usize])?;
        }
        out.flush()?;
        let heads = self.runs.last().map_or(0, |[_, values]| values.end);
        let values = heads + (self.records.len() * HEAD_BYTES) as u64;
        self.runs.push([heads..values, values..values + self.values.len() as u64]);
        self.records.clear();
        self.values.clear();
        Ok(())
    }

    /// Passes all entries to `each`, in order.
    pub(super) fn visit<E, F>(&mut self, values: Values, mut each: F) -> Result<(), E>
    where
        E: From<io::Error>,
        F: FnMut(&ChangeKey, &[u8]) -> Result<(), E>,
    {
        let value_of = |record: &Record| &self.values[record.at..][..record.length as usize];
        let mut in_memory = self.records.iter().peekable();
        let mut runs = Vec::from_iter(self.runs.iter().map(|run| run.clone().map(Section::new)));
        if let Some(scratch) = &mut self.scratch {
            let (mut next, mut zeros) = (BinaryHeap::new(), Vec::new());
            for (number, [heads, _]) in runs.iter_mut().enumerate() {
                next.extend(heads.head(scratch)?.map(|head| Reverse((head, number))));
            }
            while let Some(Reverse(((key, length), number))) = next.pop() {
                while let Some(record) = in_memory.next_if(|record| record.key < key) {
                    each(&record.key, value_of(record))?;
                }
                let [heads, stored] = &mut runs[number];
                match values {
                    Values::Real => each(&key, stored.take(length, scratch)?)?,
                    Values::Any => {
                        zeros.resize(length.max(zeros.len()), 0);
                        each(&key, &zeros[..length])?;
                    }
                }
                next.extend(heads.head(scratch)?.map(|head| Reverse((head, number))));
            }
        }
        in_memory.try_for_each(|record| each(&record.key, value_of(record)))
    }
}

/// What a visit needs of the values.
#[derive(Clone, Copy)]
pub(super) enum Values {
    Real,
    /// Only their lengths must be right.
    Any,
}

/// Reads the heads or the values of a run.
struct Section {
    /// The part of the file that is not in the buffer yet.
    unread: Range<u64>,
    buffer: Vec<u8>,
    /// The number of bytes in the buffer that were already taken.
    taken: usize,
}

impl Section {
    fn new(unread: Range<u64>) -> Self {
        Self { unread, buffer: Vec::new(), taken: 0 }
    }

    /// The next key, and the length of its value. Returns `None` at the end.
    fn head(&mut self, scratch: &mut dyn Scratch) -> io::Result<Option<(ChangeKey, usize)>> {
        if self.taken == self.buffer.len() && self.unread.is_empty() {
            return Ok(None);
        }
        let (key, length) = self.take(HEAD_BYTES, scratch)?.split_at(HEAD_BYTES - 4);
        let key = ChangeKey(key.try_into().expect("the head starts with a key"));
        let length = u32::from_le_bytes(length.try_into().expect("the head ends with a length"));
        Ok(Some((key, length as usize)))
    }

    /// The next `length` bytes.
    fn take(&mut self, length: usize, scratch: &mut dyn Scratch) -> io::Result<&[u8]> {
        let held = self.buffer.len() - self.taken;
        if held < length {
            self.buffer.copy_within(std::mem::take(&mut self.taken).., 0);
            let left = usize::try_from(self.unread.end - self.unread.start).unwrap_or(usize::MAX);
            self.buffer.resize(length.max(READ_BYTES).min(held.saturating_add(left)), 0);
            scratch.seek(SeekFrom::Start(self.unread.start))?;
            scratch.read_exact(&mut self.buffer[held..])?;
            self.unread.start += (self.buffer.len() - held) as u64;
        }
        self.taken += length;
        Ok(&self.buffer[self.taken - length..self.taken])
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn data_on_disk_and_in_memory_is_sorted_together() {
        for (count, memory_bytes_max) in [(0, 100), (3, 10_000), (5_000, 10_000), (5_000, 1 << 20)]
        {
            let mut created = 0;
            let mut create = || {
                created += 1;
                Ok(Box::new(Cursor::new(Vec::new())) as Box<dyn Scratch>)
            };
            let mut sorter = Sorter { memory_bytes_max, ..Sorter::new(&mut create) };
            // Every number below `count`, in a mixed order.
            for number in (0..count).map(|number| number * 7919 % count) {
                let key = ChangeKey::new(number / 3 + 1, (number % 3) as u32, number % 2 == 0);
                let value = vec![number as u8; (number % 500) as usize];
                sorter.add(key, |out| out.extend(value)).unwrap();
            }
            let mut sorted = sorter.finish();
            for values in [Values::Any, Values::Real, Values::Real] {
                let mut visited = 0;
                let each = |key: &ChangeKey, value: &[u8]| {
                    let expected = (visited / 3 + 1, (visited % 3) as u32, visited % 2 == 0);
                    assert_eq!(ChangeKey::decode(key.as_bytes()), Some(expected));
                    assert_eq!(value.len(), (visited % 500) as usize);
                    let is_real = value.iter().all(|byte| *byte == visited as u8);
                    assert!(is_real || matches!(values, Values::Any));
                    visited += 1;
                    Ok::<_, io::Error>(())
                };
                sorted.visit(values, each).unwrap();
                assert_eq!(visited, count);
            }
            assert_eq!(created, i32::from(count == 5_000));
        }
    }
}
