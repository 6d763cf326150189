//! Notices that the source has another past than the store, for example after a restore. The store
//! may then have the only copy of the newer writes, so it must take nothing from this source.
//!
//! A restore ends all connections. The command therefore opens a watch, checks the source, and
//! trusts it only until this watch breaks.

use conclave_admin::{
    Failure,
    arguments::{Arguments, Flag},
    members::ask_status,
    output::notice,
    store::{replace, upload::Upload},
};
use conclave_client::{Client, Event, Keys, Revision, Watch};
use conclave_kv::following::Source;
use prost::Message as _;
use tokio::time::timeout;

use super::{Standby, source_id};
use crate::ANSWER_TIMEOUT;
use crate::events::Events;
use crate::newest_revision;
use crate::stop::SOURCE;
use crate::stop::Stop;

#[doc(hidden)]
pub const NEW_TIMELINE: Flag = Flag::switch(
    "accept-new-timeline",
    "With --from: if the source was restored, and so has another past, copy it again.",
);

/// After a new connection, the command compares the changes of this many revisions. One is not
/// enough, because a client can repeat the same write in both pasts.
const RECENT_REVISIONS: i64 = 100;

impl Standby {
    /// The newest revision of the source. Fails if the source has lost revisions.
    pub(super) async fn source_revision(&self) -> Result<Revision, Stop> {
        let own = self.store.revision();
        let newest = newest_revision(&self.source).await?;
        if newest < own {
            let proof = format!("the source has revision {newest}, and the store {own}");
            return Err(Stop::Diverged(proof));
        }
        Ok(newest)
    }

    /// Fails if the source has another past. Returns false if only a snapshot can tell, because the
    /// source has compacted the store's revision. `all_keys` demands a complete comparison.
    pub(super) async fn check_past(&self, all_keys: bool) -> Result<bool, Stop> {
        let (_, status) = ask_status(&self.source).await.map_err(|it| Stop::of(SOURCE, &it))?;
        let id = source_id(status.header.unwrap_or_default().cluster_id, &self.description.flags);
        if id != self.description.id {
            let old = &self.description.id;
            return Err(Stop::Diverged(format!("the source had the id {old}, and now has {id}")));
        }
        self.source_revision().await?;
        let is_marked =
            self.store.source().is_some_and(|it| it.flags.contains_key(Source::DIVERGED));
        if self.has_gap().await? {
            let proof = "an earlier comparison has shown another past";
            return if is_marked { Err(Stop::Diverged(proof.to_owned())) } else { Ok(false) };
        }
        if all_keys || is_marked || !self.has_same_recent_changes().await {
            self.progress.show("comparing the store with its source")?;
            self.compare().await?;
        }
        Ok(true)
    }

    /// Returns false also if one side cannot show these changes.
    async fn has_same_recent_changes(&self) -> bool {
        let (last, compacted) = (self.store.revision(), self.store.position().compact_revision);
        let after = Revision((last.0 - RECENT_REVISIONS).max(compacted).max(1));
        let changes = async |client: &Client| -> Option<Vec<Event>> {
            let mut watcher = client.watch(Watch::new(Keys::all()).after(after));
            let mut events = Vec::new();
            loop {
                let batch = timeout(ANSWER_TIMEOUT, watcher.next()).await.ok()?.ok()?;
                events.extend(batch.events.into_iter().filter(|it| it.kv.mod_revision <= last));
                if batch.revision >= last {
                    return Some(events);
                }
            }
        };
        after < last && {
            let (theirs, own) = tokio::join!(changes(&self.source), changes(&self.store.client));
            theirs.is_some() && theirs == own
        }
    }

    /// Records the other past in the store, so that `conclave status` reports it. The next batch
    /// from the right source removes the record.
    pub(super) async fn record_divergence(&self) {
        let Some(mut source) = self.store.source() else { return };
        // A command with a wrong --from says nothing about the store's own source.
        let is_same = |flag: &str| source.flags.get(flag) == self.description.flags.get(flag);
        if is_same("from") && is_same("from-store") {
            source.flags.insert(Source::DIVERGED.to_owned(), String::new());
            let mut batch = self.batch();
            batch.source = Some(source);
            if let Err(stop) = self.store.apply(&batch).await {
                notice(&format!("cannot record the other past in the store: {stop}"));
            }
        }
    }

    /// Replaces the store's data by a new copy, as a rewind does. Returns the watch that continues
    /// this copy.
    pub(super) async fn accept_timeline(
        &self,
        arguments: &Arguments,
    ) -> Result<(Revision, Events), Failure> {
        self.store.forget_position();
        let (events, file) = self.watch_and_download().await?;
        self.progress.show("copying: replacing the data of the store")?;
        let source = self.record().encode_to_vec().into();
        let protection = conclave_admin::protection::Protection::of_file(&file)?;
        let upload = Upload {
            file: file.into(),
            bump_revision: 0,
            source,
            past: Default::default(),
            protection,
        };
        let client = conclave_admin::store::client(arguments).await?;
        replace::with(&client, &self.store.name, upload, arguments).await?;
        Ok(events)
    }
}
