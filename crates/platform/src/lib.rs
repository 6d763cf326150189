#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod backoff;
pub mod clock;
pub mod disk;
pub mod net;
pub mod process;
pub mod task;
#[cfg(feature = "text")]
pub mod text;
pub mod thread;

use std::{
    cell::RefCell,
    fmt,
    fs::File,
    hash::{BuildHasher, RandomState},
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use futures::future::BoxFuture;
use tokio::{sync::watch, task::AbortHandle};

pub use crate::backoff::Backoff;

/// Replaces the operating system for one process.
///
/// All tasks of the process run on the tokio runtime of the platform. The timers and the `Instant`
/// of tokio follow the clock of this runtime, so code uses them directly.
pub trait Platform: Send + Sync + fmt::Debug {
    /// See [`clock::uptime`].
    fn uptime(&self) -> Duration;

    /// See [`clock::wall`].
    fn wall_clock(&self) -> SystemTime;

    /// See [`clock::date_file`].
    fn date_file(&self, file: &File) -> io::Result<()>;

    /// The number of CPU cores.
    fn cores(&self) -> usize;

    /// Receives each new task, which must end with the process.
    fn adopt(&self, task: AbortHandle);

    /// Is called before each poll of a task. `Pending` delays the task.
    fn poll_turn(&self, cx: &mut Context<'_>) -> Poll<()>;

    /// Returns a future that runs `work`. The work can wait with [`block_on`](Self::block_on).
    fn thread<'a>(&self, work: Box<dyn FnOnce() + Send + 'a>) -> BoxFuture<'a, ()>;

    /// Suspends the calling [thread](Self::thread) until the future is complete.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);

    /// See [`thread::charge`].
    fn charge(&self, _work: thread::Work, _bytes: usize) {}

    /// Whether the disk has only its reserve left, whatever the real disk has.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// See [`disk::used_and_free`].
    fn disk(&self, directory: &Path) -> (u64, u64);

    /// Looks up a host name.
    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>>;

    /// Listens for connections.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn net::Listener>>;

    /// Opens a connection.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn net::Connection>>>;

    /// Writes to standard output or standard error.
    fn print(&self, output: process::Output, text: &str);

    /// Installs a handler for SIGTERM. The value changes at each signal.
    fn signals(&self) -> watch::Receiver<()>;

    /// Ends the process.
    fn exit(&self, code: u8);
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Platform>>> = const { RefCell::new(None) };
}

/// The platform of the caller. `None` means the operating system.
#[inline]
pub fn current() -> Option<Arc<dyn Platform>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Whether the caller runs directly on the operating system, and so has a real process to itself.
pub fn is_system() -> bool {
    current().is_none()
}

/// 64 random bits that no other process is likely to get. They are no secret. In the testbed, they
/// follow from the seed, because the testbed answers `getrandom`.
pub fn random_bits() -> u64 {
    RandomState::new().hash_one(())
}

/// Makes `platform` the platform of the caller, until the result is dropped.
#[must_use]
pub fn enter(platform: Arc<dyn Platform>) -> impl Drop {
    struct Previous(Option<Arc<dyn Platform>>);
    impl Drop for Previous {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }
    Previous(CURRENT.replace(Some(platform)))
}
