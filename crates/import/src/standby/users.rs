//! Finds out whether the users of the source have changed.
//!
//! `AuthStatus` tells this, but etcd writes each such request to its log. Members before 3.4.31
//! stop with a panic at this entry, also if a newer member has proposed it. The command therefore
//! asks only a cluster that has no member of 3.4, and only after its log has got an entry that
//! changed no key. Otherwise, only a snapshot shows the users.

use std::cell::Cell;

use conclave_admin::members::ask_status;
use conclave_api::etcdserverpb::AuthStatusRequest;
use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::metadata::VERSION_HEADER;
use conclave_datadir::snapshot_file::SnapshotFile;
use tokio::time::{Duration, Instant};

use super::Standby;
use crate::stop::SOURCE;
use crate::stop::Stop;

/// This key in the flags of a source says that a snapshot has shown [`FIRST_VERSION`] or a later
/// one. Later commands then need no snapshot.
pub(super) const HAS_AUTH_STATUS: &str = "has-auth-status";
/// The first version of etcd with `AuthStatus`.
const FIRST_VERSION: (u32, u32) = (3, 5);
/// Minimum time between two regular requests to etcd.
const PAUSE: Duration = Duration::from_secs(30);

/// What the command knows about its requests for the users.
#[derive(Default)]
pub(super) struct UserChecks {
    /// Whether all members of the source are known to have `AuthStatus`.
    pub(super) is_supported: Cell<bool>,
    /// The time of the last request, and the number of log entries without a revision after it.
    last: Cell<Option<(Instant, i64)>>,
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

impl UserChecks {
    /// Reads the version of the source's oldest member. No gRPC method tells it.
    pub(super) fn learn_from(&self, SnapshotFile { database, .. }: &mut SnapshotFile) {
        let mut version = || {
            let bucket =
                database.buckets().ok()?.into_iter().find(|it| it.name == b"cluster"[..])?;
            let mut entries = database.entries(&bucket).ok()?;
            loop {
                if let (b"clusterVersion", value) = entries.next().ok()?? {
                    return parse_version(str::from_utf8(value).ok()?);
                }
            }
        };
        self.is_supported.set(version() >= Some(FIRST_VERSION));
    }
}

impl Standby {
    /// Whether the store has the users of the source. `None` if the command must not ask. With
    /// `is_regular`, also `None` if there is no reason to ask yet.
    pub(super) async fn has_same_users(&self, is_regular: bool) -> Result<Option<bool>, Stop> {
        let failed = |error| Stop::of(SOURCE, &error);
        let (metadata, status) = ask_status(&self.source).await.map_err(failed)?;
        let revision = status.header.unwrap_or_default().revision;
        let other_entries = status.raft_applied_index.cast_signed().wrapping_sub(revision);
        // Conclave answers without a log entry.
        if !metadata.contains_key(VERSION_HEADER) {
            // The members of a cluster differ by at most one minor version.
            let version = parse_version(&status.version).unwrap_or_default();
            let is_safe = version > FIRST_VERSION
                || version == FIRST_VERSION && self.users.is_supported.get();
            let last = self.users.last.get().filter(|_| is_regular);
            if !is_safe || last.is_some_and(|(at, it)| it == other_entries || at.elapsed() < PAUSE)
            {
                return Ok(None);
            }
        }
        let own = self.store.position().auth_revision;
        let call = |way, request| async move { AuthClient::new(way).auth_status(request).await };
        let theirs = self.source.ask(AuthStatusRequest {}, call).await.map_err(failed)?;
        self.users.last.set(Some((Instant::now(), other_entries.wrapping_add(1))));
        if theirs.auth_revision.max(1) < own {
            return Err(Stop::Diverged("the source has older users than the store".to_owned()));
        }
        Ok(Some(self.has_users(theirs.enabled, theirs.auth_revision)))
    }

    pub(super) fn has_users(&self, enabled: bool, revision: u64) -> bool {
        let own = self.store.position();
        (own.auth_enabled, own.auth_revision) == (enabled, revision.max(1))
    }
}
