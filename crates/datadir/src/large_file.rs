//! Writes and closes files of many gigabytes without delaying the clients of other stores.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
};

use conclave_platform::thread;

/// Number of bytes between two syncs.
const SYNC_BYTES: usize = 2 << 20;
/// A smaller file is closed quickly.
const LARGE_BYTES: u64 = 16 << 20;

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

/// Closes a large file on another thread. The kernel frees a file without a name when its last
/// handle is closed, and this can take seconds.
#[derive(Debug, Default)]
pub(crate) struct LastHandle(pub(crate) Option<File>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        if let Some(file) = self.0.take()
            && file.metadata().is_ok_and(|metadata| metadata.len() >= LARGE_BYTES)
        {
            // If no thread can start, the caller's thread closes the file.
            let _ = thread::spawn("close-file", move || drop(file));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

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
