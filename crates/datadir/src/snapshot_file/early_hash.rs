//! Reads a snapshot's file back and hashes it, while the rest of the file is still being written.
//!
//! SHA-256 takes several seconds for each GB. Without this module, a command would first wait for
//! the member that computes the hash, and would then compute the same hash.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt as _,
    sync::Arc,
};

use conclave_platform::thread;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use super::{HASH_BYTES, READ_BYTES};

/// Number of written bytes after which a thread continues the hash.
const STEP_BYTES: usize = 4 << 20;

/// The hash of the first bytes of a file.
#[derive(Clone)]
pub(super) struct Prefix {
    pub(super) hash: Context,
    pub(super) size_bytes: u64,
}

impl Default for Prefix {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), size_bytes: 0 }
    }
}

impl Prefix {
    /// Continues the hash up to the position `end`. After an error, the prefix is still correct.
    pub(super) fn extend(&mut self, file: &File, end: u64) -> io::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        while self.size_bytes < end {
            let block = &mut buffer[..(end - self.size_bytes).min(READ_BYTES as u64) as usize];
            file.read_exact_at(block, self.size_bytes)?;
            self.hash.update(block);
            self.size_bytes += block.len() as u64;
        }
        Ok(())
    }
}

/// Appends to a file, and lets at most one thread at a time hash what the file has.
pub(super) struct EarlyHash<W> {
    out: W,
    unhashed_bytes: usize,
    /// A handle that reads the file of `out`. A running thread holds the second reference.
    shared: Arc<(File, Mutex<Prefix>)>,
}

impl<W> EarlyHash<W> {
    pub(super) fn new(out: W, readable: File) -> Self {
        Self { out, unhashed_bytes: 0, shared: Arc::new((readable, Mutex::default())) }
    }

    /// The part of the file that is hashed. Waits for a thread that is hashing.
    pub(super) fn prefix(&self) -> Prefix {
        self.shared.1.lock().clone()
    }
}

impl<W: Write> Write for EarlyHash<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.unhashed_bytes += written;
        if self.unhashed_bytes >= STEP_BYTES && Arc::strong_count(&self.shared) == 1 {
            self.unhashed_bytes = 0;
            // The last bytes can be the checksum itself.
            let end = self.shared.0.metadata()?.len().saturating_sub(HASH_BYTES as u64);
            let shared = Arc::clone(&self.shared);
            // After a failure, the check of the whole file reads the rest, and reports errors.
            let _ =
                thread::spawn("hash-file", move || drop(shared.1.lock().extend(&shared.0, end)));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_written_bytes_are_hashed_except_for_a_possible_checksum() {
        let file = tempfile::tempfile().unwrap();
        let mut out = EarlyHash::new(&file, file.try_clone().unwrap());
        let bytes: Vec<u8> = (0..STEP_BYTES + 5).map(|at| (at % 251) as u8).collect();
        out.write_all(&bytes).unwrap();
        while Arc::strong_count(&out.shared) > 1 {
            std::thread::yield_now();
        }
        let mut prefix = out.prefix();
        assert_eq!(prefix.size_bytes, (bytes.len() - HASH_BYTES) as u64);
        prefix.extend(&file, bytes.len() as u64).unwrap();
        assert_eq!(prefix.hash.finish().as_ref(), ring::digest::digest(&SHA256, &bytes).as_ref());
    }
}
