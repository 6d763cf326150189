//! Chooses the cuts of stores that are restored together. A store that has had transactions across
//! stores is replayed, to find the slots at which their steps took effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use conclave_consensus::{GroupId, Slot};
use futures::{StreamExt as _, stream};

use crate::{
    Archive, At, Cut, Error, Time, Timeline,
    archive::REQUESTS_MAX,
    join::{Conflict, Party, Record, join},
    replay::Replay,
};

/// How far a restore may deviate from the requested moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tolerance {
    /// How far a store may fall back, because its own archive or that of another store lacks the
    /// moment. Default 5 minutes.
    pub fallback: Duration,
    /// How far the clocks of the members can differ. It matters only for transactions whose
    /// decision is in no segment. Default 2 seconds.
    pub clocks: Duration,
    /// Whether a store's own archive must show that it has all changes before the requested time.
    /// `fallback` then applies only to transactions. Default false.
    pub is_exact: bool,
}

impl Tolerance {
    /// How far a store may fall back because of its own archive.
    fn own_fallback(&self) -> Duration {
        if self.is_exact { Duration::ZERO } else { self.fallback }
    }
}

impl Default for Tolerance {
    fn default() -> Self {
        Self { fallback: Duration::from_secs(300), clocks: Duration::from_secs(2), is_exact: false }
    }
}

impl Archive {
    /// Returns a cut or an error for each store, in the order of `groups`. The stores with a cut
    /// show each transaction across stores completely or not at all, except for [`At::Revision`].
    pub async fn plan(
        &self,
        groups: &[GroupId],
        at: At,
        tolerance: &Tolerance,
    ) -> Vec<(GroupId, Result<Cut, Error>)> {
        // A search for a revision reads many segments ahead, so such searches take turns.
        let stores_max = if matches!(at, At::Revision(_)) { 1 } else { REQUESTS_MAX };
        let (all, fallback) = (groups.to_vec(), tolerance.own_fallback());
        let locate = move |group: GroupId| async move {
            let located = self.avoiding_damage(group, move |timeline| async move {
                self.locate(&timeline, at, fallback).await
            });
            (group, located.await)
        };
        let located = stream::iter(all).map(locate).buffered(stores_max).boxed();
        let mut cuts: BTreeMap<GroupId, Result<Cut, Error>> = located.collect().await;
        if !matches!(at, At::Revision(_)) {
            self.reconcile(&mut cuts, at, tolerance).await;
        }
        groups.iter().map(|group| (*group, cuts[group].clone())).collect()
    }

    async fn reconcile(
        &self,
        cuts: &mut BTreeMap<GroupId, Result<Cut, Error>>,
        at: At,
        tolerance: &Tolerance,
    ) {
        let located: Vec<Cut> = cuts.values().flatten().cloned().collect();
        let earliest = located.iter().map(|cut| cut.reached).min().unwrap_or_default();
        let read = |group, is_restored: bool| {
            self.avoiding_damage(group, move |timeline| async move {
                let fallback = if is_restored { tolerance.own_fallback() } else { Duration::MAX };
                let alone = self.locate(&timeline, at, fallback).await?;
                let record = self.record(&timeline, &alone, earliest, tolerance).await?;
                Ok(Party { alone, record, is_restored })
            })
        };
        let mut parties = BTreeMap::new();
        let mut anchors = BTreeMap::<GroupId, BTreeSet<GroupId>>::new();
        for &Cut { group, slot, .. } in &located {
            match read(group, true).await {
                Ok(party) => {
                    // A single store never falls back, so its finished parts need no anchor.
                    let after = if located.len() == 1 { slot } else { Slot(0) };
                    for anchor in party.record.anchors(after) {
                        anchors.entry(anchor).or_default().insert(group);
                    }
                    parties.insert(group, party);
                }
                Err(error) => _ = cuts.insert(group, Err(error)),
            }
        }
        anchors.retain(|anchor, _| !parties.contains_key(anchor));
        for (anchor, askers) in anchors {
            match read(anchor, false).await {
                Ok(party) => _ = parties.insert(anchor, party),
                // A passing failure or a missing key must not change the result.
                Err(error @ (Error::Bucket(_) | Error::Scratch(_) | Error::NoKey { .. })) => {
                    for asker in askers {
                        parties.entry(asker).and_modify(|party| party.is_restored = false);
                        cuts.insert(asker, Err(error.clone()));
                    }
                }
                Err(_) => {}
            }
        }
        // Each conflict takes one store out, so the loop ends.
        loop {
            let Conflict { store, other, is_in_base } = match join(&parties, tolerance) {
                Ok(joined) => {
                    return cuts.extend(joined.into_iter().map(|(of, cut)| (of, Ok(cut))));
                }
                Err(conflict) => conflict,
            };
            let name = self.name(other).await.unwrap_or_else(|_| other.0.to_string());
            let error = if is_in_base {
                let from = parties[&store].record.start.1 + tolerance.clocks;
                Error::Entangled { store: other, name, from }
            } else {
                Error::Lagging { store: other, name, reached: parties[&other].alone.reached }
            };
            parties.entry(store).and_modify(|party| party.is_restored = false);
            cuts.insert(store, Err(error));
        }
    }

    /// Collects the steps of a store, from well before `earliest` until well after its cut.
    async fn record(
        &self,
        timeline: &Timeline,
        cut: &Cut,
        earliest: Time,
        tolerance: &Tolerance,
    ) -> Result<Record, Error> {
        let margin = tolerance.fallback.saturating_add(tolerance.clocks);
        let chain = timeline.chain_before(cut.slot).ok_or(Error::NotArchived)?;
        let slots = chain.base.slot..=cut.slot;
        let mut bases = timeline.bases.iter().copied();
        let base = bases.rfind(|base| slots.contains(&base.slot) && base.time <= earliest - margin);
        let base = base.unwrap_or(chain.base);
        let path = timeline.path(base.slot, chain.end);
        let last = path.iter().find(|it| it.last >= cut.slot && it.time > cut.reached + margin);
        let (until, about) = match last.or(path.last()) {
            Some(last) => (last.last, self.about(timeline.stream, *last).await?),
            None => (base.slot, self.head(timeline.stream, base).await?.about),
        };
        let mut record = Record::default();
        (record.start, record.end) = ((base.slot, base.time), timeline.complete_at(until));
        if about.has_transactions {
            let ledger = |of: &Replay| of.reader().map(|it| it.ledger()).unwrap_or_default();
            let mut replay = self.load(timeline, base, until).await?;
            let first = ledger(&replay);
            replay.journal = Some(Default::default());
            self.advance(timeline, &mut replay, until).await?;
            record.open = ledger(&replay).prepared().to_vec();
            let (steps, marks) = replay.journal.take().unwrap_or_default();
            record.fill(first, steps, marks);
        }
        Ok(record)
    }
}
