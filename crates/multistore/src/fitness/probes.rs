//! Gives the disks a little work, so that an idle node notices their faults too. This wakes no
//! store.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use conclave_platform::{disk::Probe, task::spawn_blocking, thread::block_on};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};

use super::delays::Stopwatch;

/// A thread that probes one disk. It ends when this value is dropped.
pub(super) struct Prober {
    requests: mpsc::Sender<()>,
    pub(super) stopwatch: Arc<Mutex<Stopwatch>>,
}

impl Prober {
    pub(super) fn start(directory: PathBuf, work: fn(&mut Probe) -> io::Result<()>) -> Self {
        let (requests, mut requested) = mpsc::channel(1);
        let stopwatch = Arc::<Mutex<Stopwatch>>::default();
        let prober = Self { requests, stopwatch: Arc::clone(&stopwatch) };
        spawn_blocking(move || {
            let mut probe = Probe::new(directory);
            while block_on(requested.recv()).is_some() {
                let began = Instant::now();
                stopwatch.lock().start(began);
                // The log and the state report their own errors, such as a full disk.
                let took = work(&mut probe).map_or(Duration::ZERO, |()| began.elapsed());
                stopwatch.lock().stop(took);
            }
        });
        prober
    }

    /// Never waits. While the disk hangs, further requests are dropped.
    pub(super) fn request(&self) {
        let _ = self.requests.try_send(());
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_probe_works_on_a_real_disk_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut probe = Probe::new(directory.path().to_owned());
        probe.read().unwrap();
        probe.write().unwrap();
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
        assert!(Probe::new(directory.path().join("missing")).write().is_err());
    }
}
