//! Restores stores from the copies of the bucket.
//!
//! # Invariants
//!
//! 1. A restored store is a prefix of its history, and fits the moment: see [`Twin::compare`].
//! 2. Stores that are restored together keep the sum of the bank.
//! 3. Crashes and failed requests never look like damage.
//! 4. A moment that the archive lists can be restored, until its retention ends.
//! 5. After the faults, the archive has every change of every store, even of a purged one.

use std::{collections::BTreeMap, fmt::Display, sync::Arc};

use conclave_archive::{Archive, At, Error, MemoryBucket, Span, Time, Tolerance};
use conclave_catalog::{CATALOG, Reader};
use conclave_consensus::GroupId;
use conclave_storage::MemoryEngine;

use super::{
    Archiving, HISTORY, SKEW_MAX,
    twin::{Twin, keys},
    wall,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    stores::across::surplus,
};

/// How far before a copy the restored moments can be.
const AGES: [SimTime; 2] = [4 * SECOND, 40 * SECOND];

fn broken(what: impl Display) -> Violation {
    Violation::new("archive", what.to_string())
}

pub(super) async fn open(copy: &Arc<MemoryBucket>) -> Result<Archive, Violation> {
    Archive::open(copy.clone(), HISTORY, Arc::new(MemoryEngine::new())).await.map_err(broken)
}

impl Archiving {
    /// With `has_bank`, the stores that are left in the final catalog hold all accounts.
    pub(super) async fn check(
        &mut self,
        catalog: &Reader,
        has_bank: bool,
    ) -> Result<(), Violation> {
        self.counters.failures = self.bucket.failures();
        let left: Vec<_> = catalog.stores().iter().map(|store| GroupId(store.group)).collect();
        let mut listed = BTreeMap::new();
        for (now, copy) in self.copies.clone() {
            let archive = open(&copy).await?;
            let check = async {
                self.check_spans(&archive, now, &mut listed).await?;
                let times = AGES.map(|age| At::Time(wall(now - self.rng.below(age.min(now) + 1))));
                for at in [*self.rng.pick(&times), At::Latest] {
                    // A store that is left out can still have the decisions for the others.
                    let mut groups: Vec<_> = self.twins.keys().copied().collect();
                    let time = if let At::Time(time) = at { time } else { wall(now) };
                    groups.retain(|group| {
                        left.contains(group)
                            || (self.twins[group].is_used_at(time) && self.rng.chance(500_000))
                    });
                    let found = self.restore(&archive, &groups, at).await?;
                    let sum: Option<i64> = left.iter().map(|group| found.get(group)).sum();
                    match sum.filter(|_| has_bank) {
                        None => {}
                        Some(0) => self.counters.sums += 1,
                        Some(sum) => return Err(format!("{groups:?} at {at:?} gain {sum}")),
                    }
                }
                Ok(())
            };
            check.await.map_err(|what| broken(format!("the copy of {} ms: {what}", now / MS)))?;
        }
        self.counters.gaps = listed.values().map(|spans| spans.len().max(1) as u64 - 1).sum();
        self.check_end(&open(&self.bucket.copy()).await?, catalog).await
    }

    /// Restores stores together. Returns the money that each restored store has gained.
    pub(super) async fn restore(
        &mut self,
        archive: &Archive,
        groups: &[GroupId],
        at: At,
    ) -> Result<BTreeMap<GroupId, i64>, String> {
        let mut found = BTreeMap::new();
        for (group, cut) in archive.plan(groups, at, &Tolerance::default()).await {
            let cut = match cut {
                Ok(cut) => cut,
                Err(Error::Unreachable { .. } | Error::NotArchived) => continue,
                Err(Error::Entangled { .. } | Error::Lagging { .. }) => {
                    self.counters.conflicts += 1;
                    continue;
                }
                Err(error) => return Err(format!("store {group} at {at:?}: {error}")),
            };
            let failed = |what| format!("{cut:?} for {at:?}: {what}");
            let restored =
                archive.restore(&cut).await.map_err(|error| failed(error.to_string()))?;
            self.twins[&group].compare(restored.reader(), &cut, at).map_err(failed)?;
            self.counters.restores += 1;
            self.counters.held_back += u64::from(cut.held_back_by.is_some());
            self.counters.settled += cut.commits.len() as u64;
            found.insert(group, surplus(&keys(restored.reader())));
        }
        Ok(found)
    }

    /// `listed` has the spans of the previous copy, and gets those of this copy.
    async fn check_spans(
        &mut self,
        archive: &Archive,
        now: SimTime,
        listed: &mut BTreeMap<GroupId, Vec<Span>>,
    ) -> Result<(), String> {
        let oldest = wall(now + SKEW_MAX) - self.keep;
        for group in self.twins.keys().copied().collect::<Vec<_>>() {
            let spans = match archive.summary(group).await {
                Ok(summary) if summary.problems.is_empty() => summary.spans,
                Err(Error::NotArchived) => Vec::new(),
                other => return Err(format!("store {group}: {other:?}")),
            };
            let old = listed.insert(group, spans.clone()).unwrap_or_default();
            let has = |time| spans.iter().any(|span| (span.from..=span.to).contains(&time));
            if !old.iter().all(|old| old.to < oldest || has(old.from.max(oldest))) {
                return Err(format!("store {group} had {old:?}, and now has {spans:?}"));
            }
            if !spans.is_empty() && spans != old && self.rng.chance(300_000) {
                let span = self.rng.pick(&spans);
                let at = At::Time(Time(self.rng.between(span.from.0, span.to.0)));
                if self.restore(archive, &[group], at).await?.is_empty() {
                    return Err(format!("store {group} lists {at:?}, but cannot restore it"));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn check_end(
        &self,
        archive: &Archive,
        catalog: &Reader,
    ) -> Result<(), Violation> {
        if archive.catalog(At::Latest).await.map_err(broken)?.0.stores() != catalog.stores() {
            return Err(broken("the final archive has another catalog"));
        }
        let groups: Vec<_> = self.twins.keys().copied().collect();
        // A purged store ends at an earlier moment, so it is restored alone.
        let (left, purged): (Vec<GroupId>, Vec<GroupId>) =
            groups.iter().partition(|group| catalog.store(**group).is_some());
        let mut cuts = Vec::new();
        for together in purged.chunks(1).chain([&left[..]]) {
            cuts.extend(archive.plan(together, At::Latest, &Tolerance::default()).await);
        }
        for (group, cut) in cuts {
            let failed = |error| broken(format!("the final archive of store {group}: {error}"));
            let (cut, Twin { reader, .. }) = (cut.map_err(failed)?, &self.twins[&group]);
            if keys(archive.restore(&cut).await.map_err(failed)?.reader()) != keys(reader) {
                return Err(broken(format!("the final archive ends too early: {cut:?}")));
            }
        }
        for group in groups.into_iter().chain([CATALOG]) {
            if let Some(problem) = archive.verify(group).await.map_err(broken)?.problems.first() {
                return Err(broken(problem));
            }
        }
        Ok(())
    }
}
