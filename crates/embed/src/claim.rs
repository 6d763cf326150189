//! Gives a node its directory, and lets it wait for a dropped node of the same process.
//!
//! A program can drop a node, or the future of `start`, at any time. `drop` must not block, so the
//! node's threads keep the directory and the port for a moment longer. Such a node is *leaving*:
//! its [`Owner`] is gone, but a thread still holds its [`Claim`]. A new node waits for each leaving
//! node with the same directory or port. It does not wait for a node that still has an owner.

use std::{
    io,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use conclave_platform::task::spawn_blocking;
use conclave_storage::DirectoryLock;
use tokio::time::timeout;

use crate::{
    StartError,
    disk::{poll_until, unusable},
};

/// Maximum time to wait for leaving nodes. One of them can be in the middle of reading a large
/// state.
const LEAVING_MAX: Duration = Duration::from_secs(60);

static CLAIMS: Mutex<Vec<Known>> = Mutex::new(Vec::new());

struct Known {
    directory: PathBuf,
    port: Option<String>,
    owner: Weak<()>,
    held: Weak<()>,
}

fn claims() -> MutexGuard<'static, Vec<Known>> {
    let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    claims.retain(|known| known.held.strong_count() > 0);
    claims
}

/// Keeps the directory locked. Each part of a node that uses the directory or the port holds this
/// value.
#[derive(Debug)]
pub(crate) struct Claim {
    _lock: DirectoryLock,
    /// Comes after the lock, so that it is dropped after the lock.
    _held: Arc<()>,
}

/// Shows that the program still has the node, or still waits for its start.
#[derive(Debug)]
pub(crate) struct Owner {
    _alive: Arc<()>,
    held: Weak<()>,
}

impl Claim {
    /// Waits for leaving nodes, and locks the directory. `listen` is the node's `host:port`.
    pub(crate) async fn take(
        directory: &Path,
        listen: &str,
    ) -> Result<(Arc<Self>, Owner), StartError> {
        let absolute = path::absolute(directory).map_err(|why| unusable(directory, why))?;
        // Two simulations in one process have separate networks.
        let port = if conclave_platform::is_system() { listen.rsplit(':').next() } else { None };
        let is_in_the_way = |known: &Known| {
            let has_port = port.is_some() && known.port.as_deref() == port;
            known.owner.strong_count() == 0 && (known.directory == absolute || has_port)
        };
        let _ = timeout(LEAVING_MAX, poll_until(|| !claims().iter().any(is_in_the_way))).await;
        let alive = Arc::new(());
        let held = Arc::new(());
        // If the caller drops this future, the thread below still takes the lock. The next start
        // must wait for that thread, so the claim is listed first.
        claims().push(Known {
            directory: absolute,
            port: port.map(str::to_owned),
            owner: Arc::downgrade(&alive),
            held: Arc::downgrade(&held),
        });
        let owner = Owner { _alive: alive, held: Arc::downgrade(&held) };
        let directory = directory.to_owned();
        let locking = spawn_blocking(move || Self::lock(&directory, held));
        Ok((locking.await.map_err(|why| StartError::Threads(why.into()))??, owner))
    }

    pub(crate) fn lock(directory: &Path, held: Arc<()>) -> Result<Arc<Self>, StartError> {
        match DirectoryLock::acquire(directory) {
            Ok(lock) => Ok(Arc::new(Self { _lock: lock, _held: held })),
            Err(why) if why.kind() == io::ErrorKind::ResourceBusy => {
                Err(StartError::InUse(directory.to_owned()))
            }
            Err(why) => Err(unusable(directory, why)),
        }
    }
}

impl Owner {
    /// Whether no part of the node holds the claim any more.
    pub(crate) fn is_released(&self) -> bool {
        self.held.strong_count() == 0
    }
}
