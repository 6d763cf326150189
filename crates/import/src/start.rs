//! Decides how an import attempt starts: copy all keys, or apply only the newest changes. Also
//! checks that the import may change the target's data.

use bytes::Bytes;
use conclave_client::{Client, EtcdError, KeyValue, Revision};

use super::Import;
use super::pages::{Page, Pages};
use super::stop::{SOURCE, Stop, TARGET};
use super::target::Seen;

/// The advice for a restored target that cannot get the revisions of the source.
const RESTORE_AGAIN: &str = "restore the target from a new snapshot, and start the import before \
                             a lease expires there";

/// How an attempt to import begins.
pub(super) enum Start {
    /// Compare all keys, and copy those that differ.
    Copy,
    /// Apply only the changes after this revision of the source.
    Follow(Revision),
}

impl Import {
    /// Reads the import's position from the target, and decides how this attempt begins.
    ///
    /// # Errors
    /// Fails if the target has data that the import did not write, unless `--overwrite` is set.
    pub(super) async fn start(&self) -> Result<Start, Stop> {
        let seen = self.target.look().await?;
        let overwrites = self.options.overwrites;
        let Some((record, written)) = &seen.record else {
            return self.start_without_record(&seen).await;
        };
        if !self.target.is_same_import(record) {
            if overwrites {
                return self.copy_or_follow(None).await;
            }
            return Err(Stop::Final(format!(
                "the target has an unfinished import of cluster {} with prefix {:?}: continue \
                 that one, or use --overwrite",
                record.source, record.prefix
            )));
        }
        if self.target.is_untouched(&seen, record, *written) {
            let position = record.revision.map(Revision);
            let is_other = match position {
                Some(revision) => self.is_other_source(revision).await?,
                None => false,
            };
            if is_other && !overwrites {
                return Err(Stop::Final(
                    "the target has an unfinished import of another source: check --from, or use \
                     --overwrite to make the target equal to this source"
                        .to_owned(),
                ));
            }
            return self.copy_or_follow(position.filter(|_| !is_other)).await;
        }
        if !overwrites && let Some(key) = self.target.foreign_key(record, *written).await? {
            return Err(Stop::Final(format!(
                "a client has written to the target during the import, for example the key {}: \
                 use --overwrite to make the target equal to the source",
                shown(&key)
            )));
        }
        self.copy_or_follow(None).await
    }

    /// Decides how the attempt begins if the target has no unfinished import.
    async fn start_without_record(&self, seen: &Seen) -> Result<Start, Stop> {
        let is_empty = self.target.is_empty().await?;
        // The target may be empty only because all its leases have expired.
        let is_new = is_empty && (seen.revision <= Revision(1) || !self.options.prefix.is_empty());
        if is_new {
            return self.copy_or_follow(None).await;
        }
        let difference = self.unless_interrupted(self.difference_from_twin(seen)).await?;
        let Some(difference) = difference else {
            self.target.require_same_revisions();
            return self.copy_or_follow(Some(seen.revision)).await;
        };
        if !self.options.accepts_new_revisions && self.shares_history(seen.revision).await? {
            let advice =
                if self.options.prefix.is_empty() { RESTORE_AGAIN } else { "leave out --prefix" };
            return Err(Stop::Final(format!(
                "the target was restored from the source, but cannot keep its revisions, because \
                 it has data{difference}: {advice}; only if no client remembers revisions \
                 (Kubernetes does), add --new-revisions"
            )));
        }
        if is_empty || self.options.overwrites {
            return self.copy_or_follow(None).await;
        }
        Err(Stop::Final(format!(
            "the target already has data{difference}: use an empty cluster, or --overwrite to \
             replace its keys; both give the keys new revisions, so if clients remember \
             revisions, {RESTORE_AGAIN}"
        )))
    }

    /// Whether the target has revisions of the source, so that it was restored from a snapshot of
    /// the source. Compares the first keys of both clusters at ever older revisions, until the
    /// comparison is before the target's own changes.
    async fn shares_history(&self, newest: Revision) -> Result<bool, Stop> {
        let newest = newest.min(self.source_revision().await?).0;
        let first_keys = async |client: &Client, name: &str, revision: i64| match Pages::all(
            client,
            &self.options.prefix,
            Revision(revision),
        )
        .next()
        .await
        {
            Ok(page) => Ok(page.map(|page| page.kvs)),
            Err(error) if error.is(EtcdError::Compacted) => Ok(None),
            Err(error) => Err(Stop::of(name, &error)),
        };
        let distances = [0].into_iter().chain((0..62).map(|power| 1_i64 << power));
        for revision in distances.map(|back| newest - back).take_while(|revision| *revision > 1) {
            let Some(here) = first_keys(&self.target.client, TARGET, revision).await? else {
                break;
            };
            let (there, is_later) = match first_keys(&self.source, SOURCE, revision).await? {
                Some(there) => (there, false),
                None => (first_keys(&self.source, SOURCE, 0).await?.unwrap_or_default(), true),
            };
            let is_same = |ours: &KeyValue| {
                let theirs = there.iter().find(|theirs| theirs.key == ours.key)?;
                let was_updated = is_later && theirs.mod_revision > ours.mod_revision;
                Some(
                    theirs == ours
                        || (was_updated && theirs.create_revision == ours.create_revision),
                )
            };
            // A few keys can have the same revisions by chance, or differ by later changes.
            let common: Vec<bool> = here.iter().filter_map(is_same).collect();
            if 2 * common.iter().filter(|is_same| **is_same).count() > common.len() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the target's data comes from a cluster other than the current source. The cluster id
    /// is not enough to decide this, because all clusters with default addresses have the same id.
    /// So this function compares the data: the number of keys and the first page of keys. It reads
    /// the source at `revision`.
    async fn is_other_source(&self, revision: Revision) -> Result<bool, Stop> {
        let prefix = &self.options.prefix;
        let there = match Pages::all(&self.source, prefix, revision).next().await {
            // The source has compacted this revision, so the import compares all keys anyway.
            Err(error) if error.is(EtcdError::Compacted) => return Ok(false),
            Err(error) if error.is(EtcdError::FutureRev) => return Ok(true),
            page => page.map_err(|error| Stop::of(SOURCE, &error))?,
        };
        let here = Pages::all(&self.target.client, prefix, Revision(0)).next().await;
        let here = here.map_err(|error| Stop::of(TARGET, &error))?;
        let (Some(there), Some(here)) = (there, here) else { return Ok(false) };
        if here.revision != self.target.revision() {
            return Err(Stop::Again("the target has changed during the comparison".to_owned()));
        }
        let is_equal = |(a, b): (&KeyValue, &KeyValue)| {
            (&a.key, &a.value, a.lease) == (&b.key, &b.value, b.lease)
        };
        // The counts may differ by one, because the import's position record is also a key. This
        // key may exist in only one of the clusters.
        Ok(there.count.abs_diff(here.count) > 1 || !there.kvs.iter().zip(&here.kvs).all(is_equal))
    }

    /// Prepares the leases, and decides how the attempt to import begins. If the source still has
    /// all changes after `position`, the attempt applies them. If some changes are missing, the
    /// attempt compares all keys.
    async fn copy_or_follow(&self, position: Option<Revision>) -> Result<Start, Stop> {
        let has_gap = self.has_gap.replace(false);
        if has_gap && self.target.is_twin() {
            return Err(Stop::Final(format!(
                "the source has compacted changes that the target lacks: {RESTORE_AGAIN}"
            )));
        }
        self.leases.adopt().await?;
        self.leases.compare(None).await?;
        Ok(match position {
            Some(position) if !has_gap => Start::Follow(position),
            _ => Start::Copy,
        })
    }

    /// Compares the target with the source at the same revision, and describes the first
    /// difference. The comparison includes the revisions of each key. Returns `None` if the data is
    /// equal, for example because the target was restored from a snapshot of the source.
    async fn difference_from_twin(&self, seen: &Seen) -> Result<Option<String>, Stop> {
        if !self.options.prefix.is_empty() {
            return Ok(Some(String::new()));
        }
        let revision = seen.revision;
        if revision > self.source_revision().await? {
            let text = format!(" of revision {revision}, which the source does not have yet");
            return Ok(Some(text));
        }
        // Renew the leases during the comparison. If a lease expired, the target would get a
        // revision that the source does not have.
        self.leases.adopt().await?;
        let mut pages = Pages::all(&self.source, "", revision);
        loop {
            let page = match pages.next().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(error) if error.is(EtcdError::Compacted) => {
                    let text = format!(" of revision {revision}, which the source has compacted");
                    return Ok(Some(text));
                }
                Err(error) => return Err(Stop::of(SOURCE, &error)),
            };
            if let Some(key) = self.first_difference(&page).await? {
                let key = shown(&key);
                let text = format!(
                    " that differs from revision {revision} of the source at the key {key}"
                );
                return Ok(Some(text));
            }
        }
        if self.target.look().await?.revision != revision {
            return Err(Stop::Again("the target has changed during the comparison".to_owned()));
        }
        Ok(None)
    }

    /// Compares `page` of the source with the target. Returns the first key whose data or revisions
    /// differ.
    async fn first_difference(&self, page: &Page) -> Result<Option<Bytes>, Stop> {
        let mut expected = page.kvs.iter();
        let mut pages = Pages::beside(page, &self.target.client, "");
        while let Some(there) = pages.next().await.map_err(|error| Stop::of(TARGET, &error))? {
            for kv in &there.kvs {
                if expected.next() != Some(kv) {
                    return Ok(Some(kv.key.clone()));
                }
            }
        }
        Ok(expected.next().map(|kv| kv.key.clone()))
    }
}

/// A key as text for a message.
pub(super) fn shown(key: &Bytes) -> String {
    format!("{:?}", String::from_utf8_lossy(key))
}
