//! Creates a store from a snapshot.

use std::fs::File;
use std::iter;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_client::Client;
use conclave_datadir::backup_names::STANDBY;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_encryption::Identities;
use futures::stream::{self, Stream};
use tonic::Request;

use super::calls;
use crate::protection::{self, Protection};
use crate::{Failure, progress::Progress};

/// Maximum time to send a small snapshot and to create the store.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);
/// The time limit grows with the snapshot, by one second for this many bytes.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Maximum number of the snapshot's bytes in one message.
const PIECE_BYTES: usize = 256 << 10;

/// What an operator must know about a store that was just created from a snapshot.
pub fn warnings(tenant: &pb::Tenant) -> Vec<String> {
    let missing = tenant.missing_replicas;
    let short = format!(
        "the store serves without {missing} of its replicas: start all members, check their \
         disks, and wait until `conclave status` is well"
    );
    let pool = tenant.settings.as_ref().filter(|_| tenant.pool_lacks_nodes).map(|settings| {
        format!(
            "its pool has too few nodes, so other nodes have its replicas: run `conclave node set \
             NODE --pool={}`",
            conclave_catalog::pool_text(&settings.pool)
        )
    });
    (missing > 0).then_some(short).into_iter().chain(pool).collect()
}

/// The note for a restored standby.
pub fn still_standby(name: &str) -> String {
    format!(
        "it is still a standby: `conclave store create {name} --from=ENDPOINTS` copies the later \
         changes of its source; to keep this data instead, stop any service that runs this \
         command, and run `conclave store promote {name} --force`"
    )
}

/// The snapshot with the data of a new store.
pub struct Upload {
    pub file: Arc<File>,
    pub bump_revision: u64,
    /// The encoded source that the store follows. Empty if it follows none.
    pub source: Bytes,
    /// How the data was protected where it comes from.
    pub protection: Protection,
    pub past: Past,
}

/// How a new store relates to earlier ones. [`pb::TenantPiece`] describes the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Past {
    pub continues: Option<bool>,
    pub old_users: bool,
    pub has_newest_users: bool,
}

impl Upload {
    /// # Errors
    /// Fails if the file is not an intact snapshot.
    pub fn open(path: &Path, keys: &Identities, bump_revision: u64) -> Result<Self, Failure> {
        let file = crate::identities::open(path, keys)?;
        SnapshotFile::of(file.try_clone()?, path, HashCheck::Required)?;
        let protection = protection::with_key_of(Protection::of_file(&file)?, path, keys);
        Ok(Self {
            file: Arc::new(file),
            bump_revision,
            source: Bytes::new(),
            past: Past::default(),
            protection,
        })
    }

    /// Keeps the store closed if `file` is the back-up of a standby. Returns whether it is.
    ///
    /// # Errors
    /// Fails if the record beside the back-up cannot be read.
    pub(crate) fn keep_standby(&mut self, file: &Path) -> Result<bool, Failure> {
        let record = file.with_file_name(STANDBY);
        if !record.try_exists()? {
            return Ok(false);
        }
        (self.source, self.bump_revision) = (std::fs::read(&record)?.into(), 0);
        if self.source.is_empty() {
            let remedy = "to open the store for writes, remove this file";
            return Err(format!("{} is damaged: {remedy}", record.display()).into());
        }
        Ok(true)
    }

    /// Sends the snapshot, and waits until the store serves clients.
    ///
    /// # Errors
    /// Fails if the cluster refuses to create the store.
    pub async fn send(
        self,
        client: &Client,
        store: pb::CreateTenantRequest,
    ) -> Result<pb::Tenant, Failure> {
        self.upload(client, store, false).await
    }

    /// Like [`send`](Self::send), for a store that replaces another one. The store stays incomplete
    /// until [`finish`](super::replace::finish).
    ///
    /// # Errors
    /// Fails if the cluster refuses to create the store.
    pub async fn hold(
        self,
        client: &Client,
        store: pb::CreateTenantRequest,
    ) -> Result<pb::Tenant, Failure> {
        self.upload(client, store, true).await
    }

    async fn upload(
        self,
        client: &Client,
        mut store: pb::CreateTenantRequest,
        hold: bool,
    ) -> Result<pb::Tenant, Failure> {
        protection::keep(&self.protection, client, &mut store).await?;
        calls::require_version(client).await?;
        let size_bytes = self.file.metadata()?.len();
        let limit = UPLOAD_TIMEOUT + Duration::from_secs(size_bytes / BYTES_PER_SECOND_MIN);
        let client = client.with_timeout(limit);
        let name = store.store.as_ref().map_or("", |store| &store.name);
        let step = Progress::begin(&format!("{name}: waiting for a member"));
        let sent = format!("{name}: sent");
        let importing = format!("{name}: the cluster imports the data, and creates the replicas");
        let report = move |done_bytes: u64| match done_bytes < size_bytes {
            true => step.count(&sent, done_bytes, size_bytes),
            false => step.set(&importing),
        };
        let create = |channel, request: Request<()>| {
            let request = request.map(|()| self.pieces(&store, hold, report.clone()));
            async move { TenantsClient::new(channel).create_from_snapshot(request).await }
        };
        Ok(client.ask_once((), create).await?)
    }

    /// `report` gets the number of bytes so far.
    fn pieces<R: Fn(u64) + Send>(
        &self,
        store: &pb::CreateTenantRequest,
        hold: bool,
        report: R,
    ) -> impl Stream<Item = pb::TenantPiece> + Send + use<R> {
        let mut first = pb::TenantPiece::default();
        first.settings = store.settings.clone();
        (first.source, first.hold) = (self.source.clone(), hold);
        first.continues = self.past.continues;
        first.old_users = self.past.old_users;
        first.has_newest_users = self.past.has_newest_users;
        let piece = first.piece.get_or_insert_default();
        (piece.store, piece.bump_revision) = (store.store.clone(), self.bump_revision);
        let (file, mut offset) = (Arc::clone(&self.file), 0);
        let rest = iter::from_fn(move || {
            let mut blob = vec![0; PIECE_BYTES];
            // If the file cannot be read, stop sending. The cluster then refuses the incomplete
            // snapshot.
            let length = file.read_at(&mut blob, offset).ok().filter(|length| *length > 0)?;
            offset += length as u64;
            report(offset);
            blob.truncate(length);
            let mut next = pb::TenantPiece::default();
            next.piece.get_or_insert_default().blob = blob.into();
            Some(next)
        });
        stream::iter(iter::once(first).chain(rest))
    }
}
