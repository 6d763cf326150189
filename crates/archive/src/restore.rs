//! Replays a store up to its cut, and settles the transactions that are open there.

use std::{io, time::Duration};

use conclave_catalog::CATALOG;
use conclave_consensus::{Ballot, Entry, Kind, ProposalId};
use conclave_kv::{
    Reader, across,
    snapshot_file::{Export, ExportError, LogPosition, Scratch},
};
use conclave_storage::StateMachine as _;
use conclave_twopc::Outcome;

use crate::{
    Archive, At, Cut, Error, Time, Timeline,
    replay::{Machine, Replay},
};

/// A store as it was at a cut. Dropping it deletes its temporary data.
#[derive(Debug)]
pub struct Restored {
    reader: Reader,
    revision: i64,
    replay: Replay,
}

impl Restored {
    /// Reads the store. One entry can create several revisions. So after a restore of
    /// [`At::Revision`], the reader can have later revisions than [`revision`](Self::revision).
    #[must_use]
    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// The restored revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Prepares a snapshot in etcd's format, like [`Reader::export`].
    ///
    /// # Errors
    /// Errors of the state engine and of the scratch file.
    pub fn export(
        &self,
        scratch: &mut dyn FnMut() -> io::Result<Box<dyn Scratch>>,
    ) -> Result<Export, ExportError> {
        let log = LogPosition { index: self.replay.slot.0.max(1), term: 1 };
        self.reader.export_until(self.revision, log, scratch)
    }
}

impl Archive {
    /// Restores a store at a cut from [`plan`](Self::plan).
    ///
    /// # Errors
    /// Fails if a necessary object cannot be read, or if the replay contradicts the archive.
    pub async fn restore(&self, cut: &Cut) -> Result<Restored, Error> {
        let attempt =
            |timeline: std::sync::Arc<_>| async move { self.replay(&timeline, cut).await };
        let mut replay = self.avoiding_damage(cut.group, attempt).await?;
        let Machine::Store(machine) = &mut replay.machine else { return Err(Error::NotArchived) };
        let reader = machine.reader();
        // The end of a part would run the commands that wait for it. A waiting decision would then
        // commit one half of a transaction.
        machine.discard_waiting();
        for part in reader.prepared() {
            let commit = cut.commits.iter().find(|(txn, _)| *txn == part.txn);
            let outcome = commit.map_or(Outcome::Abort, |(_, path)| Outcome::Commit(path.clone()));
            let entry = Entry {
                slot: machine.applied().next(),
                ballot: Ballot::default(),
                kind: Kind::Command,
                id: ProposalId::NONE,
                payload: across::finish(part.txn, &outcome),
            };
            machine.apply(&[entry], &|_| false, &mut Vec::new());
        }
        let revision = replay.revision_max.unwrap_or(reader.revision());
        if revision > reader.revision() {
            return Err(Error::NoRevision { asked: revision, nearest: reader.revision() });
        }
        Ok(Restored { reader, revision, replay })
    }

    /// Restores the catalog, and returns the moment that it has reached. For a time in a gap or
    /// after the end, this is the last earlier moment in the archive.
    ///
    /// # Errors
    /// The same errors as for a store.
    pub async fn catalog(&self, at: At) -> Result<(conclave_catalog::Reader, Time), Error> {
        self.avoiding_damage(CATALOG, |timeline| async move {
            let cut = self.locate(&timeline, at, Duration::MAX).await?;
            match self.replay(&timeline, &cut).await?.machine {
                Machine::Catalog(_, reader) => Ok((reader, cut.reached)),
                Machine::Store(_) => Err(Error::NotArchived),
            }
        })
        .await
    }

    async fn replay(&self, timeline: &Timeline, cut: &Cut) -> Result<Replay, Error> {
        let revision_max = cut.revision.filter(|_| cut.from_max.is_some());
        let base = timeline.base_for(cut.from_max.unwrap_or(cut.slot));
        let Some(base) = base.filter(|base| timeline.reach(base.slot) >= cut.slot) else {
            let chain = timeline.chain_before(cut.from_max.unwrap_or(cut.slot));
            self.check_hole(timeline, chain).await?;
            let before = chain.map(|chain| chain.complete);
            return Err(Error::Unreachable { asked: cut.reached, before, after: None });
        };
        let mut replay = self.load(timeline, base, cut.slot).await?;
        replay.revision_max = revision_max;
        self.advance(timeline, &mut replay, cut.slot).await?;
        Ok(replay)
    }
}
