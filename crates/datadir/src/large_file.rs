//! Writes and closes files of many gigabytes without delaying the clients of other stores.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    os::unix::fs::MetadataExt as _,
};

use conclave_platform::thread;

/// Number of bytes between two syncs.
const SYNC_BYTES: usize = 2 << 20;
/// A smaller file is closed quickly.
const LARGE_BYTES: u64 = 16 << 20;
/// Number of bytes that one step frees.
const FREE_BYTES: u64 = 8 << 20;

/// Syncs a file in small pieces. Otherwise the kernel would write gigabytes at once, and each sync
/// of a log on the same disk would wait for them. This also happens with a temporary file.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    unsynced_bytes: usize,
}

impl Pace {
    /// Call this before each write.
    pub(crate) fn admit(&mut self, file: &File, size_bytes: usize) -> io::Result<()> {
        if self.unsynced_bytes >= SYNC_BYTES {
            file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        self.unsynced_bytes += size_bytes;
        Ok(())
    }
}

/// Returns a writer that syncs `out` in small pieces.
pub fn paced(out: &mut BufWriter<File>) -> impl Write {
    Paced(out, Pace::default())
}

struct Paced<'a>(&'a mut BufWriter<File>, Pace);

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.admit(self.0.get_ref(), bytes.len())?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Dropping this value empties a large file without a name, also for its other handles.
///
/// The kernel frees such a file when its last handle is closed. If the file system discards free
/// blocks, the disk then gets requests for whole gigabytes, and each sync of a log waits for them.
/// This value frees the file in small steps.
#[derive(Debug)]
pub struct Temporary(pub File);

impl Temporary {
    /// The lengths through which the file shrinks.
    fn steps(&self) -> impl Iterator<Item = u64> + use<> {
        let size_bytes = match self.0.metadata() {
            Ok(metadata) if metadata.nlink() == 0 && metadata.len() >= LARGE_BYTES => {
                metadata.len()
            }
            _ => 0,
        };
        (0..size_bytes.div_ceil(FREE_BYTES)).rev().map(|step| step * FREE_BYTES)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // After an error, closing the file frees the rest.
        let _ = self.steps().try_for_each(|size_bytes| self.0.set_len(size_bytes));
    }
}

/// Like [`Temporary`], but another thread frees the file, because this can take seconds.
#[derive(Debug, Default)]
pub struct LastHandle(pub Option<File>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        if let Some(file) = self.0.take().map(Temporary)
            && file.steps().next().is_some()
        {
            // If no thread can start, the caller's thread frees the file.
            let _ = thread::spawn("close-file", move || drop(file));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_is_freed_in_steps_unless_it_has_a_name() {
        let (file, name) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.set_len(LARGE_BYTES + 1).unwrap();
        drop(Temporary(file.try_clone().unwrap()));
        assert_eq!(file.metadata().unwrap().len(), LARGE_BYTES + 1);

        name.close().unwrap();
        let temporary = Temporary(file.try_clone().unwrap());
        assert_eq!(Vec::from_iter(temporary.steps()), [2 * FREE_BYTES, FREE_BYTES, 0]);
        drop(temporary);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    fn a_full_piece_is_synced_and_a_failed_sync_fails_the_write() {
        // This device accepts each write, and refuses each sync.
        let mut file = BufWriter::new(File::options().write(true).open("/dev/null").unwrap());
        let mut out = paced(&mut file);
        out.write_all(&vec![0; SYNC_BYTES - 1]).unwrap();
        out.write_all(b"1").unwrap();
        assert_eq!(out.write_all(b"2").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
