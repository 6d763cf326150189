//! Keeps a TLS configuration up to date when its certificate files or key files change.
//!
//! The files are read again when a connection begins, at most once per [`CHECK_EVERY`]. If a file
//! has changed, that connection and all later connections use a new configuration. If the new files
//! cannot be used, or if the new certificate is not valid now, the old configuration stays in use.
//! The module logs the reason once.
//!
//! To detect a change, the module compares the contents of the files. Modification times are not
//! reliable. A copied file can keep its old time. Kubernetes does not even modify the files: it
//! replaces a symbolic link to their directory.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use conclave_platform::{clock, task::spawn_blocking};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::files::Contents;
use crate::in_use::InUse;
use crate::{TlsError, notices};

/// Minimum time between two checks for changed files.
pub const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A description of the certificates waits at most this long for a disk that hangs.
const DESCRIBE_LIMIT: Duration = Duration::from_millis(100);

type Read = dyn Fn() -> Result<Contents, TlsError> + Send + Sync;
type Build<T> = dyn Fn(&Contents) -> Result<T, TlsError> + Send + Sync;

pub(crate) struct Reloading<T> {
    read: Box<Read>,
    build: Box<Build<T>>,
    state: Mutex<State<T>>,
}

struct State<T> {
    in_use: Arc<T>,
    contents: Contents,
    /// The description of `contents`, once somebody has asked for it.
    described: Option<InUse>,
    /// The next time at which a certificate becomes valid or expires. The configuration must be
    /// rebuilt at this time, because it trusts only the authorities that were valid at the last
    /// build.
    due: Option<SystemTime>,
    checked: Instant,
    /// The last problem that was logged. `None` if the current files can be used.
    told: Option<String>,
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}

/// Logs new problems of the certificates that are in use, for example that a certificate has
/// expired.
fn warn_about(contents: &Contents) {
    for doubt in contents.doubts().iter().filter(|doubt| notices::is_new(doubt)) {
        tracing::warn!("{doubt}");
    }
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Reads the files for the first time.
    ///
    /// # Errors
    /// Fails if the files cannot be used.
    pub(crate) fn start(
        read: impl Fn() -> Result<Contents, TlsError> + Send + Sync + 'static,
        build: impl Fn(&Contents) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, TlsError> {
        let contents = read()?;
        let in_use = Arc::new(build(&contents)?);
        warn_about(&contents);
        let due = contents.next_change();
        let state =
            State { in_use, contents, described: None, due, checked: Instant::now(), told: None };
        Ok(Arc::new(Self { read: Box::new(read), build: Box::new(build), state: state.into() }))
    }

    /// The configuration for a new connection. If it is time to check the files for changes, this
    /// call waits for the check. The check runs on another thread, because it can block on a disk.
    /// Meanwhile, other connections use the old configuration.
    pub(crate) async fn current(self: &Arc<Self>) -> Arc<T> {
        {
            let mut state = self.state.lock();
            if state.checked.elapsed() < CHECK_EVERY {
                return Arc::clone(&state.in_use);
            }
            state.checked = Instant::now();
        }
        let this = Arc::clone(self);
        // Ignore an error. The task fails only when the runtime shuts down, which also ends this
        // connection.
        let _ = spawn_blocking(move || this.check()).await;
        Arc::clone(&self.state.lock().in_use)
    }

    /// Describes the certificates that a new connection would get.
    pub(crate) async fn describe(self: &Arc<Self>) -> Option<InUse> {
        let _ = timeout(DESCRIBE_LIMIT, self.current()).await;
        let mut state = self.state.lock();
        if state.described.is_none() {
            state.described = state.contents.describe();
        }
        state.described.clone()
    }

    fn check(&self) {
        let found = (self.read)().and_then(|contents| {
            let (is_changed, is_due) = {
                let state = self.state.lock();
                let is_due = state.due.is_some_and(|due| due <= clock::wall());
                (contents != state.contents, is_due)
            };
            if !is_changed && !is_due {
                return Ok(None);
            }
            if is_changed {
                contents.check_dates()?;
            }
            let built = (self.build)(&contents)?;
            warn_about(&contents);
            Ok(Some((contents, built, is_changed)))
        });
        let mut state = self.state.lock();
        match found {
            Ok(None) => state.told = None,
            Ok(Some((contents, built, is_changed))) => {
                state.due = contents.next_change();
                state.described = None;
                (state.in_use, state.contents, state.told) = (Arc::new(built), contents, None);
                if is_changed {
                    tracing::info!("certificates have changed: new connections use the new ones");
                }
            }
            Err(error) => {
                let why = error.to_string();
                if state.told.as_ref() != Some(&why) && notices::is_new(&why) {
                    tracing::error!(
                        error = why,
                        "changed certificates cannot be used: the former ones stay in use"
                    );
                }
                state.told = Some(why);
            }
        }
    }
}
