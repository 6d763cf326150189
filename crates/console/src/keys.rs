//! Lists keys, folders and the changes of a key. A folder is a key prefix that ends with a
//! separator such as `/`.

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::end_of_prefix;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_kv::auth::Access;
use conclave_kv::browse::{Excerpt, Listing, Row};
use conclave_kv::{KEY_BYTES_MAX, KvError, Reader};
use tonic::Status;

use super::ConsoleService;
use super::paging::{excerpt_bytes_max, numbers, page_of_key, revision_and_key, rows_max};

/// Maximum number of attempts to list the keys at the newest revision. If a compaction removes that
/// revision during an attempt, the listing starts again.
const ATTEMPTS_MAX: usize = 8;

fn check_length(name: &str, bytes: &Bytes) -> Result<(), Status> {
    if bytes.len() > KEY_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "{name}: the maximum is {KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// Lists keys at a revision (0 means the newest), and returns the revision that was used.
///
/// If the revision is compacted, the function falls back to the newest revision. But if the client
/// chose the revision itself (`is_chosen`), the function fails.
fn list(
    reader: &Reader,
    listing: &Listing,
    mut revision: i64,
    is_chosen: bool,
) -> Result<(conclave_kv::browse::Rows, i64), KvError> {
    for _ in 1..ATTEMPTS_MAX {
        let newest = reader.revision();
        if revision > newest {
            return Err(EtcdError::FutureRev.into());
        }
        let chosen = if revision > 0 { revision } else { newest };
        match reader.list(listing, reader.view_at(chosen)) {
            Err(KvError::Etcd(EtcdError::Compacted)) if !is_chosen => revision = 0,
            outcome => return Ok((outcome?, chosen)),
        }
    }
    Err(EtcdError::Compacted.into())
}

impl ConsoleService {
    pub(super) async fn list_keys(
        &self,
        credentials: &Credentials,
        request: pb::KeysRequest,
    ) -> Result<pb::KeysResponse, Status> {
        let pb::KeysRequest { prefix, separator, revision, limit, value_limit, page } = request;
        check_length("prefix", &prefix)?;
        check_length("separator", &separator)?;
        let is_chosen = revision > 0;
        let (revision, from) = revision_and_key(&page)?.unwrap_or((revision, Bytes::new()));
        let listing = Listing {
            separator,
            from,
            rows_max: rows_max(limit)?,
            excerpt_bytes_max: excerpt_bytes_max(value_limit)?,
            prefix,
        };
        // The permission check needs the first key of the range. For an empty prefix, that is the
        // smallest possible key: a single zero byte.
        let first = if listing.prefix.is_empty() {
            Bytes::from_static(&[0])
        } else {
            listing.prefix.clone()
        };
        let access = Access::Read { key: &first, range_end: &end_of_prefix(&listing.prefix) };
        let permit = self.context.permit_after_barrier(credentials, access).await?;
        let reading =
            self.context.blocking(move |reader| list(reader, &listing, revision, is_chosen));
        let (found, revision) = reading.await?;
        self.context.confirm(permit)?;
        let next = found.next.map(|next| format!("{revision}.{}", page_of_key(&next)));
        let row = |row| match row {
            Row::Folder(folder) => {
                pb::KeyRow { key: folder.name, key_count: folder.keys, ..pb::KeyRow::default() }
            }
            Row::Key(Excerpt { kv, value_bytes }) => pb::KeyRow {
                changed_ms: self.context.timeline.time_ms(kv.mod_revision),
                key: kv.key,
                key_count: 0,
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
                value_bytes: value_bytes as u64,
                value: kv.value,
            },
        };
        Ok(pb::KeysResponse {
            rows: found.rows.into_iter().map(row).collect(),
            next_page: next.unwrap_or_default(),
            revision,
        })
    }

    pub(super) async fn list_changes(
        &self,
        credentials: &Credentials,
        request: pb::HistoryRequest,
    ) -> Result<pb::HistoryResponse, Status> {
        let pb::HistoryRequest { key, limit, value_limit, page, before_revision } = request;
        if key.is_empty() {
            return Err(EtcdError::EmptyKey.into());
        }
        check_length("key", &key)?;
        let first = if before_revision > 0 { before_revision } else { i64::MAX };
        let before = numbers::<1>(&page)?.map_or(first, |[before]| before);
        let (changes_max, excerpt) = (rows_max(limit)?, excerpt_bytes_max(value_limit)?);
        let reader = self.context.backend.reader();
        let access = Access::Read { key: &key, range_end: &Bytes::new() };
        let permit = self.context.permit_after_barrier(credentials, access).await?;
        let reading =
            self.context.blocking(move |reader| reader.past(&key, before, changes_max, excerpt));
        let past = reading.await?;
        self.context.confirm(permit)?;
        let last = past.changes.last().filter(|_| past.has_more);
        let next_page = last.map(|last| last.kv.mod_revision.to_string());
        let change = |Excerpt { kv, value_bytes }| pb::Change {
            changed_ms: self.context.timeline.time_ms(kv.mod_revision),
            revision: kv.mod_revision,
            deleted: kv.version == 0,
            version: kv.version,
            lease: kv.lease,
            value_bytes: value_bytes as u64,
            value: kv.value,
        };
        Ok(pb::HistoryResponse {
            next_page: next_page.unwrap_or_default(),
            changes: past.changes.into_iter().map(change).collect(),
            compact_revision: reader.compact_revision().max(0),
        })
    }
}
