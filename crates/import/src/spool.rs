//! Queues the changes of the source while the target is busy: first in memory, then in temporary
//! files. The files have no names, so they disappear even if the command is killed.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use conclave_datadir::snapshot_file::Bounded;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size at which the spool begins another file. A file disappears with its last parcel.
const FILE_BYTES: u64 = 64 << 20;

/// Keeps bytes until they are needed.
pub(super) struct Spool {
    memory: Arc<Semaphore>,
    memory_bytes: u32,
    /// The newest file: its writer, its reader and its size.
    file: Option<(Bounded, Arc<File>, u64)>,
}

/// Bytes in a spool.
pub(super) enum Parcel {
    Memory { bytes: Bytes, _room: Option<OwnedSemaphorePermit> },
    Disk { file: Arc<File>, offset: u64, length: usize },
}

impl Spool {
    pub(super) fn new(memory_bytes: u32) -> Self {
        Self { memory: Arc::new(Semaphore::new(memory_bytes as usize)), memory_bytes, file: None }
    }

    /// Keeps `bytes`. If both the memory and the disk are full, waits until the memory has room.
    pub(super) async fn keep(&mut self, bytes: Bytes) -> Parcel {
        let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX).min(self.memory_bytes);
        if self.memory.available_permits() < size as usize
            && let Ok(parcel) = self.write(&bytes)
        {
            return parcel;
        }
        let room = Arc::clone(&self.memory).acquire_many_owned(size).await;
        Parcel::Memory { bytes, _room: room.ok() }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<Parcel> {
        let (mut out, file, offset) = match self.file.take() {
            Some(open) if open.2 < FILE_BYTES => open,
            _ => {
                let out = Bounded::scratch(&std::env::temp_dir())?;
                let file = Arc::new(out.file.try_clone()?);
                (out, file, 0)
            }
        };
        out.write_all(bytes)?;
        self.file = Some((out, Arc::clone(&file), offset + bytes.len() as u64));
        Ok(Parcel::Disk { file, offset, length: bytes.len() })
    }
}

impl Parcel {
    pub(super) fn open(self) -> io::Result<Bytes> {
        match self {
            Self::Memory { bytes, .. } => Ok(bytes),
            Self::Disk { file, offset, length } => {
                let mut bytes = vec![0; length];
                file.read_exact_at(&mut bytes, offset)?;
                Ok(bytes.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_does_not_fit_into_memory_comes_back_from_the_disk() {
        let (mut spool, texts) = (Spool::new(8), ["first", "second", "the third"]);
        for _ in 0..2 {
            let mut parcels = Vec::new();
            for text in texts {
                parcels.push(spool.keep(text.into()).await);
            }
            let on_disk = parcels.iter().map(|parcel| matches!(parcel, Parcel::Disk { .. }));
            assert!(on_disk.eq([false, true, true]));
            assert!(parcels.into_iter().map(|parcel| parcel.open().unwrap()).eq(texts));
        }
    }
}
