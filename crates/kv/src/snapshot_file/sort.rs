//! Sorts any amount of data with bounded memory.
//!
//! An export must sort all changes, because Conclave stores them by key and etcd stores them by
//! revision. If the changes do not fit into memory, the sorter writes them to the disk in sorted
//! batches, called *runs*. It then merges the runs.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    io::{self, Read, Seek, SeekFrom, Write},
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
/// The length of a record's header in a sorted run. The header contains the key and the length of
/// the value.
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
    /// The end of each run in the scratch file.
    runs: Vec<u64>,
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
        let mut end = self.runs.last().copied().unwrap_or_default();
        for Record { key, at, length } in self.records.drain(..) {
            let value = &self.values[at..][..length as usize];
            out.write_all(&key.0)?;
            out.write_all(&length.to_le_bytes())?;
            out.write_all(value)?;
            end += (HEAD_BYTES + value.len()) as u64;
        }
        out.flush()?;
        self.values.clear();
        self.runs.push(end);
        Ok(())
    }

    /// Passes all entries to `each`, in order.
    pub(super) fn visit<E, F>(&mut self, mut each: F) -> Result<(), E>
    where
        E: From<io::Error>,
        F: FnMut(&ChangeKey, &[u8]) -> Result<(), E>,
    {
        let value_of = |record: &Record| &self.values[record.at..][..record.length as usize];
        let mut in_memory = self.records.iter().peekable();
        let starts = [0].into_iter().chain(self.runs.iter().copied());
        let mut runs: Vec<Run> =
            starts.zip(&self.runs).map(|(at, end)| Run::new(at, *end)).collect();
        if let Some(scratch) = &mut self.scratch {
            let mut next = BinaryHeap::new();
            for (number, run) in runs.iter_mut().enumerate() {
                next.extend(run.advance(scratch)?.map(|key| Reverse((key, number))));
            }
            while let Some(Reverse((key, number))) = next.pop() {
                while let Some(record) = in_memory.next_if(|record| record.key < key) {
                    each(&record.key, value_of(record))?;
                }
                let run = &mut runs[number];
                each(&key, run.value())?;
                next.extend(run.advance(scratch)?.map(|key| Reverse((key, number))));
            }
        }
        in_memory.try_for_each(|record| each(&record.key, value_of(record)))
    }
}

/// A run that is being read.
struct Run {
    /// The position in the file right after the buffered data.
    at: u64,
    end: u64,
    buffer: Vec<u8>,
    /// The position of the current value in the buffer. The next record starts right after this
    /// value.
    value: std::ops::Range<usize>,
}

impl Run {
    fn new(at: u64, end: u64) -> Self {
        Self { at, end, buffer: Vec::new(), value: 0..0 }
    }

    fn value(&self) -> &[u8] {
        &self.buffer[self.value.clone()]
    }

    /// Moves to the next record and returns its key. Returns `None` at the end.
    fn advance(&mut self, scratch: &mut dyn Scratch) -> io::Result<Option<ChangeKey>> {
        if self.value.end == self.buffer.len() && self.at == self.end {
            return Ok(None);
        }
        let head = self.next(HEAD_BYTES, scratch)?;
        let (key, length) = self.buffer[head].split_at(HEAD_BYTES - 4);
        let key = ChangeKey(key.try_into().expect("the head starts with a key"));
        let length = u32::from_le_bytes(length.try_into().expect("the head ends with a length"));
        self.next(length as usize, scratch)?;
        Ok(Some(key))
    }

    /// Moves to the next `length` bytes, which become the current value.
    fn next(
        &mut self,
        length: usize,
        scratch: &mut dyn Scratch,
    ) -> io::Result<std::ops::Range<usize>> {
        let held = self.buffer.len() - self.value.end;
        if held < length {
            self.buffer.drain(..self.value.end);
            self.value = 0..0;
            let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX);
            self.buffer.resize(held + (length - held).max(READ_BYTES).min(left), 0);
            scratch.seek(SeekFrom::Start(self.at))?;
            scratch.read_exact(&mut self.buffer[held..])?;
            self.at += (self.buffer.len() - held) as u64;
        }
        self.value = self.value.end..self.value.end + length;
        Ok(self.value.clone())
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
            for _ in 0..2 {
                let mut visited = 0;
                let each = |key: &ChangeKey, value: &[u8]| {
                    let expected = (visited / 3 + 1, (visited % 3) as u32, visited % 2 == 0);
                    assert_eq!(ChangeKey::decode(key.as_bytes()), Some(expected));
                    assert_eq!(value, vec![visited as u8; (visited % 500) as usize]);
                    visited += 1;
                    Ok::<_, io::Error>(())
                };
                sorted.visit(each).unwrap();
                assert_eq!(visited, count);
            }
            assert_eq!(created, i32::from(count == 5_000));
        }
    }
}
