//! Tests the log on a disk that has no time for background work.

use std::{io, sync::Arc, thread::sleep, time::Duration};

use super::workload::options;
use crate::{Disk, DiskFile, Wal, sim_disk::SimDisk};

/// Creates the first file only when it is urgent.
#[derive(Debug)]
struct SlowDisk(Arc<dyn Disk>);

impl Disk for SlowDisk {
    fn create_in_time(
        &self,
        name: &str,
        size_bytes: u64,
        is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        for _ in 0..100 {
            if is_urgent() || !self.list()?.is_empty() {
                return self.create(name, size_bytes);
            }
            sleep(Duration::from_millis(50));
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.0.create(name, size_bytes)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.0.sync_names()
    }
}

#[test]
fn the_first_segment_of_a_new_log_becomes_urgent() {
    Wal::open(Arc::new(SlowDisk(SimDisk::default().mount())), options()).unwrap();
}
